# SPDX-License-Identifier: GPL-2.0-or-later
"""Does for the samples of 0.6.0 what the program for 0.5.0 does, and reads what 0.6.0 added.

0.6.0 added no key to the policy or the settings, so it reads those of 0.4.0 and 0.5.0.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import released_program as first
import released_program_0_5 as sixth
from released_program_0_2 import arguments, exit_codes, holder, lease, mounts, plain, run
from released_program_0_5 import ASKING, CLEAN, SETTINGS, rules, settings

from enforcer.audit import inbox
from enforcer.boot.fstab import layers
from enforcer.boot.hold import hold_list, plan
from enforcer.daemon.devices.outdated_stacks import OutdatedStacks
from enforcer.daemon.reporting.earlier_runs import used_numbers
from enforcer.daemon.reservations.comparison import KeyComparison
from enforcer.daemon.reservations.hidden_paths import HiddenPaths, luns_with_hidden_paths
from enforcer.daemon.usage.replica_flags import ReplicaFlags
from enforcer.linux.switch import is_off
from enforcer.model.default_paths import DETACHED
from enforcer.model.disks.disk_facts import MOVED
from enforcer.node import former_names, guarantee_offer
from enforcer.node import run_files as lost
from enforcer.node.no_gate import DISARMED
from enforcer.storage.reservations.missed_keys import MissedKeys
from enforcer.stores.interface import LeaseStore
from enforcer.stores.kubernetes.objects import ObjectClient
from enforcer.stores.kubernetes.records import NodeSession
from enforcer.stores.kubernetes.snapshots import _FullSnapshot

__all__ = [
    "ASKING", "CLEAN", "SETTINGS", "arguments", "exit_codes", "holder", "lease", "mounts", "plain", "rules", "run",
    "settings",
]  # the tests use these as they are  # fmt: skip

VERSION = "0.6.0"
PLACE = VERSION
POLICIES = ()
LOG = f"{PLACE}/log/audit.jsonl"
BOOT = "boot-of-node-1"
RUN, STATE, INBOX = "run/enforcer", "state", "log"  # below the root of the sample node
GUESTS_LUN = "scsi-QEMU_disk/1"
PLACES = (  # of devices, for the hold's verdicts
    hold_list.DeviceKeys("3600140510000000000000000000000a1/0/fc"),
    hold_list.DeviceKeys("3600140510000000000000000000000a2/1/fc"),
    hold_list.DeviceKeys("3600140510000000000000000000000a1/0/fc", "0b7e4a52-6c1d-4f3e-9a80-5d2c7e1f4b36"),
    hold_list.DeviceKeys("ACME_LOCAL_1/0/ata"),
)


def log() -> list[str]:
    """Each record of the log and its rotated files, as a sentence."""
    return first.log(LOG)


async def records(store: LeaseStore) -> dict[str, object]:
    """Everything that a lease store tells, with the nodes that have moved to another one."""
    moved = sorted(record.holder.node for record in await store.nodes() if MOVED in record.luns)
    return {**await sixth.records(store), "moved": moved}


async def kubernetes_objects(items: list[Any]) -> Any:
    """Read objects as the API server has listed them, with the other names of retired nodes."""
    api = Mock(items=AsyncMock(return_value=[item for item in items if item["kind"] == "NodeSession"]))
    sessions = [NodeSession.read(stored) for stored in await ObjectClient(api, "NodeSession", "node").all()]
    retired = {each.holder.node: each.luns for each in _FullSnapshot.retired_nodes(Mock(records=(), sessions=sessions))}
    return {**await sixth.kubernetes_objects(items), "retired": plain(retired)}


def comparison(run_dir: Path) -> KeyComparison:
    """The keys of other nodes that this boot has seen."""
    return KeyComparison(Mock(me=Mock(boot_id=BOOT)), Mock(), Mock(), Mock(directory=run_dir), Mock(), Mock())


def _hold(root: Path) -> dict[str, object]:
    held, stored = hold_list.parse((root / hold_list.LIST).read_text()), layers.read_file(root)
    return {
        "list": held,
        "verdicts": [held.verdict(place) for place in PLACES],
        "lines": layers.read(root),
        "memory": plan.parse_memory(stored)._asdict(),
        "waiting": stored["waiting"],
        "managed": stored["managed"],
    }


def read_files(root: Path) -> Any:
    """Everything that the new files below ``root`` say to the next daemon. It changes them."""
    run_dir, notes = root / RUN, []
    inbox.drain(root / INBOX, notes.append)
    replicas = ReplicaFlags(Mock(), Mock(), Mock(), Mock(), run_dir)._recorded
    said = {
        "hold": _hold(root),
        "outdated": [*OutdatedStacks(run_dir / "outdated.json", BOOT)],
        "outdated in another boot": [*OutdatedStacks(run_dir / "outdated.json", "boot-2")],
        "notes of commands": notes,
        "former names": former_names.former_names(run_dir),
        "allowed promises": guarantee_offer._read_allowed(run_dir),
        "a promise is held": lost._read_held(run_dir),
        "event numbers": used_numbers(run_dir),
        "missed keys": sorted(MissedKeys(root / STATE).pairs),
        "seen keys": sorted(comparison(run_dir)._seen),
        "hidden paths": luns_with_hidden_paths(run_dir),
        "several paths": HiddenPaths(Mock(lun=GUESTS_LUN), run_dir)._several_paths_file.exists(),
        "replicas": {str(dev): generation for dev, generation in replicas.items()},
        "switched off": [is_off(root), (run_dir / DETACHED).exists(), (run_dir / DISARMED).exists()],
    }
    return plain(said)


def answers() -> dict[str, object]:
    """Everything that needs no store, from within samples/."""
    said: Any = sixth.answers()
    logs = f"--file {LOG} --since 2020-01-01 --until 2026-11-23 --json"
    commands = [command for command in said["commands"] if "--file" not in command]
    commands += [f"audit {view}{logs}" for view in ("", "summary ", "timeline ", "ready san ")]
    commands += [f"audit --file {LOG} --verify --json", f"policy replay 0.4.0/policy {logs}"]
    return {**said, "log": log(), "commands": {command: run(command) for command in commands}}
