# SPDX-License-Identifier: GPL-2.0-or-later
"""Build the audit record of a request: what was asked, the verdict, and all that explains it.

It is a plain dict, because it lives as a line of JSON: written by this version, read by the next. Every string in it is
escaped when it is built, so that no reader of the log, ours or not, can be fooled by a device label.
"""

from __future__ import annotations

import errno as errno_names
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from enforcer.audit.read.view import SCHEMA
from enforcer.model.disks.pools import pools_in
from enforcer.model.intent import Caller, Intent, Judged, Verdict
from enforcer.model.lease import CLAIM, POD, HeldLease
from enforcer.util.clock import boot_ns
from enforcer.util.escape import PATH_LIMIT, for_terminal
from enforcer.util.redact import without_login

GAP: Final = "gap"  # the kind of a record that says how many others were lost, and why
MAX_ALIASES: Final = 4
MAX_RESOURCES: Final = 64


@dataclass(frozen=True, slots=True)
class Origin:
    """The node and boot id that every record carries."""

    node: str
    boot_id: str


def event_id(boot_id: str, number: int) -> str:
    """Return an event id such as ``E-1a2b3c-17``.

    It is short enough to type, and unique enough to be looked up in the logs of a cluster.
    """
    return f"E-{boot_id.replace('-', '')[:6]}-{number}"


