# SPDX-License-Identifier: GPL-2.0-or-later
"""Does for the samples of 0.4.0 what the program for 0.3.0 does, and reads what 0.4.0 added."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import released_program as first
import released_program_0_2 as second
import released_program_0_2b as third
import released_program_0_3 as fourth
from released_program_0_2 import arguments, exit_codes, holder, lease, mounts, plain, run
from released_program_0_2b import CLEAN

from enforcer.daemon.leases.release.release_notices import entry_in_notes
from enforcer.health.peers import peers_from_records
from enforcer.model.disks.volumes import WISHES
from enforcer.node.keeper_state import read_state
from enforcer.node.run_files import read_armed
from enforcer.policy.parse import load as load_policy
from enforcer.settings import Settings, membership
from enforcer.settings import load as load_settings
from enforcer.stores.interface import LeaseStore

__all__ = ["CLEAN", "holder", "lease", "mounts", "plain", "run"]

VERSION = "0.4.0"
PLACE = VERSION
POLICIES = {"copies": [f"{PLACE}/policy"]}
SETTINGS = ("accept",)
LOG = f"{PLACE}/log/audit.jsonl"
ASKING = ("status --cluster --json", *fourth.ASKING)
_CACHES = ("_known", "known_cleans")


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
    """Everything that a lease store tells, with the state of each node, and the leases that a note lists."""
    states = {peer.node: peer.state for peer in peers_from_records(await store.nodes()) if peer.state}
    wishes = [held.lease for held in await store.leases(WISHES)]
    entries = {str(held.lease.resource): entry_in_notes(held.lease, wishes) for held in await store.leases()}
    leaving = {resource: entry for resource, entry in entries.items() if entry}
    return {**await fourth.records(store), "states": plain(states), "leaving": leaving}


async def kubernetes_objects(items: list[Any]) -> Any:
    """Read objects as the API server has listed them. Fields that only save work at the next read are left out."""
    said = await third.kubernetes_objects(items)
    return {name: {key: each[key] for key in each if key not in _CACHES} for name, each in said.items()}


def settings_of(root: Path) -> Settings:
    """The settings of the node whose run and state directories lie below ``root``."""
    found = load_settings(f"{PLACE}/settings/accept.toml")
    return replace(found, paths=replace(found.paths, run_dir=str(root / "run"), state_dir=str(root / "state")))


def on_its_machine() -> AbstractContextManager[object]:
    """Give this machine the identity of that node, because a node distrusts the memory of another machine."""
    return patch.object(membership, "_this_machine", return_value="node-1 7c9e6679-7425-40de-944b-e07fc1f90ae7")


def read_files(root: Path) -> Any:
    """Everything that the new files of the run and state directories below ``root`` say to the next daemon."""
    known = settings_of(root)
    with on_its_machine():
        kept = membership.apply_membership(Settings(paths=known.paths, store=replace(known.store, cluster="other")))
    said = {
        "remembered": {section: kept.as_dict()[section] for section in ("node", "store", "lost")},
        "obstacle": membership.obstacle(kept),
        "keeper": read_state(root / "run"),
        "armed": read_armed(root / "run"),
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
        "options": {name: first.options(name)[name] for name in first.PROGRAMS if name != "cli"},
        "arguments": arguments(),
        "exit codes": exit_codes(),
    }
