# SPDX-License-Identifier: GPL-2.0-or-later
"""The policy as data: rules in order, defaults, a generation, a digest. One decision never mixes two.

Rules select and shape. What is safe (names of LUNs, lease modes, who may take over) is code and no rule
weakens it. Masks are shell globs as in fnmatch(3) without FNM_PATHNAME: ``*`` crosses a slash, case counts.
"""

from __future__ import annotations

import errno
import hashlib
import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, fields, replace
from enum import StrEnum
from fnmatch import fnmatchcase

from enforcer.model.resource import UseKind
from enforcer.policy import spellings
from enforcer.policy.index import RuleIndex
from enforcer.policy.steps import Step
from enforcer.policy.words import Word

MAX_DEADLINE_S = 30.0  # a sleeping BPF program stalls RCU Tasks Trace: nothing may wait longer
DEFAULT_DEADLINE_S = 20.0

# What ``on`` may hold. An umount is never refused: it gives back what others wait for.
RULE_USES = tuple(kind for kind in UseKind if kind is not UseKind.UMOUNT)


class RuleMode(StrEnum):
    """What a rule does when it decides."""

    ENFORCE = "enforce"
    AUDIT = "audit"  # asks the store and reports what enforce would have done; refuses nothing
    OFF = "off"  # lets through, and no later rule is asked


class SiteMode(StrEnum):
    """``mode`` in [defaults]."""

    ENFORCE = "enforce"  # each rule has its own mode
    AUDIT = "audit"  # no rule and no default refuses anything


class RuleVerdict(Word):
    """What a rule wants."""

    LEASE = "lease"  # permitted for whoever gets the lease
    REFUSE = "deny"  # whoever asks
    DENY = "deny"  # the older name of the same


class Implicit(Word):
    """When no rule matched."""

    PERMIT = "allow"
    REFUSE = "deny"
    ALLOW, DENY = "allow", "deny"  # older names


class MultiAttached(Word):
    """When no rule matched and another node sees the LUN too."""

    REFUSE = "deny"
    LEASE = "lease"
    AUDIT = "audit"  # report what "refuse" would have refused
    PERMIT = "allow"
    ALLOW, DENY = "allow", "deny"  # older names


class FailMode(Word):
    """When nobody answers. There is no "permit": silence never permits the use of a guarded device."""

    REFUSE = "deny"  # every ask
    REFUSE_GUARDED = "deny-guarded"  # asks that concern a guarded device or a type that a rule names
    DENY, DENY_GUARDED = "deny", "deny-guarded"  # older names


class OnUmount(StrEnum):
    """What is done about who is in the way of an umount. The umount itself is never refused."""

    REPORT = "report"  # say who it is
    STOP = "stop"  # have them stopped by who manages them
    MIGRATE = "migrate"  # the same, and the cluster runs its resources on another node


@dataclass(frozen=True, slots=True)
class Mask:
    """A glob, or with ``negate`` everything but it (``!backup.service``)."""

    glob: str
    negate: bool = False

    def matches(self, value: str) -> bool:
        """True if ``value`` is meant."""
        return fnmatchcase(value, self.glob) is not self.negate

    def __str__(self) -> str:
        return ("!" if self.negate else "") + self.glob


@dataclass(frozen=True, slots=True)
class UidMask:
    """A user id, or with ``negate`` every other."""

    uid: int
    negate: bool = False

    def matches(self, value: int) -> bool:
        """True if ``value`` is meant."""
        return (value == self.uid) is not self.negate

    def __str__(self) -> str:
        return ("!" if self.negate else "") + str(self.uid)


@dataclass(frozen=True, slots=True)
class Subject:
    """Who asks; every condition given must hold. None is no condition."""

    unit: Mask | None = None
    uid: UidMask | None = None
    exe: Mask | None = None
    comm: Mask | None = None

    @property
    def empty(self) -> bool:
        """True if it means everybody."""
        return self == ANYBODY


ANYBODY = Subject()


@dataclass(frozen=True, slots=True)
class Match:
    """What a rule is about: one mask of each list given must match; an empty list is no condition."""

    device: tuple[str, ...] = ()  # against a device's aliases and the names of the LUNs it lies on
    fstype: tuple[str, ...] = ()  # narrows mounts; says nothing about other uses
    target: tuple[str, ...] = ()  # narrows mounts; says nothing about other uses
    source: tuple[str, ...] = ()  # for types without a device only: ``server:/export``
    subject: Subject = ANYBODY


@dataclass(frozen=True, slots=True)
class Rule:
    """One [[rule]]; the first that matches decides."""

    id: str
    on: frozenset[UseKind]
    mode: RuleMode = RuleMode.ENFORCE
    match: Match = Match()
    verdict: RuleVerdict = RuleVerdict.LEASE
    errno: int = errno.EBUSY  # positive
    wait_s: float = 0.0  # how long a caller waits for a holder that is about to release
    message: str = ""  # template (enforcer.policy.message); "" lets the verdict's reason speak
    multi_attached: bool | None = None  # what the administrator states: other nodes see these LUNs (not)
    file: str = ""
    line: int = 0
    prepare: tuple[Step, ...] = ()  # what is done before a mount, in this order
    undo_after_use: bool | None = None  # whether that is taken back when the filesystem is gone
    on_mounted: tuple[str, ...] = ()  # program for a filesystem that it decided about, with arguments
    on_gone: tuple[str, ...] = ()
    on_umount: OnUmount | None = None  # what is done about who is in the way of an umount


