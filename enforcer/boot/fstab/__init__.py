# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads what the next boot will mount or unlock, and finds the uses that would not wait for the lease store."""
