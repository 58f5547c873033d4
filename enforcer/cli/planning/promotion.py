# SPDX-License-Identifier: GPL-2.0-or-later
"""Plan ``policy promote --all``: the rules to enforce, those to skip, and the new policy files."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from shlex import quote

from enforcer.audit.history.readiness import ReadinessCollector, WouldRefuseCase
from enforcer.boot.fstab.check import EarlyUse, needs_lease
from enforcer.boot.fstab.tables import BootLine
from enforcer.cli.planning import boot_check, failover_time
from enforcer.cli.planning.objections import ObjectionCause, objections
from enforcer.cli.planning.sharing import LunSharing, has_rule, may_be_shared
from enforcer.cli.planning.this_node import policy_dir
from enforcer.model.disks.resource import Device, DevNum, ResourceId, ResourceSet
from enforcer.model.findings import format_names
from enforcer.policy import parse
from enforcer.policy.editing.generated import JOINED_RULE_ID, GeneratedRule, PolicyFile
from enforcer.policy.editing.promote import all_promoted_content
from enforcer.policy.engine import DeviceGuard
from enforcer.policy.rules import Implicit, MultiAttached, Policy, Rule, RuleMode
from enforcer.util.plural import counted

_DEFAULTS = "[defaults]"  # in the place of a rule's id
_RETRY_COMMAND = "enforcer policy promote --all"
_SINCE_REMEDY = "once that is over, leave it out: enforcer policy promote --all --since TIME"


class SkipReason(StrEnum):
    """The reason why a rule, or the generated [defaults], stays in mode audit."""

    WOULD_REFUSE = "would-refuse"
    WRITTEN_BY_ALL = "written-by-all"
    CONFLICT = "conflict"
    UNREAD = "unread"
    LOCAL = "local"
    NO_DISK = "no-disk"
    BELOW_DRBD = "below-drbd"
    PACKAGED = "packaged"
    NO_RULE = "no-rule"
    LOCAL_STORE = "local-store"
    FSTAB = "fstab"
    PACEMAKER = "pacemaker"


@dataclass(frozen=True, slots=True)
class SkippedRule:
    """One reason against one rule."""

    rule: str
    reason: SkipReason
    message: str
    remedy: str


@dataclass(slots=True)
class PromotionPlan:
    """The plan of a promotion.

    ``contents`` has the files that change. Written in this order, they make a safe policy after each of them.
    """

    promoted: list[str] = field(default_factory=list)
    skipped: list[SkippedRule] = field(default_factory=list)
    off: list[str] = field(default_factory=list)
    removed: list[str] = field(default_factory=list)  # generated rules for disks that look local
    added: list[str] = field(default_factory=list)  # shared LUNs that had no rule
    joined: str = ""  # the rule that replaces the generated ones
    defaults_ended: bool = False
    warnings: list[str] = field(default_factory=list)
    contents: dict[str, bytes] = field(default_factory=dict)


class PromotionPlanner:
    """Decides which rules of a policy can be promoted.

    ``contents`` has the policy's files and ``trials`` the audit log. ``complete`` means that the log lacks no record.
    """

    def __init__(
        self,
        policy: Policy,
        contents: Mapping[str, bytes],
        sharing: LunSharing,
        trials: ReadinessCollector,
        *,
        complete: bool,
    ) -> None:
        self._policy = policy
        self._contents = contents
        self._sharing = sharing
        self._complete = complete
        self._refuses_shared = sharing.node.alone and not sharing.node.pacemaker
        self._at_boot: dict[DevNum, list[EarlyUse]] = {}
        for use in boot_check.list_early_uses(sharing.node, self._may_need_lease):
            self._at_boot.setdefault(use.device.dev, []).append(use)
        self._conflicts = trials.conflicts
        self._cases = {name: trials.result(name, alone=False, complete=True).cases for name in trials.unready()}
        self._devices = sharing.devices_by_rule(policy)
        self._objections = objections(policy, sharing.node)
        self._files = {name: PolicyFile(name, content) for name, content in contents.items()}
        self._generated = {name: rule for file in self._files.values() for name, rule in file.rules.items()}
        self._has_defaults = any(file.has_defaults for file in self._files.values())
        self._generated_file = next((name for name, file in self._files.items() if file.is_generated), "")

    def plan(self) -> PromotionPlan:
        """Return the whole plan, without changing any file."""
        recording = [rule for rule in self._policy.rules if rule.mode is RuleMode.AUDIT]
        local = [rule for rule in recording if self._is_only_local(rule)]
        others = [rule for rule in recording if rule not in local]
        skipped = [*filter(None, map(self.skip_reason, others))]
        if not self._sharing.seen:  # a disk of a hypervisor may prove to be shared when the second node joins
            skipped += [self._skip_as_local(rule, self._luns(rule)) for rule in local]
        waiting = {each.rule for each in skipped}
        ready = [rule for rule in others if rule.id not in waiting]
        plan = PromotionPlan(skipped=skipped) if skipped else self._plan_trial_end(ready, local)
        if plan.skipped:
            plan = PromotionPlan(skipped=plan.skipped, contents=_with_promoted(self._contents, ready))
        plan.warnings += boot_check.warnings(_load(plan.contents), self._sharing.node) if self._at_boot else []
        plan.contents = {name: new for name, new in plan.contents.items() if new != self._contents[name]}
        plan.promoted = [rule.id for rule in ready]
        plan.off = [rule.id for rule in self._policy.rules if rule.mode is RuleMode.OFF]
        plan.warnings[:0] = [*self._objections.warnings, *failover_time.warnings(self._policy, self._sharing.node)]
        return plan

    def skip_reason(self, rule: Rule) -> SkippedRule | None:
        """Find the gravest reason against enforcing a rule."""
        return next(self._skip_reasons(rule), None)

    def _may_need_lease(self, device: Device, line: BootLine) -> bool:
        enforced = replace(self._sharing.guarding(self._policy, device), guarded=not device.system, audit=False)
        return needs_lease(self._policy, enforced, line)

    def _luns(self, rule: Rule) -> set[str]:
        """Return the LUNs that a generated rule names, or that another rule matches here."""
        if generated := self._generated.get(rule.id):
            return {*map(self._sharing.cluster_name, generated.luns)} | self._sharing.luns_of_groups(generated.groups)
        return {lun for device in self._devices.get(rule.id, ()) for lun in self._sharing.luns(device)}

    def _is_only_local(self, rule: Rule) -> bool:
        return rule.id in self._generated and set() < self._luns(rule) <= self._sharing.local

    def _skip_reasons(self, rule: Rule) -> Iterator[SkippedRule]:
        """Yield the reasons against enforcing a rule, the gravest first."""
        luns = self._luns(rule)
        devices = self._devices.get(rule.id, ())
        resources = ResourceSet([*(each for device in devices for each in device.resources)])
        force_command = f"enforcer policy promote {rule.id}"
        for each in self._objections.found:
            if rule.id in each.rules:
                yield SkippedRule(rule.id, _reason(each.cause), each.sentence, each.remedy)
        yield from self._check_audit_log(rule.id, resources)
        if local := self._sharing.local & luns.union(*map(self._sharing.luns, devices)):
            yield self._skip_as_local(rule, local)
        if below := luns & self._sharing.below_drbd:
            message = f"{format_names(sorted(below))} lies below DRBD, so drbdadm up would need a lease"
            yield SkippedRule(
                rule.id, SkipReason.BELOW_DRBD, message, f"remove the rule, or enforce it anyway: {force_command}"
            )
        if (generated := self._generated.get(rule.id)) and not set() < luns <= self._sharing.shared:
            message = f"{format_names(sorted(luns - self._sharing.shared) or generated.groups)} is not found here"
            remedy = f"attach it, or remove the rule from {rule.file}, or enforce it anyway: {force_command}"
            yield SkippedRule(
                rule.id, SkipReason.NO_DISK, f"{message}, so nobody can tell whether it is shared", remedy
            )
        fitted = [x for x in self._sharing.devices if x in devices or (generated and luns & self._sharing.luns(x))]
        on_trial = [x for x in fitted if (now := self._sharing.guarding(self._policy, x)).guarded and now.audit]
        yield from self._check_devices(rule.id, self._policy, on_trial)
        if Path(rule.file).is_relative_to(parse.DIRECTORIES[0]):
            remedy = f"copy it first: cp {quote(rule.file)} {quote(policy_dir())}"
            yield SkippedRule(rule.id, SkipReason.PACKAGED, f"an upgrade would replace {rule.file}", remedy)

    def _check_devices(self, name: str, policy: Policy, devices: list[Device]) -> Iterator[SkippedRule]:
        """Yield what the store or the next boot would refuse, if the policy enforced on these devices."""
        if self._refuses_shared and (shared := [x.name for x in devices if self._may_be_shared(policy, x)]):
            message = f"the store sqlite would refuse {format_names(shared)}, which other nodes may see"
            remedy = "if none does, write multi_attached = false into its rule; otherwise share a store: "
            yield SkippedRule(
                name, SkipReason.LOCAL_STORE, message, f"{remedy}enforcer setup --etcd URL --cluster NAME"
            )
        if uses := [use for device in devices for use in self._at_boot.get(device.dev, ()) if use.is_needed]:
            message = f"the next boot would be refused {format_names([use.target for use in uses])}"
            message += ", and may end in emergency mode" if any(use.fails_with for use in uses) else ""
            remedies = [use.manual_remedy for use in uses if use.manual_remedy]
            if places := [use.place for use in uses if not use.manual_remedy]:
                remedies.append(f"add the option x-enforcer to {format_names(places)}")
            yield SkippedRule(name, SkipReason.FSTAB, message, f"{'; '.join(remedies)}, then: {_RETRY_COMMAND}")

    def _may_be_shared(self, policy: Policy, device: Device) -> bool:
        return may_be_shared(policy.rule(self._sharing.guarding(policy, device).rule), device)

    def _skip_as_local(self, rule: Rule, luns: Collection[str]) -> SkippedRule:
        message = f"{format_names(sorted(luns))} looks local, and no other node reports it"
        first = "let the rule fit only shared disks" if self._sharing.seen else "set up the other nodes first"
        if self._sharing.node.alone and self._sharing.node.pacemaker:
            first = f"if no other node sees it, remove the rule from {rule.file}"
        remedy = f"{first}, or enforce it anyway: enforcer policy promote {rule.id}"
        return SkippedRule(rule.id, SkipReason.LOCAL, message, remedy)

    def _check_audit_log(self, name: str, resources: ResourceSet) -> Iterator[SkippedRule]:
        """Yield the reasons in the audit log against enforcing a rule.

        Once one rule enforces on a device, all do. So the records of other rules on its disks count too.
        """
        for resource, time in sorted(self._conflicts.items()):
            if resources.overlaps(ResourceId.parse(resource)):
                yield SkippedRule(
                    name, SkipReason.CONFLICT, f"{resource} was in use on two nodes at once at {time}", _SINCE_REMEDY
                )
        for other, cases in self._cases.items():
            if met := [case for case in cases if other == name or resources.overlaps(ResourceId.parse(case.subject))]:
                yield _skip_as_would_refuse(name, other, met)
        if not self._complete:
            remedy = "get all logs, or begin after the gap: enforcer policy promote --all --since TIME"
            yield SkippedRule(
                name, SkipReason.UNREAD, "records of the audit log are missing, so nobody can tell", remedy
            )

    def _plan_trial_end(self, ready: list[Rule], local: list[Rule]) -> PromotionPlan:
        """Plan the end of the trial, which no rule blocks. The plan's ``skipped`` lists other blockers."""
        plan = PromotionPlan(removed=[rule.id for rule in local], defaults_ended=self._has_defaults)
        joinable: list[Rule] = []
        if self._has_defaults or JOINED_RULE_ID in self._generated or any(rule.id in self._generated for rule in ready):
            joinable = self._joinable_rules()
        # No later rule is hidden by one more LUN.
        if self._has_defaults and self._generated_file and self._is_last(joinable):
            unnamed = self._sharing.luns_without_rule(self._policy) & self._sharing.shared
            plan.added = sorted(unnamed - self._sharing.below_drbd)
        for rule in local:
            self._files[rule.file].retire(self._generated[rule.id], "no rule, because no other node reports the disk")
        luns = {*plan.added, *(lun for rule in joinable if rule not in local for lun in self._luns(rule))}
        first = self._join(joinable, local, luns, plan) if luns else ""
        for file in self._files.values():
            file.replace_defaults()
        contents = {name: self._files[name].content() for name in sorted(self._files, key=lambda name: name != first)}
        plan.contents = _with_promoted(contents, [rule for rule in ready if rule not in joinable])
        final = _load(plan.contents)
        plan.skipped += self._check_final_policy(final, plan.added)
        plan.warnings += self._final_warnings(final, luns)
        return plan

    def _joinable_rules(self) -> list[Rule]:
        """Find the generated rules that can be joined into one.

        No other rule stands between them, so the order is kept.
        """

        def can_join(rule: Rule) -> bool:
            return rule.id in self._generated and bool(self._luns(rule))

        runs = [list(rules) for can, rules in itertools.groupby(self._policy.rules, can_join) if can]
        return max(runs, key=lambda rules: any(rule.id == JOINED_RULE_ID for rule in rules), default=[])

    def _is_last(self, joinable: list[Rule]) -> bool:
        """Return True if only generated rules, and rules for no disk, follow the joined rule."""
        rules = self._policy.rules
        files = self._policy.files
        later = (
            rules[rules.index(joinable[0]) :]
            if joinable
            else [x for x in rules if x.file in files[files.index(self._generated_file) + 1 :]]
        )
        return all(rule.id in self._generated or rule.match.source or rule.on_umount for rule in later)

    def _join(self, joinable: list[Rule], local: list[Rule], luns: set[str], plan: PromotionPlan) -> str:
        """Replace the rules by one, and return the name of its file."""
        names = (f"{JOINED_RULE_ID}-{number}" if number > 1 else JOINED_RULE_ID for number in itertools.count(1))
        plan.joined = next(name for name in names if self._policy.rule(name) in (None, *joinable))
        for rule in joinable:
            if rule not in local and rule.id != plan.joined:
                self._files[rule.file].retire(self._generated[rule.id], f"see the rule {plan.joined}")
        earlier = self._policy.rule(plan.joined)
        file = earlier.file if earlier else joinable[0].file if joinable else self._generated_file
        place = earlier or next((rule for rule in reversed(joinable) if rule.file == file), None)
        behind: GeneratedRule | None = self._generated[place.id] if place else None
        self._files[file].put_joined(plan.joined, luns, behind)
        return file

    def _check_final_policy(self, final: Policy, added: list[str]) -> Iterator[SkippedRule]:
        """Yield each way in which the final policy would be worse for this node than the rules have shown."""
        by_default: list[Device] = []
        refused: list[Device] = []
        exposed: list[Device] = []
        begun: list[Device] = []
        named = set[str]()
        for device in self._sharing.devices:
            before = self._sharing.guarding(self._policy, device)
            after = self._sharing.guarding(final, device)
            named |= self._sharing.luns(device) if after.rule else set()
            begins = _begins_to_enforce(before, after)
            if begins and _is_leased_by_default(final, after) and not self._is_below_drbd(device):
                by_default.append(device)
            elif begins or (before.rule and after.guarded and not after.audit):
                refused += [device] if after.default and not has_rule(final, device) else []
            if begins and after.rule:
                begun.append(device)
                exposed += [device] if set() < self._sharing.luns(device) <= self._sharing.local else []
        new = ResourceSet([*map(ResourceId, added), *(each for device in by_default for each in device.resources)])
        for each in objections(final, self._sharing.node).found if new.all else ():
            if each.guarded and any(new.overlaps(ResourceId.parse(resource)) for resource in each.resources):
                yield SkippedRule(_DEFAULTS, _reason(each.cause), each.sentence, each.remedy)
        if refused:
            message = f"{format_names([each.name for each in refused])} would be refused, because no rule fits"
            remedy = 'write a rule for it, in mode "off" if it needs no lease'
            if self._sharing.luns_without_rule(final) & self._sharing.luns(refused[0]):
                remedy = f"add the missing rules: {self._add_rules_command()}"
            yield SkippedRule(_DEFAULTS, SkipReason.NO_RULE, message, remedy)
        if exposed:
            message = (
                f"{format_names([each.name for each in exposed])} looks local, "
                "and would come under a rule that enforces"
            )
            yield SkippedRule(_DEFAULTS, SkipReason.LOCAL, message, 'give it a rule with mode = "off" before that one')
        yield from self._check_devices(_DEFAULTS, final, [*begun, *by_default])
        if self._has_defaults:
            yield from self._check_audit_log(_DEFAULTS, new)
            cases = self._cases.get("multi_attached", ())
            if met := [case for case in cases if ResourceId.parse(case.subject).lun not in {*named, *added}]:
                yield _skip_as_would_refuse(_DEFAULTS, "multi_attached", met)

    def _is_below_drbd(self, device: Device) -> bool:
        return not self._sharing.below_drbd.isdisjoint(self._sharing.luns(device))

    def _final_warnings(self, final: Policy, joined: set[str]) -> Iterator[str]:
        alone = sorted(joined - self._sharing.seen)
        if alone and self._sharing.node.alone and self._sharing.node.pacemaker:
            yield f"the store sqlite refuses {format_names(alone)} unless a resource of Pacemaker uses it"
        elif alone:
            yield (
                f"no other node reports {format_names(alone)}; "
                "a node that does not see the same disks gets another policy"
            )
        unnamed = sorted(self._sharing.luns_without_rule(final) & self._sharing.shared - self._sharing.below_drbd)
        if unnamed and (self._sharing.node.alone or final.defaults.multi_attached is not MultiAttached.LEASE):
            yield f"no rule fits {format_names(unnamed)}; to add the missing rules: {self._add_rules_command()}"
        if final.defaults.multi_attached is MultiAttached.AUDIT or final.defaults.unknown is Implicit.PERMIT:
            yield "a table [defaults] that was not generated still lets disks without a rule pass: enforcer policy show"

    def _add_rules_command(self) -> str:
        return f"enforcer policy generate --new >> {quote(self._generated_file or f'{policy_dir()}/80-new.toml')}"


