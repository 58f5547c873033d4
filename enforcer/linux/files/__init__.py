# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads, writes and locks files, also on a full filesystem."""
