# SPDX-License-Identifier: GPL-2.0-or-later
"""Disks, volumes and pools as data. No I/O."""
