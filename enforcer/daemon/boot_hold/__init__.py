# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon's share of the hold: its list, its finding, and the end of the wait for the gate."""
