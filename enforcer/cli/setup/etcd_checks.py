# SPDX-License-Identifier: GPL-2.0-or-later
"""The checks of ``setup --etcd``. Each raises EnforcerError or returns notes, and changes nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.boot.fstab.check import SiteSettings, early_uses
from enforcer.cli.doctor import node_checks
from enforcer.cli.setup import daemon_start
from enforcer.model.disks.resource import LOCAL_TRANSPORTS, Device
from enforcer.model.findings import format_names
from enforcer.model.lease import Holder
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.policy.match import has_rule
from enforcer.policy.rules import MultiAttached, Policy, RuleMode
from enforcer.settings import Settings
from enforcer.util.errors import BadConfiguration, EnforcerError, Hint, StoreUnavailable

if TYPE_CHECKING:
    from enforcer.stores.etcd.preflight import EtcdClusterNodes, EtcdPreflight

_LEASE_DEFAULT_REMEDY = 'write multi_attached = "lease" into [defaults] on all nodes'


def check_kernel(*, loaded: bool) -> None:
    """Check that this machine can enforce, and can run the self-test.

    ``loaded`` means that a daemon has loaded the gate.
    """
    from enforcer.kernel import trial
    from enforcer.kernel.selftest import full

    daemon_start.check_switched_on()
    trial.require_able_machine(loaded=loaded)
    full.find_mke2fs()


def machine_warnings(root: Path) -> list[str]:
    """Return the warnings of ``enforcer doctor`` about the machine itself."""
    found = (node_checks.check_machine_identity(root), *node_checks.check_ptrace_scope(root))
    return [f"{each.name}: {each.sentence}; {each.remedy}" for each in found if each.remedy]


def read_store(config: Settings) -> EtcdPreflight:
    """Read the state of etcd."""
    from enforcer.node import identity
    from enforcer.stores.etcd.preflight import run_preflight

    try:
        return asyncio.run(
            run_preflight(config.store, identity.node_name(config.node.name), Path(config.paths.state_dir))
        )
    except StoreUnavailable as error:
        if not error.hint or error.hint is Hint.DOCTOR:  # that would try the old settings
            error.hint = "check the URLs, and that most members of etcd run: etcdctl endpoint health --cluster"
        if any(url.rstrip("/").endswith(":2380") for url in config.store.endpoints):
            # Peers may have an authority of their own, and then TLS fails before etcd can tell.
            error.hint = f"2380 is usually etcd's peer port, so try the client port, 2379; otherwise: {error.hint}"
        raise


def endpoint_notes(config: Settings, found: EtcdPreflight) -> Iterator[str]:
    """Yield notes about the connection to etcd.

    An unreachable member must not keep a node from being set up.
    """
    from enforcer.stores.http.certificates import expiry_findings

    yield from (f"{each.message}; {each.remedy}" for each in expiry_findings(config.store))
    for endpoint, why in found.silent.items():
        yield f"{endpoint} cannot be used now, so check that URL: {why}"
    if not config.store.ca:
        yield "without https, whoever reaches etcd can give leases away"


def check_name_is_free(config: Settings, members: EtcdClusterNodes, root: Path) -> None:
    """Check that no other machine has a session under this node's name."""
    from enforcer.node import identity
    from enforcer.node.machine import Machine

    name = config.node.name
    me = Machine(Holder(name, identity.boot_id(), ""), Path(config.paths.state_dir), root).holder
    other = members.live.get(name, me.boot_id)
    if other != me.boot_id and not me.follows(other):
        message = f"another machine is called {name} in the cluster {config.store.cluster} (boot id {other})"
        hint = "give this one another host name, or set name in [node]; if it has just rebooted, wait a minute"
        raise BadConfiguration(message, hint=hint)


