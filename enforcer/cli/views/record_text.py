# SPDX-License-Identifier: GPL-2.0-or-later
"""Describe a record in plain words. The functions are pure and draw nothing, so tests see each word."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import tzinfo
from typing import Final

from enforcer.audit.attribution import with_user
from enforcer.audit.read import old_records
from enforcer.audit.read.view import AuditRecord, DeviceView, HolderView, parse_time
from enforcer.audit.sentence import describe_since, localize_times, to_local_time
from enforcer.frontend import advice
from enforcer.linux.switch import start_advice
from enforcer.model.intent import Effect, Source
from enforcer.model.lease import Guarantee, Liveness
from enforcer.util import json_fields

EFFECTS: Final = {
    Effect.PERMIT: "permitted",
    Effect.REFUSE: "refused",
    Effect.WOULD_REFUSE: "would be refused",
}
_WANTED: Final = {
    "mount": "to mount {object}{fstype}{target}{read_only}",
    "swap": "to use {object} as swap",
    "write-open": "to open {object} for writing, or exclusively",
    "dm-load": "to load a device-mapper table that uses {object}",
    "loop": "to set up a loop device on {object}",
    "umount": "to unmount {object}{fstype}",
}
_LIVENESS: Final = {
    Liveness.LIVE: "it is alive and renews its session",
    Liveness.STRANDED: "stranded: it is gone but may still write",
    Liveness.SILENT: "it is silent for longer than its guarantee takes",
    Liveness.PREEMPTIBLE: "it is gone, and its reservation can be preempted by a node that uses reservations",
    Liveness.FENCED: "a fencing of that boot was confirmed",
    Liveness.REBOOTED: "the machine is back under another boot id",
}
_GUARANTEE: Final = {
    Guarantee.NONE: "it does not silence itself",
    Guarantee.CUT: "it cuts itself off when it loses the lease",
    Guarantee.WATCHDOG: "its watchdog resets it when it loses the lease",
    Guarantee.RESERVATION: "a reservation on the storage keeps it off",
}


@dataclass(frozen=True, slots=True)
class Explanation:
    """A headline and labelled lines."""

    headline: str
    rows: tuple[tuple[str, str], ...]
    next_steps: tuple[str, ...]


def describe_request(record: AuditRecord) -> str:
    """Describe the request, as in ``mount ext4 /dev/sdb1``."""
    return " ".join(filter(None, (record.kind, record.fstype, record.device_name)))


def describe_reason(record: AuditRecord, zone: tzinfo | None = None) -> str:
    """Return the table's column "why": the holder if there is one, else the reason."""
    holder = record.holder
    if holder is None:
        message = localize_times(old_records.reworded(record.reason), zone) or record.why or record.source
        return with_user(message, json_fields.text(record.raw, "user"))
    if holder.liveness == Liveness.LIVE or not holder.liveness:
        return f"in use on {holder.node}{describe_since(holder, record, zone)}"
    return f"{held_by(holder, record, zone)}, {holder.liveness}"


def held_by(holder: HolderView, record: AuditRecord, zone: tzinfo | None = None) -> str:
    """Describe the holder, as in ``held by node-1 since 12:03``."""
    return f"held by {holder.node}{describe_since(holder, record, zone)}"


def describe_caller(record: AuditRecord) -> str:
    """Describe the caller, as in ``mount[4711] ssh.service``."""
    if not record.caller.pid:
        return ""
    return f"{record.caller.comm}[{record.caller.pid}] {record.caller.unit}".rstrip()


def milliseconds(micros: int) -> str:
    """Format microseconds as milliseconds with few digits: ``0.04``, ``1.2``, ``340``."""
    ms = micros / 1000
    return f"{ms:.2f}" if ms < 1 else f"{ms:.1f}" if ms < 100 else f"{ms:.0f}"


def waiting_caller(caller: Mapping[str, object]) -> str:
    """Describe an entry of ``waiting`` in the daemon's status."""
    program = f"{json_fields.text(caller, 'comm')}[{json_fields.number(caller, 'pid')}]"
    wants = f"{json_fields.text(caller, 'kind')} {json_fields.text(caller, 'device')}"
    message = f"{json_fields.number(caller, 'waited_ms') / 1000:4.1f} s  {program}  {wants}"
    step = json_fields.text(caller, "step")
    return f"{message}, waits for {step}" if step else message


