# SPDX-License-Identifier: GPL-2.0-or-later
"""The sections of ``enforcer status``: each says how one part of the daemon is."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from enforcer import __version__
from enforcer.audit.writer import AuditLog
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.judging.pending import PendingRequests
from enforcer.daemon.leases.conflicts import Conflicts
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.promises import Promises
from enforcer.daemon.leases.store_state import StoreState
from enforcer.daemon.requests.request import Request
from enforcer.daemon.reservations.bystanders import Bystanders
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.watch import Watch
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.model.disks.disk_facts import FIRST_VERSION
from enforcer.model.disks.pools import is_pool
from enforcer.model.lease import SELF_FENCING, Holder
from enforcer.stores.interface import HasPaths, Joins, LeaseStore
from enforcer.util.clock import boot_ns
from enforcer.util.redact import without_login

Section = dict[str, object]
MOST_WAITING = 32  # callers that are named


class _Counts(Protocol):
    @property
    def counts(self) -> Mapping[str, int]: ...


def of_daemon(me: Holder, policy: CurrentPolicy, devices: Devices, *, audit_only: bool) -> Section:
    """Who it is, and by which policy it decides."""
    return {
        "node": me.node,
        "boot_id": me.boot_id,
        "session": me.session,
        "mode": "audit" if audit_only else "enforce",
        "generation": policy.now.generation,
        "policy_digest": policy.now.digest,
        "devices": len(devices.known),
        "guarded": _guarded(devices),
        "version": __version__,
        "other_versions": _other_versions(devices),
    }


def _guarded(devices: Devices) -> dict[str, int]:
    """Count the guarded devices by their mode. One that is refused only because it cannot be described is left out."""
    entries = (each.guarding for each in devices.known.values())
    audit = [entry.audit for entry in entries if entry.guarded and entry.default != "unknown"]
    return {"enforce": audit.count(False), "audit": audit.count(True)}


def _other_versions(devices: Devices) -> list[Section]:
    """Of the nodes that live or hold leases, as of the last look at the store."""
    nodes = dict[str, list[str]]()
    for other in devices.other_nodes.names.neighbours or ():
        if other.active and other.published.version != __version__:
            nodes.setdefault(other.published.version or FIRST_VERSION, []).append(other.node)
    return [{"version": version, "nodes": names} for version, names in sorted(nodes.items())]


def of_store(
    store: LeaseStore,
    state: StoreState,
    conflicts: Conflicts,
    keeper_runs: Callable[[], bool],
    granted_ttl_s: Callable[[], float | None],
) -> Section:
    """Whether it answers, and what is wrong with the leases."""
    sessionless, joining = state.no_session, store.joining if isinstance(store, Joins) else ""
    unusual = {"stopped": state.stopped, "no_session": sessionless, "joining": not state.trouble and joining}
    if isinstance(store, HasPaths):
        unusual |= {"single_path": store.single_path, "join_failure": store.join_failure}
    return {
        "store": {
            "kind": store.name,
            # programs wait for it at a start, so it stays false while a keeper is about to open the session
            "reachable": (not state.trouble and state.adopted) or (sessionless and not keeper_runs()),
            "detail": state.trouble,
            "ttl_s": granted_ttl_s() or store.ttl_s,
            **{key: said for key, said in unusual.items() if said},
        },
        "warnings": [*conflicts.warnings, *([f"store: {state.trouble}"] if state.trouble else [])],
        "conflicts": _with_subjects(conflicts.shouted()),
        "unleased": _with_subjects((device, said) for said, device in conflicts.without_lease.items()),
    }


def _with_subjects(warnings: Iterable[tuple[object, str]]) -> list[Section]:
    return [{"subject": str(subject), "message": said} for subject, said in warnings]


def of_leases(leases: Leases) -> Section:
    """The leases that are kept without a use, and the paths that lead to another LUN than the kernel thinks."""
    kept = [
        {"resource": str(lease.resource), "cause": str(cause), "why": why} for lease, (cause, why) in leases.kept.here()
    ]
    return {"kept": kept, "wrong_paths": leases.paths.warnings(), "paths_astray": _with_subjects(leases.paths.astray())}


def of_reservations(reservations: Reservations, watch: Watch, bystanders: Bystanders | None = None) -> Section:
    """The alarms about reservations, and the LUNs that the settings name and that could not be reserved."""
    if not reservations.wanted:
        return {}
    found = watch.alarms_by_lun()
    found += [
        (lun, f"{lun}: no reservation is used: {why}") for lun, why in sorted(reservations.trouble.items()) if why
    ]
    found += bystanders.warnings() if bystanders else []
    return {"reservation_warnings": [said for _, said in found]} | (
        {"unreserved": _with_subjects(found)} if found else {}
    )


def of_takeover(leases: Leases, promises: Promises, reservations: Reservations) -> Section:
    """The leases that lack the guarantee which their next one would have, and the number that promise self-fencing."""
    held = leases.held()
    found = sorted(promises.lacking(held, reservations.would_try).items())
    promising = sum(lease.guarantee in SELF_FENCING and not is_pool(lease.resource.lun) for lease, _ in held)
    lacking = {"no_takeover": [{"resource": str(each), "next": str(then)} for each, then in found]} if found else {}
    return {**lacking, **({"self_fencing_leases": promising} if promising else {})}


def of_counters(requests: PendingRequests, reactions: _Counts, audit: AuditLog, tables: Tables) -> Section:
    """What has been counted since the daemon started; ``kernel_asks`` and what follows: since the gate is in force."""
    stats = tables.stats.get(0) or abi.Stats()
    return {
        "counters": {
            **requests.counts,
            **reactions.counts,
            "waiting": requests.waiting(),
            "kernel_asks": int(stats.asks),
            "no_answer": int(stats.no_answer),
            "passed_without_upcall": int(stats.passed_types),
            **{f"audit_{key}": value for key, value in audit.counters().items()},
        },
        "waiting": [_waiting(request) for request in requests.longest_waiting(MOST_WAITING)],
    }


def _waiting(request: Request) -> Section:
    intent = request.intent
    source = without_login(intent.source, cut=intent.source_cut)
    return {
        "comm": intent.caller.comm,
        "pid": intent.caller.pid,
        "kind": str(intent.kind),
        "device": source or (intent.device.name if intent.device else str(intent.dev or "")),
        "waited_ms": (boot_ns() - intent.asked_ns) // 1_000_000,
        "step": request.steps.now() if request.steps else "",
    }
