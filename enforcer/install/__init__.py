# SPDX-License-Identifier: GPL-2.0-or-later
"""Puts mount-enforcer on a node. ``enforcer setup``, ``make install`` and the packages share one list of files."""