@dataclass(frozen=True, slots=True)
class Defaults:
    """What holds where no rule decides, or nobody does."""

    implicit: Implicit = Implicit.PERMIT
    multi_attached: MultiAttached = MultiAttached.REFUSE
    unknown: Implicit = Implicit.REFUSE  # a device that is not, or cannot be, described
    on_deadline: FailMode = FailMode.REFUSE
    on_daemon_dead: FailMode = FailMode.REFUSE_GUARDED
    deadline_s: float = DEFAULT_DEADLINE_S


class _Indexed:
    """Room for the index of a policy. It is no field: it is made from the rules, and is neither compared nor copied."""

    __slots__ = ("_index",)
    _index: RuleIndex


@dataclass(frozen=True, slots=True)
class Policy(_Indexed):
    """All rules of all files in order. Equal digests mean equal verdicts."""

    rules: tuple[Rule, ...] = ()
    defaults: Defaults = Defaults()
    generation: int = 0
    files: tuple[str, ...] = ()  # in the order in which they were read, without the masked ones
    digest: str = field(default="", compare=False)  # set from the content when left empty
    all_audit: str = field(default="", compare=False)  # file and line of [defaults] mode = "audit", if that holds

    def __post_init__(self) -> None:
        if not self.digest:
            object.__setattr__(self, "digest", digest_of(self.rules, self.defaults))
        object.__setattr__(self, "_index", RuleIndex(self.rules))  # now, so that the first request does not wait for it

    @property
    def index(self) -> RuleIndex:
        """Finds the rules that may be about a request."""
        if not hasattr(self, "_index"):  # a copy, or read from a pickle
            object.__setattr__(self, "_index", RuleIndex(self.rules))
        return self._index

    def rule(self, rule_id: str) -> Rule | None:
        """The rule of that id."""
        return self.index.by_id(rule_id)


def only_recording(policy: Policy) -> Policy:
    """The same policy for a node that refuses nothing: each enforcing rule and default only watches."""
    rules = tuple(replace(r, mode=RuleMode.AUDIT) if r.mode is RuleMode.ENFORCE else r for r in policy.rules)
    defaults = policy.defaults
    multi = MultiAttached.AUDIT if defaults.multi_attached is not MultiAttached.PERMIT else MultiAttached.PERMIT
    defaults = replace(defaults, multi_attached=multi, implicit=Implicit.PERMIT, unknown=Implicit.PERMIT)
    defaults = replace(defaults, on_deadline=FailMode.REFUSE_GUARDED, on_daemon_dead=FailMode.REFUSE_GUARDED)
    return replace(policy, rules=rules, defaults=defaults, digest="")


def digest_of(rules: Iterable[Rule], defaults: Defaults) -> str:
    """SHA-256, in hexadecimal, of a canonical form: the order of rules counts, that of masks not.

    File names, lines, comments and white space do not enter, so nodes that split their files differently but
    decide alike compare equal.
    """
    digest = hashlib.sha256()
    digest.update(b'{"defaults":%s,"format":1,"rules":[' % _canonical(_defaults_form(defaults)))
    for place, rule in enumerate(rules):  # one by one: no other thread runs while one value is written as JSON
        digest.update((b"," if place else b"") + _canonical(_rule_form(rule)))
    digest.update(b"]}")
    return digest.hexdigest()


def _canonical(form: dict[str, object]) -> bytes:
    return json.dumps(form, sort_keys=True, ensure_ascii=True, separators=(",", ":")).encode("ascii")


def _defaults_form(defaults: Defaults) -> dict[str, object]:
    return {item.name: getattr(defaults, item.name) for item in fields(defaults)}


def _rule_form(rule: Rule) -> dict[str, object]:
    """A rule without where it was written, sets sorted.

    The names that other programs' spellings mean enter as well: an older version decides otherwise by these masks.
    """
    match = rule.match
    surely, perhaps = spellings.masks(match.device)
    prepare = {"prepare": [asdict(step) for step in rule.prepare], "undo": rule.undo_after_use} if rule.prepare else {}
    subject = {name: str(getattr(match.subject, name) or "") for name in ("unit", "uid", "exe", "comm")}
    return {
        "id": rule.id,
        "on": sorted(rule.on),
        "mode": rule.mode,
        "match": {
            "device": sorted({*surely, *perhaps}),
            "fstype": sorted(set(match.fstype)),
            "target": sorted(set(match.target)),
            "source": sorted(set(match.source)),
            "subject": subject,
        },
        "verdict": rule.verdict,
        "errno": errno.errorcode.get(rule.errno, str(rule.errno)),
        "wait_s": rule.wait_s,
        "message": rule.message,
        "multi_attached": rule.multi_attached,
        **prepare,  # a policy without it keeps the digest that older versions give it
    }
