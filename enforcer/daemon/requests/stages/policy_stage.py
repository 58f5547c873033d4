# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that asks the policy which of the request's devices are guarded.

A guarded device needs its lease for every use, also for those that no rule lists. Rules only choose the errno, the
message and the mode.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from shlex import quote

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import widened
from enforcer.daemon.requests.request import GO_ON, Request, ResolvedDevices, Stage
from enforcer.kernel import abi
from enforcer.model.disks.disk_claims import ClaimKind
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.intent import Intent, Judged, Source, Verdict
from enforcer.policy.checks.loops import decide_loop
from enforcer.policy.engine import (
    MULTIPATH_TARGET,
    Decision,
    DeviceGuard,
    PolicyFacts,
    PolicyVerdict,
    apply_guard,
    decide,
    decide_guard,
    guard_for_disk_of_map,
    strictest_guard,
)
from enforcer.policy.rules import MultiAttached, Policy, RuleMode
from enforcer.policy.words import spelling

_EXCLUSIVE_READ = abi.AskFlag.EXCLUSIVE | abi.AskFlag.READ_ONLY


def _is_path_probe(request: Request) -> bool:
    """Return True for the exclusive read by which ``find_multipaths smart`` probes a path.

    It leaves a busy path out of multipath for good. Only this node's uses count for that, and the kernel still refuses
    the open for those. Any other program may probe like this before it destroys the disk, and must learn of the other
    nodes too.
    """
    entry = request.entry
    probes = entry.op is abi.Op.FILE_OPEN and _EXCLUSIVE_READ in entry.flags
    return probes and request.caller.exe.endswith("/multipath")


def _claim_remedy(devices: Devices, device: Device, default: MultiAttached) -> str:
    """Describe how to end another node's claim.

    A fencing ends a claim that lasts for one boot, and helps unless a third node blocks too.
    """
    facts, claims = devices.other_nodes.facts(device, ""), devices.other_nodes.claims
    if not (facts.claimed_by and claims):
        return ""
    node = min(facts.claimed_by)
    lasts = any(claims.others.get(each.lun, {}).get(node) is ClaimKind.LASTING for each in device.resources)
    is_refused_anyway = default is not MultiAttached.LEASE and facts.seen_by != {node}
    fencing = "" if lasts or is_refused_anyway else claims.fence_remedies.get(node, "")
    retire = f"if it has left this disk for good: enforcer node retire {quote(node)}"
    return f"start {node} and its enforcerd{fencing and f'; or {fencing}'}; or, {retire}"


def _can_be_leased(device: Device, facts: PolicyFacts) -> bool:
    return bool(device.resources) and not (device.problem or device.unidentified or facts.unresolved)


