# SPDX-License-Identifier: GPL-2.0-or-later
"""The warnings that a node may log, each with its causes: faults, or kinds of use. Any other warning fails a run."""

from __future__ import annotations

import re
import time
from collections.abc import Collection

from tools.simulation import agents, network
from tools.simulation.machine import disks
from tools.simulation.machine.full_filesystems import LOG, RUN, STATE
from tools.simulation.machine.kernel import Kernel

AFTER_S = 45  # for so long after its end, a fault explains something
_REPORT_S = 10  # the answer to a grant may be so late
LAPSE = "lapse"  # this boot has lost its session, and has had a lease or a use ever since
CONFLICT = "conflict"  # it has reported a disk that is in use on two nodes
OUSTED = "ousted"  # after a lapse or a boot with a stack, it has a LUN open on which another boot has a lease
UNLEASED = "unleased"  # a use from before the installation has not had its lease yet
CLAIMED = "claimed"  # it writes to a LUN under a claim, without a lease
SYSTEM = "system"  # the root filesystem lies on a shared LUN
NO_SESSION = "no-session"
CUT = "cut"  # the revoker has taken a disk down, or deleted it
UNATTACHED = "unattached"  # the node does not see a LUN yet
OTHER_CLUSTER = "other-cluster"  # the settings were changed to name one
EDITED = "edited"  # a setting was changed that a reload does not apply
WITHOUT_TAKEOVER = "without-takeover"  # its settings have neither a cut nor reservations
REMAPPED = "remapped"  # the storage array has put another LUN behind a path
NO_PR_HELPER = "no-pr-helper"  # the hypervisor forbids reservation commands
RESIZED = "resized"  # a partition has another size in the kernel than in its table
RESTORED = "restored"  # etcd has gone back in time
COPY = "copy"  # the machine was started from a backup
GATEWAYS = "gateways"  # the nodes reach a LUN by gateways that keep separate reservations
HIDDEN_PATHS = "hidden-paths"  # a hypervisor has two paths behind a guest's disk
VIRTIO = "virtio"  # a virtio disk is used
NAMED = "named"  # a disk in use has got a content name, and has a lease for that only after the next round
GIVEN_UP = "given-up"  # somebody has wrongly declared this running boot to be over
ANYWHERE = "anywhere "  # before a cause that may be on another node
THERE = "there "  # before a cause on the node whose name begins the warning
FALSE_REFUSALS = ("does not know has mounted", "which is not ours", "an internal error")
_HELD_UP = ("stop-daemon", "starve", "slow-state")
_SESSION = (NO_SESSION, "kill-keeper", "stop-keeper")
_STORE = (network.TROUBLE, *_HELD_UP, *_SESSION)
_DISKS = (*disks.FAULTS, *_HELD_UP, "disk-down", "disk-gone")

