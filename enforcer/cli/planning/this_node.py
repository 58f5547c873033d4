# SPDX-License-Identifier: GPL-2.0-or-later
"""The disks of this machine, and what other nodes see of them, for commands that must work without a daemon."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.audit.read import old_records
from enforcer.frontend.control_client import Client
from enforcer.model.disks.resource import Device, ResourceId
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.policy.engine import Facts
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import mappings, number, text, texts

if TYPE_CHECKING:
    from enforcer.settings import Settings

WAIT_S = 5.0  # for the daemon, which may wait for its store
_PACEMAKER_S = 8.0  # more for its status: a look at Pacemaker that is under way, and a new one

SeenBy = Mapping[str, frozenset[str]]  # LUN -> the other nodes that see it


@dataclass(frozen=True, slots=True)
class ThisNode:
    """What could be found out."""

    devices: tuple[Device, ...]
    seen: SeenBy | None  # None if nobody could tell
    status: Mapping[str, object] = field(default_factory=dict)  # what the daemon says of itself; empty if it is silent
    alone: bool = False  # the lease store is for this node only
    judged: SeenBy = field(default_factory=dict)  # device number -> the nodes that see it, as the daemon has found out
    root: Path = Path("/")  # where /dev, /etc, /proc and /sys are
    conflicts: SeenBy = field(default_factory=dict)  # resource -> the nodes that use it at once now, if they are known
    pacemaker: bool = False  # the daemon asks Pacemaker
    answered: bool = False  # the daemon has told all this, so nothing is from its file or left out
    _used: frozenset[ResourceId] = frozenset()
    _settings: Settings | None = None
    starts_daemon: bool = False  # one will have run with the policy before the next boot
    enforced: frozenset[str] = frozenset()  # the numbers of the devices on which the daemon enforces
    claimed_by: SeenBy = field(default_factory=dict)  # for the number of each device that is known not to be private

    def facts(self, device: Device, seen_by: frozenset[str], unresolved: str = "") -> Facts:
        """Add what the daemon knows of the claims on a device."""
        claimed_by = self.claimed_by.get(str(device.dev))
        return Facts(seen_by, unresolved, self.alone, claimed_by is not None, claimed_by=claimed_by or frozenset())


def used_on(node: ThisNode) -> frozenset[ResourceId]:
    """Return what is in use on the node, as its daemon says."""
    return node._used


def settings_of(node: ThisNode) -> Settings | None:
    """Return the settings by which the node was looked at."""
    return node._settings


def look(socket: Path | str, root: Path = Path("/")) -> ThisNode:
    """Look at all block devices, and ask the daemon at ``socket``. Raises nothing: what is missing is left out."""
    from enforcer.settings import Settings, StoreKind, ViewKind, load

    try:
        settings = load(fencing=False)
    except EnforcerError:
        settings = Settings()  # a mistake there is no mistake of the policy
    paths = settings.paths
    asks_pacemaker = settings.cluster.view is ViewKind.PACEMAKER
    status = _ask(socket, "status", _PACEMAKER_S * asks_pacemaker)
    told = _ask(socket, "who") if status else {}
    seen = _seen_by_daemon(told)
    answered = seen is not None
    if seen is None:
        seen = remembered(root / paths.state_dir.lstrip("/") / "seen.json")
    judged = {text(device, "dev"): _seen_by(device) for device in mappings(told, "devices")}
    alone = settings.store.kind is StoreKind.SQLITE
    return ThisNode(
        devices(root, settings),
        seen,
        status,
        alone,
        {} if seen is None else judged,
        root,
        _conflicts(told, status),
        asks_pacemaker,
        answered,
        _used(told),
        settings,
        enforced=frozenset(text(each, "dev") for each in mappings(told, "devices") if _is_enforced(each)),
        claimed_by={
            text(x, "dev"): frozenset(texts(x, "claimed_by")) for x in mappings(told, "devices") if "claimed_by" in x
        },
    )


def devices(root: Path, settings: Settings) -> tuple[Device, ...]:
    """All devices, by the names that the daemon gives them too."""
    from enforcer.storage.identity.all_devices import all_devices

    return all_devices(root, settings)


def policy_dir() -> str:
    """Name the directory for the site's own policy files, for a hint."""
    from enforcer import settings

    return settings.for_repair().paths.policy_dirs[-1]


def _ask(socket: Path | str, verb: str, more_s: float = 0.0) -> Mapping[str, object]:
    try:
        return Client(socket, timeout=WAIT_S + more_s).ask(verb)
    except EnforcerError:
        return {}


def _used(told: Mapping[str, object]) -> frozenset[ResourceId]:
    used = (each for each in mappings(told, "devices") if number(each, "uses") or text(each, "in_use"))
    return frozenset(ResourceId.parse(name) for each in used for name in texts(each, "resources"))


def _is_enforced(device: Mapping[str, object]) -> bool:
    return device.get("audit") is False and text(device, "state") not in ("unguarded", "unknown")


def _conflicts(told: Mapping[str, object], status: Mapping[str, object]) -> SeenBy:
    if "conflicts" not in told:  # an older daemon, or one that waits for its store
        named = (old_records.conflict(warning)[0] for warning in texts(status, "warnings"))
        return dict.fromkeys(filter(None, named), frozenset())
    found: dict[str, frozenset[str]] = {}
    for use in mappings(told, "conflicts"):
        resource = text(use, "resource")
        found[resource] = found.get(resource, frozenset()) | {text(use, "node"), *texts(use, "holders")}
    return found


def _seen_by(device: Mapping[str, object]) -> frozenset[str]:
    nodes = texts(device, "seen_by")
    return FencedNodes(nodes) if device.get("only_fenced") is True else frozenset(nodes)


def _seen_by_daemon(told: Mapping[str, object]) -> SeenBy | None:
    """None if the daemon did not answer, or could not read the lists of all nodes."""
    if not told or text(told, "trouble") or any(node.get("luns_unknown") for node in mappings(told, "nodes")):
        return None
    seen: dict[str, set[str]] = {}
    for node in mappings(told, "nodes"):
        if text(node, "node") != text(told, "node"):
            for lun in texts(node, "luns"):
                seen.setdefault(lun, set()).add(text(node, "node"))
    return {lun: frozenset(nodes) for lun, nodes in seen.items()}


def remembered(file: Path) -> SeenBy | None:
    """What the daemon wrote down when it last reached the store."""
    try:
        body = json.loads(file.read_bytes())
        return {str(lun): frozenset(map(str, nodes)) for lun, nodes in body.items()}
    except (OSError, ValueError, AttributeError, TypeError):
        return None