def explain(record: AuditRecord, *, rule_place: str = "", zone: tzinfo | None = None) -> Explanation:
    """Explain one event fully, in the order in which an administrator asks about it."""
    if not record.effect:
        rows = [("kind", record.kind), ("when", _time_and_node(record, zone))]
        return Explanation(record.reason or record.kind, tuple(rows), ())
    rows = [
        ("who", _caller_details(record)),
        ("pod", _pod(record)),
        ("wanted", _request_details(record)),
        ("when", _time_and_node(record, zone)),
        ("decided", _describe_decision(record)),
        ("because", localize_times(old_records.reworded(record.reason), zone)),
        ("rule", _rule(record, rule_place)),
        ("device", _device(record.device)),
        ("took", _describe_latency(record)),
        ("waited", _describe_wait(record)),
    ]
    if record.holder:
        rows.insert(7, ("holder", _holder(record.holder, record, zone)))
    elif record.effect == Effect.PERMIT and record.token:
        store = f" in {record.store}" if record.store else ""
        rows.insert(7, ("lease", f"held by {record.node} under token {record.token}{store}"))
    kept = tuple((label, text) for label, text in rows if text)
    return Explanation(_headline(record), kept, _next_steps(record))


def _headline(record: AuditRecord) -> str:
    text = f"{record.id}: {record.kind} of {record.device_name or 'a device'} {EFFECTS[_effect(record)]}"
    if record.errno_number and record.effect == Effect.REFUSE:
        text += f" with {record.errno_name} ({os.strerror(record.errno_number)})"
    return text


def _effect(record: AuditRecord) -> Effect:
    return Effect(record.effect) if record.effect in set(Effect) else Effect.WOULD_REFUSE


def _caller_details(record: AuditRecord) -> str:
    by = record.caller
    if not by.pid:
        return ""
    text = f"{by.comm}[{by.pid}], uid {by.uid}"
    if by.unit:
        text += f", of {by.unit}"
    if by.exe:
        text += f", program {by.exe}"
    if by.build_id:
        text += f" (build {by.build_id[:12]})"
    return text


def _pod(record: AuditRecord) -> str:
    pod, claim = (json_fields.text(record.raw, key, 1024) for key in ("pod", "claim"))
    return f"{pod}, with the claim {claim}" if claim else pod


def _request_details(record: AuditRecord) -> str:
    form = _WANTED.get(record.kind, f"{record.kind} of {{object}}")
    return form.format_map(
        {
            "object": record.device_name or "something",
            "fstype": f" ({record.fstype})" if record.fstype else "",
            "target": f" on {record.target}" if record.target else "",
            "read_only": ", read-only" if record.read_only else "",
        }
    ) + (f", by {record.caller.syscall}(2)" if record.caller.syscall else "")


def _time_and_node(record: AuditRecord, zone: tzinfo | None) -> str:
    at = to_local_time(record.when, zone)
    text = f"{at:%Y-%m-%d %H:%M:%S %Z}".rstrip() if at else record.time
    return f"{text} on {record.node}" if record.node else text


def _describe_decision(record: AuditRecord) -> str:
    """Describe which part decided."""
    store = f"the lease store {record.store}" if record.store else "the lease store"
    outcome = EFFECTS[_effect(record)]
    if record.veto == "identity":
        return f"{outcome}: the disk did not confirm its name, so {store} was not asked"
    silence = "the caller was not allowed to ask" if _may_not_ask(record) else "the daemon was dead or late"
    by = {
        Source.POLICY: f"{outcome} by the policy alone, {store} was not asked",
        Source.STORE: f"{outcome} by {store}",
        Source.VETO: f"{outcome} by a mark on the disk ({record.veto}), although {store} granted the lease",
        Source.VIEW: f"{outcome} by the cluster manager ({record.veto}), {store} was not asked",
        Source.PREPARE: f"{outcome}: its rule's preparation steps are not done; {store} was not asked",
        Source.SYSTEM: f"{outcome}: a device that the system itself stands on is never guarded",
        Source.CLUSTER: f"{outcome} because of the stack that the cluster filesystem depends on; {store} was not asked",
        Source.GUARD: f"{outcome} inside the kernel by its device table, without asking the daemon",
        Source.DEADLINE: f"{outcome}: no answer came in time",
        Source.FAIL_MODE: f"{outcome} by the kernel: {silence}, so on_daemon_dead decided",
        Source.CALLER_GONE: "the caller was killed or interrupted while it waited for the answer",
    }
    message = by[Source(record.source)] if record.source in set(Source) else outcome
    return (
        f"{message}; let through, because its rule is in mode audit"
        if _effect(record) is Effect.WOULD_REFUSE
        else message
    )


