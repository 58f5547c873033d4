# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks a disk before its first use: paths, partitions, caches, marks and outdated stacks."""
