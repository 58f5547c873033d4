# SPDX-License-Identifier: GPL-2.0-or-later
"""Does for the samples of 0.3.0 what the programs for 0.2.0 do, and reads what 0.3.0 added."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import released_program as first
import released_program_0_2 as second
import released_program_0_2b as third
from released_program_0_2 import arguments, exit_codes, holder, lease, mounts, plain, run
from released_program_0_2b import CLEAN, kubernetes_objects

from enforcer.daemon.leases.release.kept_leases import LeftoverMounts
from enforcer.daemon.reservations.map_paths import MapPaths
from enforcer.model.disks.pools import Pool, PoolKind, is_pool, pools_in
from enforcer.model.disks.resource import DevNum
from enforcer.node.removals import read_removals
from enforcer.policy.parse import load as load_policy
from enforcer.storage.identity.map_memory import DeadMaps
from enforcer.storage.reservations.key_notes import KeyNotes
from enforcer.stores.interface import LeaseStore
from enforcer.stores.kubernetes.nodes.ring import last_watch_ns

__all__ = ["CLEAN", "holder", "kubernetes_objects", "lease", "mounts", "plain", "run"]

VERSION = "0.3.0"
PLACE = VERSION
POLICIES = {"copies": [f"{PLACE}/policy"]}
SETTINGS = ("token", "exec")
LOG = f"{PLACE}/log/audit.jsonl"
ASKING = ("node list --json", *second.ASKING)
POOLS = (
    Pool(PoolKind.MD, "5f0d3c7b9d414b6e8a210c5e7f3a9e12", "books"),
    Pool(PoolKind.ZFS, "12345678901234567890", "tank"),
    Pool(PoolKind.BTRFS, "32a0920f9cb84410822bb0edd88f5736"),
    Pool(PoolKind.LVM, "Zq3Xy1" * 8, "vg/mirror"),
)
DEAD_MAP = DevNum(253, 4)


def settings(name: str) -> dict[str, object]:
    """Everything that a settings file says."""
    return first.settings(name, f"{PLACE}/")


def rules() -> Any:
    """Each rule with all its fields."""
    return plain(load_policy([Path(place) for place in POLICIES["copies"]]).rules)


def log() -> list[str]:
    """Each record of the log and its rotated files, as a sentence."""
    return first.log(LOG)


async def records(store: LeaseStore) -> dict[str, object]:
    """Everything that a lease store tells, with the pools that each lease names."""
    pools = {
        str(held.lease.resource): [is_pool(held.lease.resource.lun), *(f"{pool.resource} {pool}" for pool in named)]
        for held in await store.leases()
        if (named := pools_in(held.lease.facts))
    }
    return {**await third.records(store), "pools": pools}


def read_files(root: Path) -> Any:
    """Everything that the new files of the run and state directories below ``root`` say to the next daemon."""
    run_dir = root / "run"
    notes = KeyNotes(run_dir, root / "state")
    said = {
        "keys": [[lun, notes.read(lun)] for lun in sorted(notes.luns)],
        "withheld keys": sorted(MapPaths(Mock(), Mock(), run_dir, Mock(), notice=Mock())._keys.items()),
        "dead map": [DEAD_MAP in DeadMaps(run_dir / "dead-maps", Mock(return_value=now)) for now in ("17", "18")],
        "mounted on host": sorted(
            LeftoverMounts(Mock(), Mock(), Mock(), Mock(), run_dir / "mounted-on-host")._host_mounted
        ),
        "removals": read_removals(run_dir),
        "last watch": last_watch_ns(run_dir),
    }
    return plain(said)


def answers() -> dict[str, object]:
    """Everything that needs no store, from within samples/."""
    logs = f"--file {LOG} --since 2020-01-01 --until 2026-11-23 --json"
    commands = (
        *(f"policy {verb} {PLACE}/policy --json" for verb in ("show --dir", "check")),
        *(f"audit {view}{logs}" for view in ("", "summary ", "timeline ", "ready san ")),
        f"audit --file {LOG} --verify --json",
        f"policy replay {PLACE}/policy {logs}",
        f"policy test {second.PLACE}/policy/cases --json",
        f"config check --config {second.PLACE}/settings/every-key.toml --json",
    )
    return {
        "decisions": {name: first.decisions(places) for name, places in POLICIES.items()},
        "rules": rules(),
        "settings": {name: settings(name) for name in SETTINGS},
        "log": log(),
        "commands": {command: run(command) for command in commands},
        # The arguments cover the verbs of enforcer, and are quicker to check than their help texts.
        "options": {name: first.options(name)[name] for name in first.PROGRAMS if name != "cli"},
        "arguments": arguments(),
        "exit codes": exit_codes(),
    }
