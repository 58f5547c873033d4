# SPDX-License-Identifier: GPL-2.0-or-later
"""The self-test tries each method of using a device, and checks which part refuses it.

Each part of the gate refuses the devices of the self-test with an errno of its own, which no filesystem or driver
gives. So a caller can tell which part has stopped it.
"""

from __future__ import annotations

import errno

from enforcer.kernel.abi import Op
from enforcer.model.disks.resource import DevNum

DAEMON_ERRNOS = {
    Op.SB_MOUNT: errno.EL2HLT,
    Op.SB_ALLOC: errno.EL3HLT,
    Op.FILE_OPEN: errno.EL3RST,
    Op.FILE_IOCTL: errno.ELNRNG,
    Op.PARTITION: errno.ENOCSI,
    Op.LOOP: errno.EUNATCH,
}
TABLE_ERRNO = errno.EL2NSYNC

#: The short form needs no device. The kernel asks the gate before it looks for a driver, and no driver can have this
#: number (BLKDEV_MAJOR_MAX is 512, include/linux/blkdev.h).
PHANTOM, PHANTOM_PATH = DevNum(4095, 0), "/dev/.enforcer-selftest"
SCRATCH = "enforcer-selftest"  # the full form has a loop device on a memfd of this name
RECORD_KIND = "selftest"  # the kind of its records in the audit log
