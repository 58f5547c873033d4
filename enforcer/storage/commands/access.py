# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks that a path serves its LUN now, so that a read can use another one if not.

The kernel holds a read back while the port is in transition, which may last a minute. It holds no command of SG_IO.
"""

from __future__ import annotations

from enforcer.model.disks.resource import DevNum
from enforcer.storage.commands import sending
from enforcer.storage.commands.transient_errors import StorageNotReady
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.paths import open_live

_TEST_UNIT_READY = bytes(6)


def require_access(disks: DiskAccess, dev: DevNum) -> None:
    """Raise StorageNotReady if the port reports that it takes no read now.

    After any other answer, the read itself will show the error.
    """
    with open_live(disks, dev) as disk:
        try:
            sending.scsi_out(disk, _TEST_UNIT_READY, repeatable=True)
        except StorageNotReady:
            raise
        except OSError:
            return
