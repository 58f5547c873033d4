# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage for an NVMe command that names a namespace by its id, such as a format.

Any device of a subsystem can carry such a command, and the gate does not know the ids. So it asks about each guarded
namespace there, and this stage lets those pass that the command leaves alone.
"""

from __future__ import annotations

import contextlib
import errno
from functools import partial

from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel.abi import AskFlag
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.storage import sysfs
from enforcer.storage.commands import nvme
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.paths import open_live

_CONTROLLER = WaitPolicy(4.0, step="the controller of {}")
_LEFT_ALONE = Verdict(Effect.PERMIT, 0, Source.POLICY, "it names another namespace", final=False, commands_only=True)


async def pass_other_namespace(disks: DiskAccess, request: Request) -> Verdict | None:
    """Permit a command for a namespace that it does not change. If uncertain, it needs the lease."""
    entry = request.entry
    if AskFlag.IF_NAMED not in entry.flags or entry.dev is None:
        return GO_ON
    cdw10, nsid = divmod(entry.arg, 1 << 32)
    with contextlib.suppress(OSError, sysfs.Unreadable):
        if not await disks.ask(
            _CONTROLLER, entry.dev, partial(_changes_namespace, disks, entry.dev, entry.cmd, nsid, cdw10)
        ):
            return _LEFT_ALONE
    return GO_ON


def _changes_namespace(disks: DiskAccess, dev: DevNum, opcode: int, nsid: int, cdw10: int) -> bool:
    """Return True if the command changes this namespace. Raises OSError, Unreadable."""
    if sysfs.read_text(f"{sysfs.link_of(disks.root, dev)}/nsid") in (None, str(nsid)):
        return True
    if opcode != nvme.FORMAT:
        return False
    with open_live(disks, dev) as disk:
        if (namespace := nvme.namespace_of(disk)) is None:
            raise OSError(errno.ENOTTY, "it takes no commands of NVMe")
        return namespace.formats_all(cdw10)
