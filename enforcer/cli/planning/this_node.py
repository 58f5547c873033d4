# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's disks and the peers that see them, for commands that must work without a daemon."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.frontend.control_client import ControlClient
from enforcer.model.disks.resource import Device, ResourceId
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.policy.engine import PolicyFacts
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import mappings, number, text, texts

if TYPE_CHECKING:
    from enforcer.settings import Settings

DAEMON_TIMEOUT_S = 5.0  # for the daemon, which may wait for its store
_PACEMAKER_EXTRA_S = 8.0  # more for its status: a read of Pacemaker that is under way, and a new one

SeenBy = Mapping[str, frozenset[str]]  # LUN -> the other nodes that see it


@dataclass(frozen=True, slots=True)
class NodeSnapshot:
    """The result of a scan of this node."""

    devices: tuple[Device, ...]
    seen: SeenBy | None  # None if nobody could tell
    status: Mapping[str, object] = field(default_factory=dict)  # what the daemon says of itself; empty if it is silent
    alone: bool = False  # the lease store is for this node only
    judged: SeenBy = field(default_factory=dict)  # device number -> the nodes that see it, as the daemon has found out
    root: Path = Path("/")  # where /dev, /etc, /proc and /sys are
    conflicts: SeenBy = field(default_factory=dict)  # resource -> the nodes that use it at once now, if they are known
    pacemaker: bool = False  # the daemon asks Pacemaker
    answered: bool = False  # the daemon has reported all this, so nothing is from its file or left out
    _used: frozenset[ResourceId] = frozenset()
    _settings: Settings | None = None
    starts_daemon: bool = False  # one will have run with the policy before the next boot
    enforced: frozenset[str] = frozenset()  # the numbers of the devices on which the daemon enforces
    claimed_by: SeenBy = field(default_factory=dict)  # for the number of each device that is known not to be private

    def facts(self, device: Device, seen_by: frozenset[str], unresolved: str = "") -> PolicyFacts:
        """Add what the daemon knows of the claims on a device."""
        claimed_by = self.claimed_by.get(str(device.dev))
        return PolicyFacts(
            seen_by, unresolved, self.alone, claimed_by is not None, claimed_by=claimed_by or frozenset()
        )


def used_on(node: NodeSnapshot) -> frozenset[ResourceId]:
    """Return the resources that the daemon reports as in use on the node."""
    return node._used


def settings_of(node: NodeSnapshot) -> Settings | None:
    """Return the settings with which the node was scanned."""
    return node._settings


def scan(socket: Path | str, root: Path = Path("/")) -> NodeSnapshot:
    """Scan all block devices, and query the daemon at ``socket``.

    Raises nothing: what is missing is left out.
    """
    from enforcer.settings import Settings, StoreKind, ViewKind, load

    try:
        settings = load(fencing=False)
    except EnforcerError:
        settings = Settings()  # an error there is not an error in the policy
    paths = settings.paths
    asks_pacemaker = settings.cluster.view is ViewKind.PACEMAKER
    status = _ask(socket, "status", _PACEMAKER_EXTRA_S * asks_pacemaker)
    answer = _ask(socket, "who") if status else {}
    seen = _seen_by_daemon(answer)
    answered = seen is not None
    if seen is None:
        seen = read_seen_file(root / paths.state_dir.lstrip("/") / "seen.json")
    judged = {text(device, "dev"): _seen_by(device) for device in mappings(answer, "devices")}
    alone = settings.store.kind is StoreKind.SQLITE
    return NodeSnapshot(
        devices(root, settings),
        seen,
        status,
        alone,
        {} if seen is None else judged,
        root,
        _conflicts(answer, status),
        asks_pacemaker,
        answered,
        _used(answer),
        settings,
        enforced=frozenset(text(each, "dev") for each in mappings(answer, "devices") if _is_enforced(each)),
        claimed_by={
            text(x, "dev"): frozenset(texts(x, "claimed_by")) for x in mappings(answer, "devices") if "claimed_by" in x
        },
    )


def devices(root: Path, settings: Settings) -> tuple[Device, ...]:
    """Return all devices, under the same names that the daemon gives them."""
    from enforcer.storage.identity.all_devices import all_devices

    return all_devices(root, settings)


def policy_dir() -> str:
    """Name the directory for the site's own policy files, for a hint."""
    from enforcer import settings

    return settings.load_for_repair().paths.policy_dirs[-1]


def _ask(socket: Path | str, verb: str, extra_s: float = 0.0) -> Mapping[str, object]:
    try:
        return ControlClient(socket, timeout=DAEMON_TIMEOUT_S + extra_s).ask(verb)
    except EnforcerError:
        return {}


def _used(answer: Mapping[str, object]) -> frozenset[ResourceId]:
    used = (each for each in mappings(answer, "devices") if number(each, "uses") or text(each, "in_use"))
    return frozenset(ResourceId.parse(name) for each in used for name in texts(each, "resources"))


def _is_enforced(device: Mapping[str, object]) -> bool:
    return device.get("audit") is False and text(device, "state") not in ("unguarded", "unknown")


def _conflicts(answer: Mapping[str, object], status: Mapping[str, object]) -> SeenBy:
    if "conflicts" not in answer:  # the daemon waits for its store
        return {text(each, "subject"): frozenset() for each in mappings(status, "conflicts")}
    found: dict[str, frozenset[str]] = {}
    for use in mappings(answer, "conflicts"):
        resource = text(use, "resource")
        found[resource] = found.get(resource, frozenset()) | {text(use, "node"), *texts(use, "holders")}
    return found


def _seen_by(device: Mapping[str, object]) -> frozenset[str]:
    nodes = texts(device, "seen_by")
    return FencedNodes(nodes) if device.get("only_fenced") is True else frozenset(nodes)


def _seen_by_daemon(answer: Mapping[str, object]) -> SeenBy | None:
    """Map each LUN to the other nodes that see it, from the daemon's answer.

    It returns None if the daemon did not answer, or could not read the lists of all nodes.
    """
    if not answer or text(answer, "trouble") or any(node.get("luns_unknown") for node in mappings(answer, "nodes")):
        return None
    seen: dict[str, set[str]] = {}
    for node in mappings(answer, "nodes"):
        if text(node, "node") != text(answer, "node"):
            for lun in texts(node, "luns"):
                seen.setdefault(lun, set()).add(text(node, "node"))
    return {lun: frozenset(nodes) for lun, nodes in seen.items()}


def read_seen_file(file: Path) -> SeenBy | None:
    """Read which nodes saw each LUN when the daemon last reached the store."""
    try:
        body = json.loads(file.read_bytes())
        return {str(lun): frozenset(map(str, nodes)) for lun, nodes in body.items()}
    except (OSError, ValueError, AttributeError, TypeError):
        return None