def _begins_to_enforce(before: DeviceGuard, after: DeviceGuard) -> bool:
    return after.guarded and not after.audit and (before.audit or not before.guarded)


def _is_leased_by_default(policy: Policy, guarding: DeviceGuard) -> bool:
    return guarding.default == "multi_attached" and policy.defaults.multi_attached is MultiAttached.LEASE


def _reason(cause: ObjectionCause) -> SkipReason:
    return {ObjectionCause.CONFLICT: SkipReason.CONFLICT, ObjectionCause.PACEMAKER: SkipReason.PACEMAKER}.get(
        cause, SkipReason.WRITTEN_BY_ALL
    )


def _skip_as_would_refuse(name: str, logged_as: str, cases: list[WouldRefuseCase]) -> SkippedRule:
    last = max(cases, key=lambda case: case.last)
    message = f"it would have refused {counted(sum(case.count for case in cases), 'request')}"
    message += f", last a {last.kind} of {last.subject} by {last.program} on {last.node} at {last.last}"
    return SkippedRule(
        name, SkipReason.WOULD_REFUSE, message, f"enforcer audit ready {quote(logged_as)} shows them; {_SINCE_REMEDY}"
    )


def _with_promoted(contents: Mapping[str, bytes], rules: Iterable[Rule]) -> dict[str, bytes]:
    wanted = list(rules)
    return {
        name: all_promoted_content(old, [rule for rule in wanted if rule.file == name])
        for name, old in contents.items()
    }


def _load(contents: Mapping[str, bytes]) -> Policy:
    """Read files that are not in place yet, as the daemon will. Raises PolicyErrors."""
    return parse.from_contents({name: contents[name] for name in sorted(contents, key=lambda name: Path(name).name)})