def no_such_cluster_error(config: Settings, found: EtcdPreflight) -> EnforcerError:
    """Make the refusal for a name that may be mistyped."""
    there = f", but it has {format_names(sorted(found.others), 8)}" if found.others else ""
    hint = "correct --cluster; only on the first node of a new cluster, add --new"
    return BadConfiguration(f"etcd has no cluster {config.store.cluster}{there}", hint=hint)


def check_luns_are_free(config: Settings, found: EtcdPreflight, devices: Sequence[Device]) -> None:
    """Check that no running node of another cluster sees a LUN of this one.

    They would not see each other's leases.
    """
    luns = {resource.lun for device in devices for resource in device.resources}
    luns -= {resource.lun for device in devices if device.system for resource in device.resources}
    for cluster, members in found.others.items():
        for node in sorted(members.live):
            if both := sorted(luns & members.luns.get(node, frozenset())):
                message = (
                    f"{node} of the cluster {cluster} sees {format_names(both)} too, and two clusters share no leases"
                )
                hint = f"give --cluster {cluster}; if you do want two, first set cluster in [store] of {config.file}"
                raise BadConfiguration(message, hint=hint)


def kept_policy_notes(policy: Policy) -> Iterator[str]:
    """Yield a note if the policy that is kept does more than to record, once the daemon starts."""
    if policy.all_audit:
        return
    if not policy.rules and policy.defaults.multi_attached is not MultiAttached.LEASE:
        yield f"the policy has no rule, so its [defaults] decide on shared LUNs; to lease them, {_LEASE_DEFAULT_REMEDY}"
    elif enforcing := [rule.id for rule in policy.rules if rule.mode is RuleMode.ENFORCE]:
        yield f"these rules enforce from the start: {format_names(enforcing, 8)}"


def check_luns_have_rules(
    policy: Policy, members: EtcdClusterNodes | None, node: str, devices: Sequence[Device]
) -> Iterator[str]:
    """Check that the default refuses no LUN after the join.

    It yields a note for those that it may refuse later.
    """
    if policy.defaults.multi_attached is not MultiAttached.REFUSE:
        return
    luns: dict[str, bool] = {}  # and whether a rule names something on it
    for device in devices:
        is_named = bool(device.system) or has_rule(policy, device)
        for lun in (resource.lun for resource in device.resources):
            luns[lun] = luns.get(lun, False) or is_named
    bare = sorted(lun for lun, is_named in luns.items() if not is_named)
    remedy = f"{_LEASE_DEFAULT_REMEDY}, or give each a rule; to print those: enforcer policy generate --new"
    known = members.luns if members else {}
    if node not in known and (shared := [lun for lun in bare if any(lun in seen for seen in known.values())]):
        raise BadConfiguration(
            f"other nodes see {format_names(shared)}, which the policy would refuse: no rule fits", hint=remedy
        )
    if bare:
        yield f"no rule fits {format_names(bare, 8)}, which are refused once another node sees them; if so, {remedy}"


def other_cluster_notes(config: Settings, found: EtcdPreflight) -> Iterator[str]:
    """Yield a note if a new cluster's name may be mistyped, and that could not be checked."""
    if found.members is None and not found.knows_others:
        name = config.store.cluster
        yield f"the other clusters of this etcd could not be read; if {name} is mistyped, no node shares its leases"


def next_boot_notes(policy: Policy, devices: Sequence[Device], root: Path) -> Iterator[str]:
    """Yield a note for each use of a guarded disk at boot that does not wait for the store."""
    leases = policy.defaults.multi_attached is MultiAttached.LEASE

    def may_need_lease(device: Device, _: object) -> bool:
        is_remote = bool(device.all_transports - LOCAL_TRANSPORTS)  # a node that joins later is likely to see it
        return decide_guard(policy, device, PolicyFacts(unproven=leases and is_remote)).guarded

    for use in early_uses(root, SiteSettings(), devices, may_need_lease, starts_daemon=True):
        danger = f"{use.place} does not wait for etcd, so the gate may refuse {use.target} at boot"
        yield f"{danger}; if the disk is shared: {use.remedy}"
