# SPDX-License-Identifier: GPL-2.0-or-later
"""The allowed differences between a life with the gate and one without. ``docs/promises.md`` shows the same list."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

_NO_STORE = "the lease store did not answer"


@dataclass(frozen=True)
class Difference:
    """A refusal that is allowed. The first three fields are its row in the manual."""

    refused: str
    reason: str
    remedy: str
    says: str  # a pattern for the reason in the audit record, or for the tool's words where there is no record
    steps: Mapping[str, tuple[str, ...]]  # by life
    racing: tuple[str, ...] = ()  # lives whose steps are refused only now and then, so that no test can show it

    def covers(self, life: str, step: str) -> bool:
        return step in self.steps.get(life, ())


KERNEL_OPEN = Difference(
    "LIO, nvmet, bcache or DRBD opens a disk that this node has not leased.",
    "The kernel opens the disk by itself, and cannot wait for a lease there.",
    "Run `exec 9<>/dev/sdb` before the command, and `exec 9>&-` after it.",
    says="no lease is held here|^(in use on|stranded:) ",  # the guard may not have heard of a fencing yet
    steps={"lio": ("begin",), "nvmet": ("begin",), "bcache": ("begin", "add a disk"), "drbd": ("create", "begin")},
    racing=("drbd",),  # drbdadm first runs drbdmeta, whose lease stays for half a second after its end
)
NEW_DISK = Difference(
    "While the store is unreachable, a stack is made, is started, or gets a disk that it does not have open.",
    "Nobody can tell whether another node uses a disk that this node does not write to.",
    "Repeat the command when the store is back.",
    says=_NO_STORE,
    steps={
        "btrfs": ("add a disk", "replace a disk"),
        "md": ("add a disk",),
        "zfs-mirror": ("bring it back", "add a disk"),
        "bcache": ("make a cache", "add a disk"),
    },
)
NEW_WRITER = Difference(
    "While the store is unreachable, a device that is unused, or mounted read-only, is opened or mounted for writing.",
    "The deadline is waived only while the node writes to that very device. A stack below it does not count.",
    "Repeat the command when the store is back.",
    says=f"^read-only\n.*mount point is busy|{_NO_STORE}",
    steps={"ext4": ("remount",), "drbd": ("change the role",), "bcache": ("mount again",)},
)
LVM_CHANGE = Difference(
    "While the store is unreachable, a command changes a volume group.",
    "Each change takes a lease of the metadata, because other nodes may change it too.",
    "Repeat the command when the store is back.",
    says=_NO_STORE,
    steps={
        "lvm": ("grow", "snapshot", "drop the snapshot", "replace a disk"),
        "lvm-raid": ("grow", "replace a disk"),
        "lvm-thin": ("grow", "snapshot", "add a disk"),
    },
)
HELD_OPEN = Difference(
    "`drbdadm secondary` or `down` is run while the daemon releases the lease, just after the last use.",
    "The daemon opens the DRBD device for a moment, to write its cache back.",
    "Repeat the command.",
    says="held open by someone",
    steps={"drbd": ("create", "change the role", "stop")},
    racing=("drbd",),
)
# No life meets these. tests/vm/pacemaker and tests/vm/volumes/test_conversions.py show them, and their ways out.
NVMET_AGENT = Difference(
    "Pacemaker's agent `nvmet-namespace` starts on a disk or partition. "
    "Its source suggests the same of `iSCSILogicalUnit` with SCST.",
    "The kernel opens the disk, and no program of the agent has opened it before.",
    "Export a volume of a group that `LVM-activate` moves. `enforcer doctor` and `policy promote` warn of it.",
    says="",
    steps={},
)
THIN_POOL = Difference(
    "`dmeventd` grows a thin pool while another node uses a volume on the same disks. The pool can run full.",
    "Only LVM's own program is trusted to write nothing but metadata, so `dmeventd` needs the whole disks.",
    'Set `thin_command` in lvm.conf to the path of a script that runs `/usr/sbin/lvextend --use-policies "$1"`.',
    says="",
    steps={},
)
WITHOUT_STORE = (NEW_DISK, NEW_WRITER, LVM_CHANGE)
ALLOWED = (KERNEL_OPEN, HELD_OPEN, *WITHOUT_STORE)
IN_THE_MANUAL = (*ALLOWED, NVMET_AGENT, THIN_POOL)