_CAUSES: dict[str, tuple[str, ...]] = {
    "cannot be released yet|is kept: (the lease store|its reservation)": _STORE,
    "^not renewed: the (lease store did not answer|session was not renewed)": _STORE,
    "^the session is lost: the node's|^the lease store: this node has no live session": (NO_SESSION, "kill-keeper"),
    "^the lease store: the lease store did not answer": _STORE,
    "a scan of all processes (takes longer|has not ruled out)": ("slow-look", *_HELD_UP),
    "this node was evicted, so its uses there are stopped": (LAPSE,),
    "its lease was taken over, so its uses here are stopped": (LAPSE,),
    "the storage has lost this node's reservation": (GIVEN_UP,),  # the roster has forgotten that it was evicted
    "is kept: .* is (still claimed|not where the partition table)": (ANYWHERE + "repartition", RESIZED),
    "the settings name the cluster .*, but this node stays in": (OTHER_CLUSTER,),
    "^a reload does not apply|^the last session has a ttl": (EDITED,),
    "is not fenced, and not tried again": tuple(THERE + each for each in ("off", *agents.FAULTS)),
    "is not fenced, and not tried again .*(is live|has a session)": (THERE + LAPSE,),
    "is not fenced, and not tried again .*(lease store|no live session)": _STORE,
    "the array has put .* behind": (REMAPPED,),
    "the lease store went back in time": (RESTORED,),
    "^this machine may be a restored copy": (COPY,),
    "is not handed over to": (ANYWHERE + "migrate",),
    "is not handed over to .*: the lease store did not answer": _HELD_UP,
    "no reservation is used: it was in use here before": ("older-use", "older-reader", "unreserved", CLAIMED, LAPSE),
    "no reservation is used: .* uses it without a reservation": (ANYWHERE + "unreserved",),
    "no reservation is used: .* sees it and reserves nothing": (ANYWHERE + WITHOUT_TAKEOVER,),
    "no reservation is used: the system of .* lives on": (ANYWHERE + SYSTEM,),
    "no reservation is used: .* uses .* without a lease": (ANYWHERE + "older-use", ANYWHERE + LAPSE),
    "no reservation is used: the hypervisor has more paths": (HIDDEN_PATHS,),
    "the storage does not show the key of": (GATEWAYS,),
    "^a superblock without a live lease was refused": ("older-use", NAMED, LAPSE, *_STORE),
    "promises no cut: the keeper has not renewed the session": _STORE,
    "^a refused mount joined a live superblock": ("fsconfig",),
    "^not released within|got no verdict in time": (*_STORE, *_DISKS, "slow-look"),
    "has stopped, but keeps its lease while": (*_STORE, *_DISKS, "slow-look", "open"),
    "is kept: (.* could not be (written back|opened)|the partition table of .* cannot be read)": _DISKS,
    "is kept: .* could not be written back: it is down, and has dirty pages": (CUT,),
    "is kept: a member of the btrfs .* has vanished": ("disk-gone", CUT),
    "promises no cut: no disk of wwn": (CUT,),
    "promises no cut: (vd. is not a SCSI disk|no disk of content-)": (VIRTIO,),
    "no reservation is used: it has no live path": (UNATTACHED,),
    "no reservation is used: the storage or a hypervisor aborts": (NO_PR_HELPER,),
    "is not private yet: cached blocks of .* could not be dropped": (*_DISKS, CUT),
    "is not private yet: the partition table of .* cannot be read": (*_DISKS, CUT),
    "is not private yet: .* is not where the partition table": (ANYWHERE + "repartition", RESIZED),
    "stays read-only until its disk is online": (*_DISKS, CUT),
    "no path of its map confirms its key": _DISKS,
    "^the map .* could not be compared with its group": (*_DISKS, CUT),
    "is still open, but no disk is left below it|promises no cut: no disk of wwn": ("disk-gone",),
    "no reservation is used: (Input/output error|No such|it has no live path|it has not answered|no answer)": _DISKS,
    "the store does not know our lease": (LAPSE,),
    "this boot of .* was confirmed fenced": (LAPSE, GIVEN_UP),  # by force: the keeper may warn before its session ends
    "this node may still be registered there": (*_STORE, *_DISKS),
    "^IN USE WITHOUT A LEASE": ("older-use", LAPSE),
    # A use that has begun under a claim needs its first lease when the disk gets a content name.
    "^(IN USE WITHOUT A LEASE|over): vd. is in use here, and (the lease store|this node has no live session)": _STORE,
    "^(IN USE WITHOUT A LEASE|over): vd. is in use here, and the partition table of vd. cannot be read": _DISKS,
    "^IN USE ON TWO NODES": (ANYWHERE + OUSTED,),
    " is outdated: it ran here without a lease": (OUSTED,),
    "^over: ": ("older-use", ANYWHERE + LAPSE, ANYWHERE + OUSTED),
    "in use here on .*, has no lease": ("older-use", "grow", LAPSE),
    "^cannot save the last seen state of etcd .* holds the lock": (*_HELD_UP, "stop-keeper"),
    "/root/run.*No space left|No space left.*/root/run": (RUN,),
    "/state.*No space left|No space left.*/state": (STATE,),
    "is still in its map: No space left": (RUN,),
    "^audit records are lost": (LOG,),
    "is still open, but no disk is left below it": (RUN,),  # the note of its cut is missing
}


def causes(text: str) -> set[str]:
    return {cause for pattern, some in _CAUSES.items() if re.search(pattern, text) for cause in some}


def is_untrue(text: str, kernel: Kernel, boots: Collection[Kernel]) -> bool:
    """Tell whether the present moment contradicts a warning of ``kernel``. Then no cause excuses it."""
    used = [file for file in kernel.block.files if file.device.lun and not file.holder.startswith("dm-")]
    used = [file for file in used if not file.reads]
    if text.startswith("IN USE ON TWO NODES"):
        both = (each for each in boots if each is kernel or each.node in text)
        return not any(each.conditions.had((OUSTED,), AFTER_S) for each in both)
    in_time = time.monotonic_ns() < kernel.gate.deadline_ns()
    if text.endswith("promises no cut: the keeper has not renewed the session"):
        return in_time
    if text.startswith("a superblock without a live lease"):
        unleased = kernel.conditions.had((UNLEASED,), _REPORT_S) or any(file.unprotected for file in used)
        return in_time and not (unleased or kernel.conditions.had((LAPSE, NAMED), AFTER_S))
    if "has stopped, but keeps its lease" in text:
        return any(file.mirror for file in used)
    if "its uses there are stopped" in text:
        return not any(file.device.lun and text.startswith(f"{file.device.lun.name}:") for file in used)
    return False