def _may_not_ask(record: AuditRecord) -> bool:
    value = record.raw.get("may_not_ask")
    return value if isinstance(value, bool) else old_records.was_blocked_from_asking(record.reason)


def _rule(record: AuditRecord, place: str) -> str:
    if record.rule:
        text = f"{record.rule}, {place}" if place else record.rule
    elif record.default:
        text = f"none matched, the default {record.default!r} decided"
    else:
        return ""
    return f"{text}, policy generation {record.generation}" if record.generation else text


def _holder(holder: HolderView, record: AuditRecord, zone: tzinfo | None) -> str:
    text = holder.node
    began = to_local_time(parse_time(holder.since), zone)
    if began:
        text += f" since {began:%Y-%m-%d %H:%M:%S}"
    if holder.token:
        text += f", token {holder.token}"
    if holder.boot_id:
        text += f", boot id {holder.boot_id}"
    if (holder.liveness, holder.guarantee) == (Liveness.SILENT, Guarantee.NONE):  # no writer is silent without one
        text += "; it is a reader whose session has ended"
    elif holder.liveness in set(Liveness):
        text += f"; {_LIVENESS[Liveness(holder.liveness)]}"
    if holder.liveness == Liveness.STRANDED and holder.guarantee in set(Guarantee):
        text += f"; {_GUARANTEE[Guarantee(holder.guarantee)]}"
    if holder.others > 0:
        text += f"; {holder.others} more in the way"
    return text


def _device(device: DeviceView | None) -> str:
    if device is None:
        return ""
    text = f"{device.name} ({device.dev})" if device.name else device.dev
    if device.resources:
        text += " = " + ", ".join(device.resources)
    if device.attached_by:
        text += f", attached by {device.attached_by}"
    return text


def _describe_latency(record: AuditRecord) -> str:
    total = record.latency_us.get("total", 0)
    if not total:
        return ""
    stages = ", ".join(f"{name} {milliseconds(us)}" for name, us in record.latency_us.items() if name != "total")
    return f"{milliseconds(total)} ms" + (f" ({stages})" if stages else "")


def _describe_wait(record: AuditRecord) -> str:
    waited = json_fields.mapping(record.raw, "waited")
    step = json_fields.text(waited, "step")
    us = json_fields.number(waited, "us")
    return f"{us / 1e6:.1f} s for {step}" if step and 0 <= us < 1 << 63 else ""


def _next_steps(record: AuditRecord) -> tuple[str, ...]:
    if record.effect == Effect.PERMIT:
        return ()
    if record.effect == Effect.WOULD_REFUSE:
        rule = record.rule or "the default"
        return (
            f'nothing was refused; set mode = "enforce" in {rule} once every such line is meant',
            f"enforcer audit --effect would-refuse{f' --rule {record.rule}' if record.rule else ''}",
        )
    if record.remedy:
        return tuple(advice.split_with_warnings(record.remedy))
    return _steps_for_holder(record) if record.holder else _steps_for_source(record)


def _steps_for_holder(record: AuditRecord) -> tuple[str, ...]:
    holder = record.holder
    assert holder is not None
    who_command = f"enforcer who {holder.resource or record.device_name}".rstrip()
    if holder.liveness in (Liveness.STRANDED, Liveness.PREEMPTIBLE):
        return advice.warning(holder.node), f"enforcer fence confirm {holder.node} --boot-id {holder.boot_id}"
    if holder.liveness in (Liveness.FENCED, Liveness.REBOOTED, Liveness.SILENT):
        return ("try again: the lease may be taken over now", who_command)
    return (f"end its use on {holder.node} and try again; who holds it now:", who_command)


def _steps_for_source(record: AuditRecord) -> tuple[str, ...]:
    if record.source == Source.GUARD:
        name = record.device_name or (record.device.dev if record.device else "")
        return ("see what the kernel's table says of the device:", f"enforcer who {name}".rstrip())
    if record.source == Source.FAIL_MODE:
        return (f"{start_advice()}, then try again",)
    if record.source in (Source.DEADLINE, Source.STORE):
        return ("see whether the store answers, then try again:", "enforcer status")
    if record.source == Source.PREPARE:
        return ("check its rule's preparation steps, then try again:", f"enforcer policy show {record.rule}")
    if record.source == Source.CALLER_GONE:
        return ("try again",)
    return ("see whether the rule says what you mean:", f"enforcer policy show {record.rule}".rstrip())
