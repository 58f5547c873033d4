# SPDX-License-Identifier: GPL-2.0-or-later
"""The settings section [fencing]: the agent of the fence-agents package for each node.

Every table below [fencing] is a node; its ``options`` are the agent's own, as it reads them from its standard input
(ClusterLabs/fence-agents, doc/FenceAgentAPI.md). They may hold passwords, so their values are in no message and in no
``repr``, and a file that has one in it must be private. Refused is what would make an agent prove less than "off".
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from enforcer.policy.document import MAX_KEY_PARTS, Document
from enforcer.policy.fields import TomlTable
from enforcer.util.redact import only_program

AGENTS = "/usr/sbin"  # where the package has them
MIN_TIMEOUT_S, MAX_TIMEOUT_S = 1.0, 600.0
KEYS = ("agent", "options", "timeout")
_SWITCHES_NOTHING_OFF = "it switches nothing off"
_CUTS_PATHS_ONLY = "the node stays on, cut off from the storage or the network until something gives that back"
REFUSED_AGENTS = {  # beside those that say so of themselves, which enforcer.cluster.fence_agent refuses when it asks
    "fence_ack_manual": "it takes somebody's word: enforcer fence confirm does that",
    "fence_aws_vpc_net": _CUTS_PATHS_ONLY,
    "fence_brocade": _CUTS_PATHS_ONLY,
    "fence_cisco_mds": _CUTS_PATHS_ONLY,
    "fence_compute": "it tells OpenStack that a host is down, which stays on",
    "fence_crosslink": "a node that answers no ping is not off",
    "fence_docker": "a container that is off does not prove that its kernel is off",
    "fence_dummy": _SWITCHES_NOTHING_OFF,
    "fence_enforcer": "the node stays on; [lost] reservation is for that",
    "fence_evacuate": _SWITCHES_NOTHING_OFF,
    "fence_heuristics_ping": _SWITCHES_NOTHING_OFF,
    "fence_heuristics_resource": _SWITCHES_NOTHING_OFF,
    "fence_ifmib": _CUTS_PATHS_ONLY,
    "fence_kdump": _SWITCHES_NOTHING_OFF,
    "fence_manual": "it takes somebody's word: enforcer fence confirm does that",
    "fence_mcdata": _CUTS_PATHS_ONLY,
    "fence_mpath": "the node stays on; [lost] reservation is for that",
    "fence_nova": "it is not known that what it calls off is off: fence_openstack",
    "fence_recorder": _SWITCHES_NOTHING_OFF,
    "fence_sanbox2": _CUTS_PATHS_ONLY,
    "fence_sbd": "it leaves a message on a disk, which nobody may read",
    "fence_scsi": "the node stays on; [lost] reservation is for that",
    "fence_vixel": _CUTS_PATHS_ONLY,
    "fence_watchdog": _SWITCHES_NOTHING_OFF,
}
REFUSED_OPTIONS = {
    "action": "it is given by enforcerd",
    "option": "it is an old name of action, which is given by enforcerd",
    "nodename": "it is given by enforcerd",
    "missing_as_off": "a missing plug does not prove that the node is off",
    "network_fencing": "an unreachable network does not prove that the node is off",
    "verbose": "the agent would print its password",
    "verbose_level": "the agent would print its password",
    "debug": "the agent would print its password",
    "debug_file": "the agent would print its password",
}
_NODE = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,252}[A-Za-z0-9])?")
_AGENT = re.compile(r"fence_[a-z0-9_]{1,60}")
_OPTION = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,63}")
_SECRET = re.compile(r"(?!.*_(script|file)$).*(pass|secret|token|community|credential|api_?key|access_key)")


@dataclass(frozen=True, slots=True)
class FenceAgent:
    """The agent that switches one node off. ``timeout_s`` is for each call of the program."""

    program: str  # absolute path
    options: Mapping[str, str] = field(repr=False, default_factory=dict)
    timeout_s: float = 60.0

    @property
    def name(self) -> str:
        """The agent's short name, such as fence_ipmilan."""
        return PurePosixPath(only_program(self.program)).name


@dataclass(frozen=True, slots=True)
class FencingSettings:
    """The settings section [fencing]."""

    on_demand: bool = field(
        default=False,
        metadata={
            "help": "Whether this node switches a dead node off when a program here needs one of that node's disks",
            "key": "",
            "kind": "boolean",
        },
    )
    nodes: Mapping[str, FenceAgent] = field(default_factory=dict)  # by name; tables, so no setting of the listing
    reservation_tools: tuple[str, ...] = field(
        default=("/usr/bin/sg_persist", "/usr/sbin/mpathpersist", "/sbin/mpathpersist", "/usr/sbin/blkpr"),
        metadata={
            "help": "Programs that are trusted to send only reservation commands, and need no lease",
            "key": "",
            "kind": "paths",
        },
    )


