# SPDX-License-Identifier: GPL-2.0-or-later
"""One decision, written twice: what the guard compiles is compiled for the host and held against its model."""

from __future__ import annotations

import ctypes as C
import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.kernel import abi
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.kernel.decide import GuardDecision, GuardInput, decide, pack_short_name, short_slot

SOURCE = """
#include <linux/types.h>
#include "decide.h"
int decide_(const struct enf_question *q) { return enf_decide(q); }
__u64 name_(__u64 bytes) { return enf_short_name(bytes); }
__u32 slot_(__u64 name) { return enf_short_slot(name); }
int size_(void) { return sizeof(struct enf_question); }
int names_(int i) { int all[] = { ENF_PASS, ENF_REFUSE, ENF_WOULD_REFUSE, ENF_PASS_BEFORE_ASK }; return all[i]; }
"""
NOW = 1 << 40
BOOLEANS = ("claim", "in_mount", "asked", "refused", "unknown_allow", "early", "cluster", "reader")
OF_POOLS = ("pool", "reopen")
ALL = (*BOOLEANS, *OF_POOLS, "will_ask")
FLAGS = [GuardFlag(number) | more for number in range(8) for more in (0, GuardFlag.BESIDE, GuardFlag.READER)]
WAIVED = GuardFlag.WAIVER | GuardFlag.WRITTEN
FLAGS += [GuardFlag.DEADLINE | more for more in (GuardFlag.WAIVER, GuardFlag.WRITTEN, WAIVED)]
FLAGS += [GuardFlag.DEADLINE | WAIVED | more for more in (GuardFlag.CLUSTER, GuardFlag.READER)]
Gcc = Callable[..., Path]


@pytest.fixture(scope="module")
def library(gcc: Gcc) -> C.CDLL:
    built = C.CDLL(str(gcc(SOURCE, "-shared", "-fPIC")))
    built.name_.argtypes, built.name_.restype = [C.c_uint64], C.c_uint64
    built.slot_.argtypes, built.slot_.restype = [C.c_uint64], C.c_uint32
    return built


def in_c(library: Any, q: GuardInput) -> GuardDecision:
    words = {name: int(getattr(q, name)) for name in ("state", "guard_flags", "now_ns", "deadline_ns", *ALL)}
    return GuardDecision(library.decide_(C.byref(abi.DecideArguments(**words))))


def everything() -> Iterator[GuardInput]:
    """The whole domain, with the deadline not set, just past, now, and ahead."""
    booleans = itertools.product((False, True), repeat=len(BOOLEANS))
    deadlines = (0, NOW - 1, NOW, NOW + 1)
    for state, flag, deadline, words in itertools.product(GuardState, FLAGS, deadlines, list(booleans)):
        yield GuardInput(state, flag, NOW, deadline, **dict(zip(BOOLEANS, words, strict=True)))


def of_pools() -> Iterator[GuardInput]:
    """The same for md and ZFS, which claim a disk outside any mount."""
    flags = [flag | more for flag in FLAGS for more in (0, GuardFlag.POOL)]
    for state, flag, deadline, reopen in itertools.product(GuardState, flags, (0, NOW, NOW + 1), (False, True)):
        yield GuardInput(state, flag, NOW, deadline, True, False, False, False, False, pool=True, reopen=reopen)


def before_any_verdict() -> Iterator[GuardInput]:
    """The same for a mount by fsconfig(2) of a type that opens early."""
    for state, flag, *words in itertools.product(GuardState, FLAGS, *[(False, True)] * 3):
        asked, refused, reader = words
        yield GuardInput(state, flag, NOW, 0, True, True, asked, refused, False, True, reader=reader, will_ask=True)


def test_an_early_open_reaches_its_ask_whoever_holds_the_device_and_gains_nothing_after_it() -> None:
    for q in before_any_verdict():
        if q.asked or q.refused:
            assert decide(q) is decide(replace(q, will_ask=False)), q
        else:
            assert decide(q) in (GuardDecision.PASS, GuardDecision.PASS_BEFORE_ASK), q


def test_layout(library: Any) -> None:
    assert library.size_() == C.sizeof(abi.DecideArguments)
    assert [library.names_(number) for number in range(4)] == list(GuardDecision)


