# SPDX-License-Identifier: GPL-2.0-or-later
"""Persistent reservations, their keys and rosters as data. No I/O."""
