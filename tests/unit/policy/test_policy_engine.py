# SPDX-License-Identifier: GPL-2.0-or-later
"""Decisions: the first rule that matches, the strictest where it is not known which does."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest
from policy_samples import CALLER, LUN_A, LUN_B, device, intent, policy, rule

from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Source
from enforcer.policy.checks.loops import decide_loop, loop_refusal_mode
from enforcer.policy.engine import FstypeHandling, PolicyFacts, PolicyVerdict, decide, decide_guard, kernel_fstypes
from enforcer.policy.match import NETWORK_LIKE
from enforcer.policy.rules import (
    RULE_USES,
    FailMode,
    Implicit,
    Mask,
    Match,
    MultiAttached,
    RuleMode,
    RuleSubject,
    RuleVerdict,
    UidMask,
)


class TestUnknownFacts:
    """Leaving a fact out never gets anybody past a rule."""

    def test_a_mount_without_target_may_be_the_one(self) -> None:
        some = policy(rule(match=Match(target=("/db",))))
        assert decide(some, intent(dev=device(LUN_A), target="")).action is PolicyVerdict.LEASE
        assert decide(some, intent(dev=device(LUN_A), target="/srv")).action is PolicyVerdict.PERMIT

    def test_an_exception_must_be_known_to_hold(self) -> None:
        some = policy(rule("off", mode=RuleMode.OFF, match=Match(target=("/srv",))), rule("on"))
        assert decide(some, intent(dev=device(LUN_A))).rule == "off"
        assert decide(some, intent(dev=device(LUN_A), target="")).rule == "on"
        assert decide(some, intent(UseKind.WRITE_OPEN, device(LUN_A))).rule == "on"

    def test_an_unreadable_exe(self) -> None:
        unknown = replace(CALLER, exe="")
        for negate in (False, True):
            mask = RuleSubject(exe=Mask("/usr/bin/mount", negate))
            enforce, off = policy(rule(match=Match(subject=mask))), policy(
                rule("off", mode=RuleMode.OFF, match=Match(subject=mask)), rule("on")
            )  # grouped by meaning  # fmt: skip
            assert decide(enforce, intent(dev=device(LUN_A), caller=unknown)).rule == "r"
            assert decide(off, intent(dev=device(LUN_A), caller=unknown)).rule == "on"

    def test_no_unit_is_a_fact_if_the_cgroup_is_known(self) -> None:
        some = policy(rule(match=Match(subject=RuleSubject(unit=Mask("b.service")))))
        none = replace(CALLER, unit="")
        assert decide(some, intent(dev=device(LUN_A), caller=none)).action is PolicyVerdict.PERMIT
        assert decide(some, intent(dev=device(LUN_A), caller=replace(none, cgroup=""))).action is PolicyVerdict.LEASE

    def test_half_of_a_volume_is_not_let_through(self) -> None:
        volume = device(LUN_A, LUN_B, name="dm-1")
        some = policy(
            rule("off", mode=RuleMode.OFF, match=Match(device=("a",))), rule("on", match=Match(device=("b",)))
        )
        assert decide(some, intent(dev=volume)).rule == "on"
        assert decide_guard(some, volume).guarded
        assert decide(some, intent(dev=device(LUN_A))).rule == "off"
        assert not decide_guard(some, device(LUN_A)).guarded

    def test_the_strictest_of_those_that_may_match(self) -> None:
        some = policy(
            rule("audit", mode=RuleMode.AUDIT, match=Match(target=("/a",))),
            rule("lease", match=Match(target=("/b",))),
            rule("deny", verdict=RuleVerdict.REFUSE, errno=errno.EACCES),
        )
        decision = decide(some, intent(dev=device(LUN_A), target=""))
        assert (decision.action, decision.rule, decision.errno) == (PolicyVerdict.REFUSE, "deny", errno.EACCES)
        assert decide(some, intent(dev=device(LUN_A), target="/a")).rule == "audit"


def test_first_match_decides() -> None:
    some = policy(rule("one", mode=RuleMode.AUDIT), rule("two"))
    assert decide(some, intent(dev=device(LUN_A))).rule == "one"
    assert decide(some, intent(dev=device(LUN_A))).mode is RuleMode.AUDIT
    assert decide_guard(some, device(LUN_A)).audit


@pytest.mark.parametrize(
    "narrow", [{"subject": RuleSubject(uid=UidMask(0))}, {"target": ("/a",)}, {"fstype": ("xfs",)}]
)
def test_an_exception_for_some_leaves_the_device_guarded_for_all(narrow: dict[str, object]) -> None:
    off = rule("off", mode=RuleMode.OFF, match=replace(Match(), **narrow))
    guarding = decide_guard(policy(off, rule("on")), device(LUN_A))
    assert (guarding.guarded, guarding.rule) == (True, "on")
    assert not decide_guard(policy(rule("off", mode=RuleMode.OFF), rule("on")), device(LUN_A)).guarded


def test_a_lun_names_what_lies_on_it() -> None:
    some = policy(rule(match=Match(device=("a",))))
    part = Device(DevNum(8, 1), "sdx1", (ResourceId("a", ("p1",)),), ("a/p1", "sdx1"))
    assert decide(some, intent(dev=part)).rule == "r"
    assert decide(some, intent(dev=device(LUN_B))).action is PolicyVerdict.PERMIT


def test_system_devices() -> None:
    root = device(LUN_A, system="holds /usr")
    for some in (policy(rule(verdict=RuleVerdict.REFUSE)), policy(implicit=Implicit.REFUSE)):
        decision = decide(some, intent(dev=root), PolicyFacts(frozenset({"n2"}), "x"))
        assert (decision.action, decision.source) == (PolicyVerdict.PERMIT, Source.SYSTEM)
        assert "holds /usr" in decision.reason
        assert not decide_guard(some, root, PolicyFacts(frozenset({"n2"}))).guarded


def test_problem_devices_are_refused_by_name() -> None:
    broken = device(name="dm-7", aliases=("vg:x",), problem="too many layers")
    decision = decide(policy(rule(match=Match(device=("vg:x",)))), intent(dev=broken))
    assert decision.action is PolicyVerdict.REFUSE
    assert "vg:x" in decision.reason
    assert "too many layers" in decision.reason
    unnamed = decide(policy(), intent(dev=broken))
    assert (unnamed.action, unnamed.default) == (PolicyVerdict.REFUSE, "unknown"), "a rule may mean this very LUN"
    assert decide_guard(policy(), broken).guarded
    assert decide(policy(unknown=Implicit.PERMIT), intent(dev=broken)).action is PolicyVerdict.PERMIT
    multi = PolicyFacts(frozenset({"n2"}))
    assert decide(policy(multi_attached=MultiAttached.LEASE), intent(dev=broken), multi).action is PolicyVerdict.REFUSE
    assert decide_guard(policy(), broken, multi).guarded


@pytest.mark.parametrize(
    ("default", "action", "mode"),
    [
        (MultiAttached.REFUSE, PolicyVerdict.REFUSE, RuleMode.ENFORCE),
        (MultiAttached.LEASE, PolicyVerdict.LEASE, RuleMode.ENFORCE),
        (MultiAttached.AUDIT, PolicyVerdict.REFUSE, RuleMode.AUDIT),
        (MultiAttached.PERMIT, PolicyVerdict.PERMIT, RuleMode.OFF),
    ],
)
def test_multi_attached(default: MultiAttached, action: PolicyVerdict, mode: RuleMode) -> None:
    some = policy(multi_attached=default)
    decision = decide(some, intent(dev=device(LUN_A)), PolicyFacts(frozenset({"n3", "n2"})))
    assert (decision.action, decision.mode, decision.default) == (action, mode, "multi_attached")
    assert "n2, n3 see it" in decision.reason
    assert decision.generation == 3
    assert decide_guard(some, device(LUN_A), PolicyFacts(frozenset({"n2"}))).guarded is (
        action is not PolicyVerdict.PERMIT
    )


@pytest.mark.parametrize(
    ("stated", "seen", "expected"),
    [(None, "", None), (True, "", True), (False, "", False), (False, "n2", True), (None, "n2", True)],
)
def test_a_fact_beats_a_statement(stated: bool | None, seen: str, expected: bool | None) -> None:
    facts = PolicyFacts(frozenset({seen} - {""}))
    assert decide(policy(rule(multi_attached=stated)), intent(dev=device(LUN_A)), facts).multi_attached is expected


def test_implicit_deny() -> None:
    some = policy(implicit=Implicit.REFUSE)
    for dev in (device(LUN_A), device(name="loop0")):
        decision = decide(some, intent(dev=dev))
        assert (decision.action, decision.errno, decision.default) == (PolicyVerdict.REFUSE, errno.EPERM, "implicit")
        assert decide_guard(some, dev).guarded
    assert decide(some, intent(fstype="proc")).action is PolicyVerdict.PERMIT  # as in the kernel's table


def test_without_a_lun_there_is_nothing_to_lease() -> None:
    loop = device(name="loop0")
    assert decide(policy(rule()), intent(dev=loop)).default == "implicit"
    assert decide(policy(rule(match=Match(device=("loop0",)))), intent(dev=loop)).default == "implicit"
    named = policy(rule(match=Match(device=("loop0",)), verdict=RuleVerdict.REFUSE))
    assert decide(named, intent(dev=loop)).action is PolicyVerdict.REFUSE
    assert decide_guard(named, loop).guarded


def test_a_device_that_nobody_described() -> None:
    unknown = replace(intent(UseKind.WRITE_OPEN), dev=DevNum(8, 5))
    decision = decide(policy(), unknown)
    assert (decision.action, decision.default) == (PolicyVerdict.REFUSE, "unknown")
    assert "8:5" in decision.reason
    assert decide(policy(unknown=Implicit.PERMIT), unknown).action is PolicyVerdict.PERMIT


def test_multipath_tables_pass_and_multipath_maps_are_guarded() -> None:
    carrier = device(LUN_A, carrier=True)
    some = policy(rule())
    assert decide(some, intent(UseKind.DM_LOAD, carrier, fstype="multipath")).action is PolicyVerdict.PERMIT
    for kind in RULE_USES:
        assert decide(some, intent(kind, carrier, fstype="linear")).action is PolicyVerdict.LEASE
    assert decide_guard(some, carrier).guarded


def test_umount_is_never_refused() -> None:
    some = policy(rule(on=frozenset(UseKind), verdict=RuleVerdict.REFUSE), implicit=Implicit.REFUSE)
    assert (
        decide(some, intent(UseKind.UMOUNT, device(LUN_A)), PolicyFacts(frozenset({"n2"}), "x")).action
        is PolicyVerdict.PERMIT
    )


class TestTypesWithoutDevice:
    nfs = intent(fstype="nfs", source="f:/x", target="/mnt")

    def test_a_catch_all_does_not_name_them(self) -> None:
        assert decide(policy(rule()), self.nfs).action is PolicyVerdict.PERMIT
        assert set(kernel_fstypes(policy(rule()), ["proc"]).values()) == {FstypeHandling.PERMIT}

    def test_by_type_and_by_source(self) -> None:
        for match in (
            Match(fstype=("nf[s]",)),
            Match(source=("f:*",)),
            Match(fstype=("nfs",), source=("f:/x",)),
        ):
            for verdict in RuleVerdict:
                some = policy(rule(on=frozenset({UseKind.MOUNT}), match=match, verdict=verdict))
                assert decide(some, self.nfs).action is PolicyVerdict.REFUSE
                assert kernel_fstypes(some, [])["nfs"] is FstypeHandling.ASK_REFUSE_DEAD
                assert decide(some, intent(dev=device(LUN_A))).action is PolicyVerdict.PERMIT
        other = policy(rule(on=frozenset({UseKind.MOUNT}), match=Match(source=("g:*",))))
        assert decide(other, self.nfs).action is PolicyVerdict.PERMIT
        assert decide(other, replace(self.nfs, source="")).action is PolicyVerdict.REFUSE

    def test_the_beginning_of_a_source_is_not_the_source(self) -> None:
        long = replace(self.nfs, source="f:" + "/" * 1000, source_cut=True)
        assert decide(policy(rule(match=Match(source=("f:*x",)))), long).action is PolicyVerdict.REFUSE
        some = policy(rule("off", mode=RuleMode.OFF, match=Match(source=("f:*",))), rule(match=Match(fstype=("nfs",))))
        assert decide(some, long).action is PolicyVerdict.REFUSE

    def test_handling(self) -> None:
        def handling(mode: RuleMode, **defaults: object) -> FstypeHandling:
            some = policy(rule(mode=mode, match=Match(fstype=("tmpfs",))), **defaults)
            table = kernel_fstypes(some, {"tmpfs", "proc"})
            assert table["proc"] is FstypeHandling.PERMIT
            assert set(table) == NETWORK_LIKE | {"tmpfs", "proc"}
            return table["tmpfs"]

        assert handling(RuleMode.ENFORCE) is FstypeHandling.ASK_REFUSE_DEAD
        assert handling(RuleMode.AUDIT) is FstypeHandling.ASK
        assert handling(RuleMode.OFF) is FstypeHandling.PERMIT
        assert handling(RuleMode.AUDIT, on_daemon_dead=FailMode.REFUSE) is FstypeHandling.ASK_REFUSE_DEAD

    def test_an_off_rule_before(self) -> None:
        off, on = (
            rule("off", mode=RuleMode.OFF, match=Match(fstype=("nfs",))),
            rule(match=Match(fstype=("nfs*",))),
        )
        table = kernel_fstypes(policy(off, on), [])
        assert (table["nfs"], table["nfs4"]) == (FstypeHandling.PERMIT, FstypeHandling.ASK_REFUSE_DEAD)
        narrow = replace(off, match=replace(off.match, subject=RuleSubject(uid=UidMask(0))))
        assert kernel_fstypes(policy(narrow, on), [])["nfs"] is FstypeHandling.ASK_REFUSE_DEAD


class TestLoopFollowsWriteOpen:
    WRITING = frozenset(RULE_USES) - {UseKind.LOOP}
    SHARED = PolicyFacts(frozenset({"node-2"}))

    @pytest.mark.parametrize("mode", [RuleMode.AUDIT, RuleMode.ENFORCE])
    @pytest.mark.parametrize("later", [(), (rule("all", verdict=RuleVerdict.REFUSE),)])
    def test_the_rule_guards_its_disk_itself(self, mode, later) -> None:
        some = policy(rule("san", on=self.WRITING, mode=mode), *later)
        guarding = decide_guard(some, device(LUN_A), self.SHARED)
        assert (guarding.rule, guarding.audit) == ("san", mode is RuleMode.AUDIT)
        assert loop_refusal_mode(some, device(LUN_A)) is RuleMode.OFF

    def test_mode_off_exempts_only_what_it_lists(self) -> None:
        assert decide_guard(policy(rule(on=self.WRITING, mode=RuleMode.OFF)), device(LUN_A), self.SHARED).guarded

    def test_a_later_rule_takes_no_exempt_disk_by_a_loop_that_it_does_not_list(self) -> None:
        some = policy(rule("sbd", on=self.WRITING, mode=RuleMode.OFF), rule("san", on=self.WRITING))
        assert not decide_guard(some, device(LUN_A)).guarded
        assert decide(some, intent(UseKind.LOOP, device(LUN_A))).action is PolicyVerdict.PERMIT

    def test_a_rule_against_writing_opens_refuses_no_read_only_loop_device(self) -> None:
        some = policy(rule(on=self.WRITING, verdict=RuleVerdict.REFUSE))
        assert decide_loop(some, intent(UseKind.LOOP, device(LUN_A))).action is PolicyVerdict.PERMIT