def build(origin: Origin, intent: Intent, verdict: Verdict, *, at: datetime | None = None) -> dict[str, object]:
    """Build the record of one intent. The log sets ``seq`` and ``prev`` when it writes the line."""
    now_ns = boot_ns()
    record = _head(origin, intent.id, str(intent.kind), now_ns, at)
    source = without_login(intent.source, cut=intent.source_cut)
    record.update(
        effect=str(verdict.effect),
        errno={"name": errno_name(verdict.errno), "number": verdict.errno},
        reason=for_terminal(verdict.reason, 1024),
        rule=for_terminal(verdict.rule),
        default=for_terminal(verdict.default),
        generation=verdict.generation,
        source=str(verdict.source),
        holder=_holder(verdict.blocking),
        token=verdict.token,
        store=for_terminal(verdict.store),
        caller=_caller(intent.caller),
        device=_device(intent),
        source_path=for_terminal(source, PATH_LIMIT),
        target=for_terminal(intent.target, PATH_LIMIT),
        fstype=for_terminal(intent.fstype),
        read_only=intent.read_only,
        latency_us=_latency(intent, verdict, now_ns),
        remedy=for_terminal(verdict.remedy, 1024),
        veto=for_terminal(verdict.veto),
    )
    if intent.workload is not None:
        record.update((name, for_terminal(fact, 1024)) for name, fact in intent.workload.facts().items())
    if verdict.lease_mode is not None:
        record["mode"] = str(verdict.lease_mode)
    if verdict.forbidden is not None:
        record["forbidden"] = verdict.forbidden
    if verdict.may_not_ask is not None:
        record["may_not_ask"] = verdict.may_not_ask
    if verdict.needs_rebuild:
        record["needs_rebuild"] = True
    if verdict.waited is not None:
        record["waited"] = {"step": for_terminal(verdict.waited.step), "us": verdict.waited.ns // 1000}
    if verdict.judged is not None:
        record["judged"] = _judged(verdict.judged, source_cut=intent.source_cut or source != intent.source)
    record["prev"] = ""
    return record


def notice(
    origin: Origin,
    kind: str,
    reason: str,
    facts: Mapping[str, object] | None = None,
    *,
    number: int = 0,
    at: datetime | None = None,
) -> dict[str, object]:
    """Build a record that no caller caused: ``start``, ``reload``, ``conflict``, ``gap``."""
    record = _head(origin, number, for_terminal(kind), boot_ns(), at)
    record["reason"] = for_terminal(reason, 1024)
    for key, value in (facts or {}).items():
        record[key] = for_terminal(value, 1024) if isinstance(value, str) else value
    record["prev"] = ""
    return record


def errno_name(number: int) -> str:
    """Return an errno's name: ``EBUSY`` for 16, empty for 0, the number if it has no name."""
    return errno_names.errorcode.get(number, str(number)) if number else ""


def stamp(at: datetime) -> str:
    """Format a time as RFC 3339 in UTC with milliseconds."""
    return at.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _head(origin: Origin, number: int, kind: str, now_ns: int, at: datetime | None) -> dict[str, object]:
    return {
        "schema": SCHEMA,
        "seq": 0,
        "id": for_terminal(event_id(origin.boot_id, number)) if number else "",
        "boot_id": for_terminal(origin.boot_id),
        "time": stamp(at or datetime.now(UTC)),
        "boot_ns": now_ns,
        "node": for_terminal(origin.node),
        "kind": kind,
    }


def _holder(blocking: tuple[HeldLease, ...]) -> dict[str, object] | None:
    if not blocking:
        return None
    first = blocking[0]
    lease = first.lease
    pools = ", ".join(map(str, pools_in(lease.facts)))
    return {
        "node": for_terminal(lease.holder.node),
        "boot_id": for_terminal(lease.holder.boot_id),
        "since": for_terminal(lease.since),
        "liveness": str(first.liveness),
        "guarantee": str(lease.guarantee),
        "resource": for_terminal(str(lease.resource)),
        "mode": str(lease.mode),
        "token": lease.token,
        "others": len(blocking) - 1,
        **{name: for_terminal(lease.facts[name]) for name in (POD, CLAIM) if lease.facts.get(name)},
        **({"program": for_terminal(lease.facts["comm"])} if lease.facts.get("comm") else {}),
        **({"pools": for_terminal(pools)} if pools else {}),
    }


def _caller(caller: Caller) -> dict[str, object]:
    return {
        "pid": caller.pid,
        "tid": caller.tid,
        "uid": caller.uid,
        "comm": for_terminal(caller.comm, 64),
        "exe": for_terminal(caller.exe, PATH_LIMIT),
        "build_id": for_terminal(caller.build_id, 64),
        "cgroup": for_terminal(caller.cgroup, PATH_LIMIT),
        "unit": for_terminal(caller.unit),
        "mount_ns": caller.mount_ns,
        "syscall": for_terminal(caller.syscall, 64),
    }


def _device(intent: Intent) -> dict[str, object] | None:
    device = intent.device
    if device is None:
        if intent.dev is None:
            return None
        return {"dev": str(intent.dev), "name": "", "resources": [], "aliases": [], "attached_by": ""}
    return {
        "dev": str(device.dev),
        "name": for_terminal(device.name),
        "resources": _strings(device.resources, MAX_RESOURCES),
        "aliases": _strings(device.aliases, MAX_ALIASES),
        "attached_by": for_terminal(device.attached_by, 64),
    }


def _judged(judged: Judged, *, source_cut: bool) -> dict[str, object]:
    """Build the ``judged`` object, without its empty values."""
    devices = [
        _non_empty(
            resources=_strings(device.resources, MAX_RESOURCES),
            aliases=_strings(device.aliases, 4 * MAX_RESOURCES),
            seen_by=_strings(sorted(seen_by), MAX_ALIASES),  # it only matters whether there is one
            system=for_terminal(device.system),
            problem=for_terminal(device.problem),
            unidentified=for_terminal(device.unidentified),
            twins=[_strings(pair, 2) for pair in (*device.renamed, *device.twins)],
            backing=[_strings(pair, 2) for pair in device.backing],
            transports=_strings(sorted(device.all_transports), MAX_ALIASES),
        )
        for device, seen_by in judged.devices[:MAX_RESOURCES]
    ]
    more = _non_empty(
        devices=devices, unresolved=for_terminal(judged.unresolved), alone=judged.alone, source_cut=source_cut
    )
    return {"verdict": judged.verdict, "mode": judged.mode, **more}


def _non_empty(**values: object) -> dict[str, object]:
    return {key: value for key, value in values.items() if value}


def _strings(values: Iterable[object], limit: int) -> list[str]:
    return [for_terminal(str(value)) for value in values][:limit]


def _latency(intent: Intent, verdict: Verdict, now_ns: int) -> dict[str, int]:
    stages = {for_terminal(name, 32): ns // 1000 for name, ns in verdict.stages_ns.items()}
    if "total" not in stages:
        waited = now_ns - intent.asked_ns if intent.asked_ns else 0
        stages["total"] = max(waited // 1000, sum(stages.values()))
    return stages