def node_tables(section: object, keys: Sequence[str]) -> list[str]:
    """List the names of the tables below [fencing], all of which are nodes."""
    found = section if isinstance(section, dict) else {}
    return [name for name, value in found.items() if isinstance(value, dict) and name not in keys]


def read_nodes(section: TomlTable, names: Sequence[str], *, private: bool) -> dict[str, FenceAgent]:
    """Read the agents of these nodes. ``private``: nobody but its owner can read the file."""
    return {name: _read_node(section, name, private) for name in names}


def check_fencing(fencing: FencingSettings, document: Document) -> None:
    """Record a problem for fencing settings that are valid one by one, but wrong together."""
    if fencing.on_demand and not fencing.nodes:
        what, remedy = "on demand nobody can be fenced: no node has an agent", 'Add [fencing.NODE] with agent = "..."'
        document.problem(("fencing", "on_demand"), what, remedy)


def _read_node(section: TomlTable, name: str, private: bool) -> FenceAgent:
    if split := _split_names(section.data[name], (name,)):
        for parts in split:
            whole = ".".join(parts)
            remedy = f'Put the name in quotes: [fencing."{whole}"]'
            section.problem(parts, f"the dots split the name {whole} into tables", remedy)
        return FenceAgent("", {}, 0.0)
    table = section.table(name, KEYS)
    if not _NODE.fullmatch(name):
        section.problem(name, f"{name!r} is not the name of a node", "Use letters, digits, dots, dashes, underscores")
    if not table.has("agent"):
        section.problem(name, f'"{name}" has no agent', 'Add agent = "fence_ipmilan", say')
    timeout_s = table.duration("timeout", 60.0, minimum=MIN_TIMEOUT_S, maximum=MAX_TIMEOUT_S)
    return FenceAgent(_read_program(table), _read_options(table, private), timeout_s)


def _split_names(table: object, parts: tuple[str, ...]) -> list[tuple[str, ...]]:
    """List the paths of the nodes' tables below this one. They come from a name with dots and without quotes."""
    if not isinstance(table, dict) or len(parts) >= MAX_KEY_PARTS:
        return []
    found: list[tuple[str, ...]] = []
    for key, value in table.items():
        if isinstance(value, dict) and key not in KEYS:
            # Below a node, a table without an agent is rather a misspelt "options", which may hold a timeout.
            is_node = "agent" in value or ("agent" not in table and any(each in KEYS for each in value))
            found += [(*parts, key)] * is_node + _split_names(value, (*parts, key))
    return found


def _read_program(table: TomlTable) -> str:
    value = table.string("agent")
    plain = PurePosixPath(value)
    if not value or not isinstance(table.data.get("agent"), str):
        return ""
    if plain.name in REFUSED_AGENTS:
        table.problem("agent", f"{plain.name} proves nothing: {REFUSED_AGENTS[plain.name]}", "Name another agent")
    if _AGENT.fullmatch(value):
        return f"{AGENTS}/{value}"
    if not value.startswith("/") or value != str(plain) or ".." in plain.parts or not value.isprintable():
        remedy = f"Name one of {AGENTS}, as fence_ipmilan, or its whole path"
        remedy += ", and write its arguments as options" if " " in value else ""
        table.problem("agent", f'"{only_program(value)}" is not an agent', remedy)
    return value


def _read_options(table: TomlTable, private: bool) -> dict[str, str]:
    given = table.data.get("options", {})
    if not isinstance(given, dict):
        table.problem("options", '"options" must be a table', 'Write options = { ip = "192.0.2.1", plug = "1" }')
        return {}
    good: dict[str, str] = {}
    for key, value in given.items():
        plain, at = key.lower().replace("-", "_"), ("options", key)
        if not _OPTION.fullmatch(key):
            table.problem(at, f"{key!r} is not the name of an option", "Write it as the agent's manual page does")
        elif plain in REFUSED_OPTIONS:
            table.problem(at, f'"{key}" cannot be set: {REFUSED_OPTIONS[plain]}', "Remove it")
        elif _SECRET.match(plain) and not private:
            remedy = "Run chmod 600 on it, or use password_script"
            table.problem(at, f'"{key}" is a secret, and others can read this file', remedy)
        elif type(value) is int:
            good[key] = str(value)
        elif not isinstance(value, str) or not value or not value.isprintable():
            table.problem(at, f'"{key}" is not a printable string on one line', 'Write it in quotes; yes is "1"')
        else:
            good[key] = value
    return good
