# SPDX-License-Identifier: GPL-2.0-or-later
"""Compare how long a fenced node's leases last with how long a start by Pacemaker waits.

The fencing does not count as time gained. After a failed stop, it strikes a node that has just renewed its session.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from enforcer.cli.planning import cib
from enforcer.cli.planning.this_node import NodeSnapshot, settings_of
from enforcer.model.deadlines import margin_s
from enforcer.model.disks.resource import Device
from enforcer.model.findings import format_names
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.policy.rules import MAX_DEADLINE_S, Policy, Rule
from enforcer.util.errors import EnforcerError

if TYPE_CHECKING:
    from enforcer.settings import Settings

LAST_TRY_S = 2.0  # before the deadline, as in daemon/requests/stages/agreement_stage.py


def warnings(policy: Policy, node: NodeSnapshot) -> list[str]:
    """Return the results of :func:`check`, each as one message."""
    return [f"{sentence}; {remedy}" for sentence, remedy in check(policy, node)]


def check(policy: Policy, node: NodeSnapshot) -> list[tuple[str, str]]:
    """List each setting that can make a failover fail, with its remedy."""
    settings = settings_of(node)
    if not node.pacemaker or settings is None or not settings.store.renews:
        return []
    found: dict[tuple[str, str], set[str]] = {}
    for resource, device in _failover_devices(node):
        seen_by = frozenset(name for each in device.resources for name in (node.seen or {}).get(each.lun, ()))
        guarding = decide_guard(policy, device, PolicyFacts(seen_by))
        if guarding.guarded and (late := _wait_too_short(policy, policy.rule(guarding.rule), settings, device)):
            found.setdefault(late, set()).add(resource)
    return [
        (f"the failover of {format_names(sorted(resources))} can be refused: {why}", remedy)
        for (why, remedy), resources in found.items()
    ]


def _failover_devices(node: NodeSnapshot) -> Iterator[tuple[str, Device]]:
    """Yield each device with its resource, unless the nodes share it. Then no start waits for another node's lease."""
    try:
        resources = cib.resources(node)
    except EnforcerError:
        return  # the objections report that
    named = cib.named_devices(node, resources)
    for each in (each for each in resources if not (each.cloned and each.shareable)):
        yield from ((each.id, device) for device in named.of_resource(each) or (node.devices if each.is_pool else ()))


def _wait_too_short(policy: Policy, rule: Rule | None, settings: Settings, device: Device) -> tuple[str, str] | None:
    lasts_s, cause, remedy = _lease_lifetime(settings, device)
    needs_s = lasts_s + margin_s(lasts_s)
    if rule and rule.never_waits:
        return f'the rule {rule.id} has wait = "0s", but {cause}', "take wait out of the rule"
    waits_s = max(policy.defaults.deadline_s - LAST_TRY_S, rule.wait_s if rule else 0.0)
    if needs_s <= waits_s:
        return None
    if needs_s <= MAX_DEADLINE_S - LAST_TRY_S:
        remedy += f', or set deadline = "{int(needs_s + LAST_TRY_S) + 1}s" in the policy\'s [defaults]'
    return f"a start waits {max(waits_s, 0):g} s, but {cause}", remedy


def _lease_lifetime(settings: Settings, device: Device) -> tuple[float, str, str]:
    """Return how long a lease outlasts its holder, the setting that causes it, and the remedy."""
    from enforcer.policy.lun_masks import LunMasks, reported_wwns
    from enforcer.settings import StoreKind
    from enforcer.stores.sanlock.client import LockSpace
    from enforcer.stores.sanlock.standstill import STILL_TIMEOUTS

    store, prefix = settings.store, "a fenced node's leases last for up to"
    if store.kind is not StoreKind.SANLOCK:
        return (
            store.ttl_s,
            f"{prefix} the ttl of {store.ttl_s:g} s",
            'shorten ttl in [store]: ttl = "10s", renew = "2s"',
        )
    luns = {each.lun for each in device.resources}
    names = [{lun}.union(*(pair for pair in (*device.twins, *device.renamed) if lun in pair)) for lun in luns]
    reserved = LunMasks(settings.lost.reservation)
    if all(reserved.matches_any(each | reported_wwns(device)) for each in names):
        lasts_s = STILL_TIMEOUTS * store.io_timeout_s
        return lasts_s, f"{prefix} {lasts_s:g} s, which is {STILL_TIMEOUTS} times io_timeout", "shorten io_timeout"
    lasts_s = LockSpace(store.cluster, store.device, store.host_id, int(store.io_timeout_s)).dead_after_s
    return lasts_s, f"{prefix} {lasts_s:g} s on a disk without a reservation", "name its LUNs in reservation of [lost]"
