# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up node for the real daemon. The unit tests, the benchmarks and the simulation share it.

tables.py      the kernel's tables
gate.py        the gate, which asks the daemon and tells it events
deadlines.py   the table with the deadline of a real keeper
uevents.py     the socket of the kernel's uevents
machine.py     /sys and /proc
disks.py       the disks, for whatever takes a ``DiskAccess``
mapper.py      device-mapper
labels.py      the bytes of LVM, md, bcache, btrfs, ext4 and a partition table
initramfs.py   the bytes of an initramfs
array.py       a storage array with persistent reservations
stores.py      the etcd and sanlock stores, without a daemon
pacemaker.py   the view of Pacemaker, without a daemon
many_luns.py   a whole machine with many LUNs
group.py       a whole machine with a volume group
"""

HANG_S = 120.0  # a command that is made to hang goes on after so long, so that its thread ends
