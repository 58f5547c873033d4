# SPDX-License-Identifier: GPL-2.0-or-later
"""The sections of ``enforcer status``, one for each part of the daemon."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from enforcer import __version__
from enforcer.audit.writer import AuditLog
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.judging.pending import PendingRequests
from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.promises import Promises
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.requests.request import Request
from enforcer.daemon.reservations.bystanders import Bystanders
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.watch import ReservationWatch
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.model.disks.disk_facts import FIRST_VERSION
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import WISHES, is_change
from enforcer.model.lease import SELF_FENCING, Holder
from enforcer.settings import Settings
from enforcer.stores.interface import HasPaths, LeaseStore, WaitsToJoin
from enforcer.util.clock import boot_ns
from enforcer.util.redact import without_login

Section = dict[str, object]
MAX_WAITING = 32  # callers that are named


class _Counts(Protocol):
    @property
    def counts(self) -> Mapping[str, int]: ...


def daemon_section(me: Holder, policy: CurrentPolicy, devices: Devices, *, audit_only: bool) -> Section:
    """Describe the daemon's identity, and the policy in force."""
    return {
        "node": me.node,
        "boot_id": me.boot_id,
        "session": me.session,
        "mode": "audit" if audit_only else "enforce",
        "generation": policy.now.generation,
        "policy_digest": policy.now.digest,
        "devices": len(devices.known),
        "guarded": _count_guarded(devices),
        "version": __version__,
        "other_versions": _other_versions(devices),
    }


def _count_guarded(devices: Devices) -> dict[str, int]:
    """Count the guarded devices by their mode. One that is refused only because it cannot be described is left out."""
    entries = (each.guarding for each in devices.known.values())
    audit = [entry.audit for entry in entries if entry.guarded and entry.default != "unknown"]
    return {"enforce": audit.count(False), "audit": audit.count(True)}


def _other_versions(devices: Devices) -> list[Section]:
    """List the other versions among nodes that are live or hold leases, as of the last read."""
    nodes = dict[str, list[str]]()
    for other in devices.other_nodes.names.neighbours or ():
        if other.active and other.published.version != __version__:
            nodes.setdefault(other.published.version or FIRST_VERSION, []).append(other.node)
    return [{"version": version, "nodes": names} for version, names in sorted(nodes.items())]


def store_section(
    store: LeaseStore,
    state: StoreHealth,
    conflicts: ConflictTracker,
    keeper_runs: Callable[[], bool],
    granted_ttl_s: Callable[[], float | None],
) -> Section:
    """Describe the store's reachability, and the problems with leases."""
    sessionless, joining = state.no_session, store.join_wait_reason if isinstance(store, WaitsToJoin) else ""
    unusual = {"stopped": state.stopped, "no_session": sessionless, "joining": not state.error and joining}
    if isinstance(store, HasPaths):
        unusual |= {"single_path": store.single_path, "join_failure": store.join_failure}
    return {
        "store": {
            "kind": store.name,
            # programs wait for it at a start, so it stays false while a keeper is about to open the session
            "reachable": (not state.error and state.adopted) or (sessionless and not keeper_runs()),
            "detail": state.error,
            "ttl_s": granted_ttl_s() or store.ttl_s,
            **{key: value for key, value in unusual.items() if value},
        },
        "warnings": [*conflicts.warnings, *([f"store: {state.error}"] if state.error else [])],
        "conflicts": _with_subjects(conflicts.reported()),
        "unleased": _with_subjects((device, value) for value, device in conflicts.without_lease.items()),
    }


def _with_subjects(warnings: Iterable[tuple[object, str]]) -> list[Section]:
    return [{"subject": str(subject), "message": message} for subject, message in warnings]


def leases_section(leases: Leases) -> Section:
    """List the leases that are kept without a use, and the paths that lead to the wrong LUN."""
    kept = [
        {"resource": str(lease.resource), "cause": str(cause), "why": why}
        for lease, (cause, why) in leases.kept.local()
    ]
    return {
        "kept": kept,
        "wrong_paths": leases.paths.warnings(),
        "paths_astray": _with_subjects(leases.paths.wrong_paths()),
    }


def reservations_section(
    reservations: Reservations, watch: ReservationWatch, bystanders: Bystanders | None = None
) -> Section:
    """List the alarms about reservations, and the configured LUNs that could not be reserved."""
    if not reservations.is_enabled:
        return {}
    found = watch.alarms_by_lun()
    found += [
        (lun, f"{lun}: no reservation is used: {why}") for lun, why in sorted(reservations.problems.items()) if why
    ]
    found += bystanders.warnings() if bystanders else []
    return {"reservation_warnings": [message for _, message in found]} | (
        {"unreserved": _with_subjects(found)} if found else {}
    )


def takeover_section(settings: Settings, leases: Leases, promises: Promises, reservations: Reservations) -> Section:
    """Describe how this node's leases can be taken over, and list those that lack the guarantee of their next one.

    Nodes get the same fence agents, so this node's own table stands for those of the others.
    """
    held = leases.held()
    disks = (lease for lease, _ in held if lease.mode is not Mode.PR and _is_disk(lease.resource))
    ways = {
        "guarantees": sorted({str(lease.guarantee) for lease in disks}, key=lambda each: (each == "none", each)),
        "reserves": reservations.is_enabled,
        "wants_self_fencing": bool(settings.lost.cut_s or settings.lost.watchdog),
        "has_agent": reservations.me.node in settings.fencing.nodes,
        "on_demand": settings.fencing.on_demand,
    }
    found = sorted(promises.missing_guarantees(held, reservations.would_try).items())
    promising = sum(lease.guarantee in SELF_FENCING and not is_pool(lease.resource.lun) for lease, _ in held)
    lacking = {"no_takeover": [{"resource": str(each), "next": str(then)} for each, then in found]} if found else {}
    return {"takeover": ways, **lacking, **({"self_fencing_leases": promising} if promising else {})}


def _is_disk(resource: ResourceId) -> bool:
    return not (is_pool(resource.lun) or is_change(resource) or resource.lun == WISHES)


def counters_section(requests: PendingRequests, reactions: _Counts, audit: AuditLog, tables: Tables) -> Section:
    """Return the counters since the daemon started.

    ``kernel_asks`` and those that follow count since the gate is in force.
    """
    stats = tables.stats.get(0) or abi.GateStats()
    return {
        "counters": {
            **requests.counts,
            **reactions.counts,
            "waiting": requests.waiting_count(),
            "kernel_asks": int(stats.asks),
            "no_answer": int(stats.no_answer),
            "passed_without_upcall": int(stats.passed_types),
            **{f"audit_{key}": value for key, value in audit.counters().items()},
        },
        "waiting": [_describe_waiting(request) for request in requests.longest_waiting(MAX_WAITING)],
    }


def _describe_waiting(request: Request) -> Section:
    intent = request.intent
    source = without_login(intent.source, cut=intent.source_cut)
    return {
        "comm": intent.caller.comm,
        "pid": intent.caller.pid,
        "kind": str(intent.kind),
        "device": source or (intent.device.name if intent.device else str(intent.dev or "")),
        "waited_ms": (boot_ns() - intent.asked_ns) // 1_000_000,
        "step": request.steps.current_step() if request.steps else "",
    }
