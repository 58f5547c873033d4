# SPDX-License-Identifier: GPL-2.0-or-later
"""Releases the leases that are no longer used."""
