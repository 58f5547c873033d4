# SPDX-License-Identifier: GPL-2.0-or-later
"""What uses a filesystem or a device on this node, and who is behind it (docs/umount.md).

Everything is asked of the kernel's own lists: /proc, /sys, and the cache of names. The filesystem in question is never
asked, so a disk or a file server that does not answer holds up nobody.
"""