class PolicyStage:
    """Applies the policy in force to a request."""

    def __init__(self, policy: CurrentPolicy, devices: Devices, tools: Stage | None) -> None:
        """Set up the stage.

        ``tools`` judges reservation tools on a guarded device, unless a rule refuses them.
        """
        self._policy, self._devices, self._tools = policy, devices, tools

    async def pass_carrier(self, request: Request) -> Verdict | None:
        """Permit a multipath map to take its paths, which it does on every node, without a lease."""
        if not request.resolved.carrier or request.resolved.problem:
            return GO_ON
        request.decision = decide(self._policy.now, replace(request.intent, fstype=MULTIPATH_TARGET))
        return replace(request.permit(request.decision.source, request.decision.reason), carrier=True)

    async def decide(self, request: Request) -> Verdict | None:
        """Permit what is not guarded, refuse what a rule denies; all else needs a lease."""
        if request.entry.op is abi.Op.LOOP:
            return self._decide_loop_device(request)
        found = request.resolved
        decision = request.decision = self._strictest_decision(request)
        request.judged = self._judgement_record(found, decision)
        by_default = decision.action is PolicyVerdict.REFUSE and not decision.rule
        guarded = decision.action is PolicyVerdict.LEASE or by_default
        if guarded and _is_path_probe(request):
            probe = request.permit(Source.POLICY, "multipath only asks whether this node uses the path")
            return replace(probe, commands_only=True, final=False)
        if self._tools and guarded and (verdict := await self._tools(request)):
            return verdict
        if decision.action is PolicyVerdict.REFUSE:
            device = request.resolved.device if decision.multi_attached else None
            objection, remedy = (device and self._devices.other_nodes.names.objection(device)) or ("", "")
            default = self._policy.now.defaults.multi_attached
            remedy = remedy or (_claim_remedy(self._devices, device, default) if device and by_default else "")
            return request.refuse(decision.source, "; ".join(filter(None, (decision.reason, objection))), remedy)
        if decision.action is PolicyVerdict.LEASE:
            return GO_ON
        # Without a device that we can see, the superblock's own request decides: there the kernel knows the device.
        unseen = request.entry.op is abi.Op.SB_MOUNT and request.resolved.dev is None and not decision.rule
        return replace(request.permit(decision.source, decision.reason), final=not unseen)

    def _decide_loop_device(self, request: Request) -> Verdict:
        """Judge the setup of a loop device.

        The open of the device below was judged like any other, so only a rule can still refuse it.
        """
        decision = request.decision = decide_loop(self._policy.now, request.intent)
        request.judged = self._judgement_record(request.resolved, decision)
        answer = request.refuse if decision.action is PolicyVerdict.REFUSE else request.permit
        return answer(decision.source, decision.reason)

    def _judgement_record(self, found: ResolvedDevices, decision: Decision) -> Judged:
        devices = (found.device, *found.others) if found.device else ()
        seen = tuple((device, self._devices.other_nodes.seen_by(device)) for device in devices)
        return Judged(
            spelling(decision.action), str(decision.mode), seen, found.problem, self._devices.other_nodes.alone
        )

    def _strictest_decision(self, request: Request) -> Decision:
        """Return the strictest decision over all devices of the set.

        What has to be leased becomes the request's device.
        """
        policy, intent, found = self._policy.now, request.intent, request.resolved
        facts = (
            self._devices.other_nodes.facts(found.device, found.problem)
            if found.device
            else PolicyFacts(unresolved=found.problem)
        )
        of_map = self._guarding_of_map(request)
        decision = self._decide(policy, intent, facts, found, of_map)
        if not found.others or found.device is None:
            return decision
        resources = set(found.device.resources if decision.action is not PolicyVerdict.PERMIT else ())
        beside = decision.beside_writer
        for device in found.others:
            facts = self._devices.other_nodes.facts(device, device.problem)
            other = self._decide(policy, replace(intent, dev=device.dev, device=device), facts, found, of_map)
            if other.action is not PolicyVerdict.PERMIT:
                resources |= set(device.resources)
            beside &= other.beside_writer
            decision = max(decision, other, key=lambda d: d.strictness)
        everything = (found.device, *found.others)
        whole: Device = replace(
            widened(found.device, found.others),
            name=", ".join(device.name for device in everything),
            resources=tuple(sorted(resources)),
            former=tuple(each for device in everything for each in device.former),
            twins=tuple(each for device in everything for each in device.twins),
        )
        request.resolved = replace(found, device=whole)
        return replace(decision, beside_writer=beside)

    def _guarding_of_map(self, request: Request) -> DeviceGuard | None:
        """Return how a table's map is guarded, if something can write through it without asking again.

        A rule such as ``vg:data`` names the map and not its disks, and pvmove takes a volume in use to another disk.
        """
        named, load = request.resolved.named_table, request.volume
        if named is None or named.dev is None:
            return None
        known = self._devices.known.get(named.dev)
        if known is not None and known.device.system:
            return None
        # A map without a disk has no guard of its own, and a guarded one has come to lie on it without a lease.
        diskless = known is not None and not known.device.resources
        above = (
            self._guarding_in_use(each.dev for each in self._devices.catalogue.above(named.dev)) if diskless else None
        )
        if load is None:
            return strictest_guard([above, self._guarding_in_use([named.dev])])
        if above is None and load.passive and (known is None or not known.device.below):
            return None  # its first table: whoever opens it is judged
        coming = load.expected_with_aliases(named)
        return strictest_guard(
            [above, decide_guard(self._policy.now, coming, self._devices.other_nodes.facts(coming, coming.problem))]
        )

    def _guarding_in_use(self, maps: Iterable[DevNum]) -> DeviceGuard | None:
        """Find the strictest guard of those in use. One that only says that a map is unknown means no other disk."""
        known, uses = self._devices.known, self._devices.uses
        used = (known[dev].guarding for dev in maps if dev in known and uses.in_use(dev))
        return strictest_guard(each for each in used if each.default != "unknown")

    def _decide(
        self, policy: Policy, intent: Intent, facts: PolicyFacts, found: ResolvedDevices, of_map: DeviceGuard | None
    ) -> Decision:
        decision = decide(policy, intent, facts)
        by_default = decision.action is PolicyVerdict.REFUSE and not decision.rule
        if by_default and intent.device and intent.device.dev in found.retired and _can_be_leased(intent.device, facts):
            decision = replace(decision, action=PolicyVerdict.LEASE)  # btrfs cannot be kept from opening it
        known = self._devices.known.get(intent.device.dev) if intent.device else None
        if known is None:
            return decision
        # A device without a disk has no lease to take, such as the error map on which LVM puts a lost leg.
        guarding = guard_for_disk_of_map(
            of_map if known.device.resources and not known.device.system else None, known.guarding
        )
        if guarding is not known.guarding and decision.mode is RuleMode.AUDIT:
            # An audited refusal would be enforced now, and the map only needs a lease.
            decision = replace(decision, action=PolicyVerdict.PERMIT, forbidden=False, nameless=False, message="")
        return apply_guard(decision, guarding, facts.unresolved or known.device.problem)
