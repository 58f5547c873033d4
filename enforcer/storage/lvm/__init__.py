# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads LVM's state from its disks and its maps, without running any LVM program."""
