# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the uses of a filesystem or a device on this node, and their owners (docs/umount.md).

Everything is asked of the kernel's own lists: /proc, /sys, and the cache of names. The filesystem in question is never
asked, so a disk or a file server that does not answer holds up nobody.
"""