def test_same_answer_on_every_input(library: Any) -> None:
    questions = list(everything())
    assert len(questions) == 6 * 29 * 4 * 256
    assert [q for q in (*questions, *of_pools(), *before_any_verdict()) if in_c(library, q) is not decide(q)] == []


@given(
    now=st.integers(0, 2**64 - 1),
    deadline=st.integers(0, 2**64 - 1),
    flags=st.sampled_from(FLAGS),
    state=st.sampled_from(GuardState),
    words=st.tuples(*[st.booleans()] * len(BOOLEANS)),
)
def test_same_answer_at_any_time(
    library: Any, now: int, deadline: int, flags: GuardFlag, state: GuardState, words: tuple[bool, ...]
) -> None:
    q = GuardInput(state, flags, now, deadline, **dict(zip(BOOLEANS, words, strict=True)))
    assert in_c(library, q) is decide(q)


@pytest.mark.parametrize("fact", BOOLEANS)
def test_every_fact_changes_some_answer(library: Any, fact: str) -> None:
    """The inputs that both are compared on tell apart a decision that overlooks one of its facts."""
    questions = (q for q in everything() if not getattr(q, fact))
    assert any(in_c(library, q) is not in_c(library, replace(q, **{fact: True})) for q in questions)


def test_md_and_zfs_need_the_lease_of_their_pool_unless_zfs_reopens_before_a_cut() -> None:
    for q in of_pools():
        if q.state is GuardState.UNGUARDED or GuardFlag.AUDIT in q.guard_flags:
            continue
        with_both = (
            GuardFlag.POOL in q.guard_flags and decide(replace(q, pool=False, reopen=False)) is GuardDecision.PASS
        )
        late = (
            GuardFlag.DEADLINE in q.guard_flags and q.now_ns >= q.deadline_ns and GuardFlag.WAIVER not in q.guard_flags
        )
        goes_on = q.reopen and q.state in (GuardState.LIVE, GuardState.FREE) and not late
        assert (decide(q) is GuardDecision.PASS) == (with_both or goes_on), q


def test_no_write_without_a_live_lease() -> None:
    """The invariant itself, of the model: an enforced claim passes only with a live lease, or before its own ask."""
    for q in everything():
        enforced = GuardFlag.AUDIT not in q.guard_flags and q.state is not GuardState.UNGUARDED
        if not q.claim or not enforced or decide(q) in (GuardDecision.REFUSE, GuardDecision.WOULD_REFUSE):
            continue
        in_time = GuardFlag.DEADLINE not in q.guard_flags or q.now_ns < q.deadline_ns or WAIVED in q.guard_flags
        live = q.state is GuardState.LIVE and in_time
        live = live and (q.cluster or GuardFlag.CLUSTER not in q.guard_flags)
        if GuardFlag.READER in q.guard_flags:  # only a reader, whatever lease there is
            live = q.in_mount and q.asked and q.reader
        beside = q.reader and q.guard_flags & (GuardFlag.BESIDE | GuardFlag.READER)
        before_ask = q.in_mount and q.early and not q.asked and (q.state is not GuardState.ELSEWHERE or beside)
        assert live or before_ask or (q.state is GuardState.UNKNOWN and q.unknown_allow)


@given(name=st.binary(max_size=10).filter(lambda name: 0 not in name), behind=st.binary(min_size=8, max_size=8))
def test_a_short_name_is_looked_up_where_it_was_put(library: Any, name: bytes, behind: bytes) -> None:
    """Whatever lies behind the name in the kernel's memory, and a longer name is never taken for a short one."""
    seen = library.name_(int.from_bytes((name + b"\0" + behind)[:8], "little"))
    assert seen == pack_short_name(name)
    assert library.slot_(seen) == short_slot(seen) < abi.SHORT_TYPES


def test_the_types_that_containers_mount_have_places_of_their_own() -> None:
    names = (
        b"tmpfs",
        b"proc",
        b"sysfs",
        b"devpts",
        b"mqueue",
        b"overlay",
        b"cgroup",
        b"cgroup2",
        b"ramfs",
        b"bpf",
        b"nsfs",
    )
    assert len({short_slot(pack_short_name(name)) for name in names}) == len(names)
