# SPDX-License-Identifier: GPL-2.0-or-later
"""Brings shared ZFS pools, and the lines of fstab that name the gate, through a boot in which the store comes late."""
