# SPDX-License-Identifier: GPL-2.0-or-later
"""Inspects and commands block devices: the LUNs below a device, its users, and its contents.

The code reads sysfs, /proc, netlink and the disks themselves, or asks the kernel by ioctl. It takes hardware identities
from sysfs and not from udev, whose database is filled late and by other people's rules. It starts programs only for a
few jobs, such as partx, virsh, udevadm and the replay of a journal, because the daemon should not wait for an exec from
a filesystem that it guards itself. It imports only from ``linux``, ``model``, ``policy`` and ``settings``.
"""
