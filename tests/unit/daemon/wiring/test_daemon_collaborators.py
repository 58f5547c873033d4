# SPDX-License-Identifier: GPL-2.0-or-later
"""The assembly gives every part its collaborators, also the optional ones.

A released constructor can gain only optional arguments. If the wiring forgets one, the daemon starts and lacks a stage.
"""

from __future__ import annotations

import asyncio
import dataclasses
import importlib
import inspect
import pkgutil
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trustme
from lab_daemon import SETTINGS, Lab

from enforcer import settings
from enforcer.daemon import assembly
from enforcer.settings import StoreKind
from enforcer.util.errors import EnforcerError
from tools.rig.gate import FakeGate

_STORES = {  # the lines below [store]; nothing connects to these places
    StoreKind.SQLITE: '[cluster]\nview = "pacemaker"',
    StoreKind.ETCD: 'endpoints = ["http://127.0.0.1:1"]\n[lost]\nreservation = ["wwn-*"]',
    StoreKind.SANLOCK: 'device = "{where}/shared"\nhost_id = 1\n[lost]\nreservation = ["wwn-*"]',
    StoreKind.EXTERNAL: 'socket = "{where}/peer.sock"',
    StoreKind.KUBERNETES: 'endpoints = ["https://127.0.0.1:1"]\nca = "{pem}"\ncert = "{pem}"\nkey = "{pem}"',
}
_PLAIN = ("bool", "int", "float", "str", "Eviction")
_ONLY_WITH = {  # collaborators that the other stores do not need
    "LeaseClient.multi_attached": {StoreKind.SQLITE},
    "Neighbours.claimant": {*StoreKind} - {StoreKind.SQLITE},
    "Neighbours.comparer": {*StoreKind} - {StoreKind.SQLITE},
    "Neighbours.initiators": {StoreKind.ETCD, StoreKind.SANLOCK},
    "PodStages.join": {StoreKind.KUBERNETES},
    "PodStages.load": {StoreKind.KUBERNETES},
    "PodStages.probe": {StoreKind.KUBERNETES},
    "PodStages.recognise": {StoreKind.KUBERNETES},
    "PodStages.replay": {StoreKind.KUBERNETES},
    "PodStages.share": {StoreKind.KUBERNETES},
}
_DEFAULT_IS_REAL = {  # the default does the real work, and only tests pass something else
    "Agents.switch_off",
    "Commands.scopes",
    "Fences.now_ns",
    "Handovers.managers",
    "Hotplug.uevents",
    "LeaseMode.stacks",
    "Multipathd.programs",
    "Multipathd.reconfigure",
    "NodeVerbs.clock",
    "OtherNames.neighbours",  # data, which the first round brings
    "Promises.root",
    "RawUsers.cut",
    "Recorder.journal",
    "Reservations.multipathd",
    *(f"Start.{name}" for name in ("cut", "disks", "journal", "reconfigure_multipathd", "shut_down", "uevents")),
    "Volumes.managers",
    "Watch.shut_down",
}
_MADE_BEFORE_THE_ASSEMBLY = {"Service", "Starting"}


def _classes() -> Iterator[type]:
    for package in map(importlib.import_module, ("enforcer.daemon",)):
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not found.name.startswith("enforcer.daemon.offline."):  # that runs while no daemon does
                members = vars(importlib.import_module(found.name)).values()
                yield from {each for each in members if isinstance(each, type) and each.__module__ == found.name}


def _optional_collaborators(kind: type) -> dict[str, object]:
    """Return their defaults by name. A dataclass mostly holds data, so there only a function or None counts."""
    if not inspect.isfunction(vars(kind).get("__init__")):
        return {}
    optional = [each for each in inspect.signature(kind.__init__).parameters.values() if each.default is not each.empty]
    if dataclasses.is_dataclass(kind):
        return {each.name: each.default for each in optional if callable(each.default) or each.default is None}
    return {each.name: each.default for each in optional if each.annotation not in _PLAIN}


def _watch(kind: type, defaults: dict[str, object], left: set[str], made: set[type], patch: pytest.MonkeyPatch) -> None:
    """Note each object of this class in ``made``, and in ``left`` the arguments that it did not get."""
    construct = kind.__init__

    def watched(*by_place: object, **by_name: object) -> None:
        given = inspect.signature(construct).bind(*by_place, **by_name).arguments
        for name, default in defaults.items():
            if given.get(name, default) is default:
                left.add(f"{kind.__name__}.{name}")
        made.add(kind)
        construct(*by_place, **by_name)

    patch.setattr(kind, "__init__", watched)


async def _assemble(store: StoreKind, where: Path) -> None:
    """Make all parts. The gate then refuses to serve, so none of them begins its work."""
    where.mkdir()
    lab = Lab(where, FakeGate(fails="serve"))
    pem = where / "identity.pem"
    trustme.CA().issue_cert("node-1").private_key_and_cert_chain_pem.write_to_path(pem)
    pem.chmod(0o600)
    file = where / "enforcer.toml"
    file.write_text(f'{SETTINGS}[store]\nkind = "{store}"\n{_STORES[store]}\n'.format(where=where, pem=pem))
    start = assembly.Start(settings.load(file), pinned=False, root=where / "root")
    with pytest.raises(EnforcerError, match="cannot serve"):
        async with AsyncExitStack() as stack:
            await assembly.put_together(start, lab.gate.in_force(), lab.tasks, stack)


def test_no_part_is_left_with_the_default_for_a_collaborator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assembly, "open_store", AsyncMock())
    watched = {kind: defaults for kind in _classes() if (defaults := _optional_collaborators(kind))}
    left: set[str] = set()
    made: set[type] = set()
    for kind, defaults in watched.items():
        _watch(kind, defaults, left, made, monkeypatch)
    for store in StoreKind:
        left.clear()
        asyncio.run(_assemble(store, tmp_path / store))
        forgotten = {name for name in left - _DEFAULT_IS_REAL if store in _ONLY_WITH.get(name, {store})}
        assert not forgotten, f"with the {store} store, the wiring does not pass {', '.join(sorted(forgotten))}"
    unseen = {kind.__name__ for kind in watched.keys() - made if not dataclasses.is_dataclass(kind)}
    assert unseen <= _MADE_BEFORE_THE_ASSEMBLY, "no assembly makes these, so add the settings that they need to _STORES"
