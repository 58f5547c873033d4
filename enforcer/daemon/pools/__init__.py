# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases for md arrays, btrfs and ZFS pools, which have several disks."""
