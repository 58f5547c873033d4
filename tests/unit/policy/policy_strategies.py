# SPDX-License-Identifier: GPL-2.0-or-later
"""Random policies and requests whose names and masks are odd, and still meet often."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import strategies as st
from policy_samples import device

from enforcer.model.disks.resource import Device, ResourceId, UseKind
from enforcer.model.intent import Caller, Intent
from enforcer.policy.engine import PolicyFacts
from enforcer.policy.rules import (
    RULE_USES,
    Defaults,
    Implicit,
    Mask,
    Match,
    MultiAttached,
    Policy,
    Rule,
    RuleMode,
    RuleSubject,
    RuleVerdict,
    UidMask,
)

# Among them bytes that are no UTF-8, as surrogateescape shows them, a newline, and all characters of masks.
NAMES = ("wwn-0x5000c500a", "wwn-0x5000c500b", "vg:db", "vg:DB", "lv:db/a", "\udcff", "a\nb", "a[b", "a*", "[a]", "a?c")
MASKS = (
    *NAMES, "*", "w*", "wwn-0x5*", "wwn-*a", "wwn-0x5000c500[ab]", "5000c500*", "0x5000C500A", "vg:[d]b", "vg:?b",
    "vg:d*", "db", "d*", "a[[]b", "a[*]", "[[]a]", "a?*", "a*c", "a\n*", "\udcff*", "?", "[!a]*", "lv:*", "*b",
    "*500b", "v*:db", "",
)  # grouped by meaning  # fmt: skip

_masks = st.lists(st.sampled_from(MASKS), max_size=3).map(tuple)
_many_masks = st.lists(st.sampled_from(MASKS), min_size=9, max_size=12).map(tuple)
_some_mask = st.builds(Mask, st.sampled_from(MASKS), st.booleans())
_subject_masks = st.none() | _some_mask
_fstypes = st.sampled_from([("ext4",), ("nfs",), ("nfs*", "tmpfs"), ("*",)])
_transports = st.lists(st.sampled_from(["iscsi", "fc", "local"]), min_size=1, max_size=2).map(tuple)
_subjects = st.builds(
    RuleSubject,
    unit=_subject_masks,
    exe=_subject_masks,
    comm=_subject_masks,
    uid=st.none() | st.builds(UidMask, st.integers(0, 1), st.booleans()),
)
_matches = st.one_of(  # one condition, or any number of them
    *(st.builds(Match, **{name: _masks}) for name in ("device", "source", "target")),
    *(st.builds(Match, subject=st.builds(RuleSubject, **{name: _some_mask})) for name in ("unit", "exe", "comm")),
    st.builds(Match, transport=_transports),
    st.builds(
        Match,
        transport=st.just(()) | st.just(()) | _transports,
        device=st.just(()) | _masks | _many_masks,
        fstype=st.just(()) | _fstypes,
        target=st.just(()) | _masks,
        source=st.just(()) | st.just(()) | _masks,
        subject=st.just(RuleSubject()) | _subjects,
    ),
)
_rules = st.builds(
    Rule,
    id=st.sampled_from([f"r{number}" for number in range(9)]),
    on=st.just(frozenset(RULE_USES)) | st.sets(st.sampled_from(RULE_USES), min_size=1).map(frozenset),
    mode=st.sampled_from(RuleMode),
    match=_matches,
    verdict=st.sampled_from(RuleVerdict),
    multi_attached=st.sampled_from([None, None, True, False]),
)


@st.composite
def _alike(draw: st.DrawFn) -> tuple[Rule, ...]:
    """Rules that differ from the first in little: one may repeat another, cover it, or contradict it."""
    first, *others = draw(st.lists(_rules, min_size=2, max_size=6))
    found = [first]
    for other in others:
        name = draw(st.sampled_from(["on", "mode", "verdict", "multi_attached"]))
        condition = draw(st.sampled_from(["device", "fstype", "target", "source", "subject", "transport"]))
        match = replace(first.match, **{condition: getattr(other.match, condition)})
        found.append(replace(first, id=other.id, match=match, **{name: getattr(other, name)}))
    return tuple(found)


policies = st.builds(
    Policy,
    rules=st.lists(_rules, max_size=8).map(tuple) | _alike(),
    defaults=st.builds(
        Defaults,
        implicit=st.sampled_from(Implicit),
        multi_attached=st.sampled_from(MultiAttached),
        unknown=st.sampled_from(Implicit),
    ),
)

_texts = st.just("") | st.sampled_from(NAMES)
_callers = st.builds(
    Caller,
    pid=st.just(1),
    tid=st.just(1),
    uid=st.integers(0, 1),
    comm=_texts,
    exe=_texts,
    cgroup=st.sampled_from(["", "/"]),
    unit=_texts,
)


@st.composite
def devices(draw: st.DrawFn) -> Device:
    """On up to two LUNs, with other names."""
    luns = st.sampled_from([ResourceId(name, path) for name in NAMES if "/" not in name for path in ((), ("p1",))])
    found = draw(st.lists(luns, max_size=2, unique=True).map(sorted))
    more = draw(st.sampled_from([{}, {}, {}, {"problem": "p"}, {"system": "holds /"}, {"unidentified": "u"}]))
    transports = draw(st.frozensets(st.sampled_from(["iscsi", "fc", "local", "other", "unknown"]), max_size=2))
    return device(
        *found, transports=transports, aliases=draw(st.lists(st.sampled_from(NAMES), max_size=2).map(tuple)), **more
    )


@st.composite
def intents(draw: st.DrawFn) -> Intent:
    """Mostly on a device."""
    dev = draw(st.none() | devices() | devices())
    asked = Intent(
        1,
        draw(st.sampled_from([UseKind.MOUNT, *UseKind])),
        draw(_callers),
        fstype=draw(st.sampled_from(["", "ext4", "nfs", "tmpfs"])),
        source=draw(_texts),
        target=draw(_texts),
        source_cut=draw(st.booleans()),
    )
    return replace(asked, device=dev, dev=dev.dev) if dev else asked


facts = st.builds(
    PolicyFacts,
    seen_by=st.sampled_from([frozenset(), frozenset({"n2"})]),
    unresolved=st.sampled_from(["", "", "u"]),
)
