# SPDX-License-Identifier: GPL-2.0-or-later
"""Choose the way of takeover that frees a dead node's lease, and say it for ``status``."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from shlex import quote

from enforcer.cli.views.render import plain_text
from enforcer.util.json_fields import mapping, number, text, texts
from enforcer.util.plural import counted

Status = Mapping[str, object]


class Takeover(Enum):
    """The ways of docs/takeover.md."""

    EXTERNAL = auto()
    SELF_FENCING = auto()
    RESERVATION = auto()
    AGENT_ON_DEMAND = auto()
    PACEMAKER = auto()
    AGENT_BY_COMMAND = auto()
    TAINT = auto()
    BY_HAND = auto()


_CONFIRM = "when you confirm on another node that it is off"
_CLAUSES = {
    Takeover.EXTERNAL: "when the external lease store says so",
    Takeover.SELF_FENCING: "within {within} s, because it fences itself ({guarantee})",
    Takeover.RESERVATION: "when another node needs them, and evicts it from their reservations",
    Takeover.AGENT_ON_DEMAND: f"when another node needs them, and switches it off; after a power loss, {_CONFIRM}",
    Takeover.PACEMAKER: f"when Pacemaker has switched it off, or else {_CONFIRM}",
    Takeover.AGENT_BY_COMMAND: "when it has booted again, or when you switch it off with enforcer fence run",
    Takeover.TAINT: "when it has booted again, or when you give its Node the taint out-of-service",
    Takeover.BY_HAND: f"when it has booted again, or {_CONFIRM}",
}


def choose_takeover(guarantee: str, status: Status, *, has_agent: bool, on_demand: bool) -> Takeover:
    """Choose the first way that frees a lease with this guarantee. ``has_agent`` is about its holder."""
    store = text(mapping(status, "store"), "kind")
    if store == "external":
        return Takeover.EXTERNAL
    if store == "etcd" and guarantee in ("cut", "watchdog"):
        return Takeover.SELF_FENCING
    if guarantee == "reservation":
        return Takeover.RESERVATION
    if has_agent and on_demand:
        return Takeover.AGENT_ON_DEMAND
    if text(mapping(status, "cluster"), "view") == "pacemaker":
        return Takeover.PACEMAKER
    if has_agent:
        return Takeover.AGENT_BY_COMMAND
    return Takeover.TAINT if store == "kubernetes" else Takeover.BY_HAND


def sentences(status: Status) -> list[str]:
    """Say how this node's disks become free if it dies. There is nothing to say if no other node knows its leases.

    No sentence has the command that confirms a fencing, because it would stand beside the one for a node that is dead.
    """
    lost, takeover = mapping(status, "lost"), mapping(status, "takeover")
    is_local = text(mapping(status, "store"), "kind") == "sqlite"
    if is_local and text(mapping(status, "cluster"), "view") != "pacemaker":
        return []
    if is_local:
        return ["this node's disks become free when Pacemaker has fenced it"]
    offered = text(lost, "guarantee")
    # A daemon of 0.6.0 tells neither the guarantees of its leases nor its fence agents.
    ask = f"enforcer policy simulate --down {quote(text(status, 'node'))} says how this node's disks become free"
    found = _ways(status) if takeover else [ask]
    if offered == "none" and takeover.get("wants_self_fencing"):
        found.append(f"new leases promise no self-fencing, because {text(lost, 'reason')}")
    if offered == "none" and (older := number(status, "self_fencing_leases")):
        found.append(f"do not pause this machine: it has {counted(older, 'older lease')} with self-fencing")
    return found


def _ways(status: Status) -> list[str]:
    """Say each way that frees one of this node's leases, or its next ones if it has none."""
    lost, takeover = mapping(status, "lost"), mapping(status, "takeover")
    held = texts(takeover, "guarantees")
    guarantees = held or [*(["reservation"] if takeover.get("reserves") else []), text(lost, "guarantee")]
    agent = {"has_agent": takeover.get("has_agent") is True, "on_demand": takeover.get("on_demand") is True}
    within = plain_text(lost.get("worst_takeover_s"))
    first, *others = dict.fromkeys(
        _CLAUSES[choose_takeover(each, status, **agent)].format(within=within, guarantee=each) for each in guarantees
    )
    if others and not held:
        return [f"this node's reserved disks become free {first}", f"any others {others[0]}"]
    return [f"{'some of ' if others else ''}this node's disks become free {first}", *(f"others {x}" for x in others)]
