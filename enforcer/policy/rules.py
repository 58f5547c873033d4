# SPDX-License-Identifier: GPL-2.0-or-later
"""The policy as data: rules in order, defaults, a generation and a digest.

One decision never mixes two policies.

Rules select and shape. What is safe (names of LUNs, lease modes, who may take over) is code and no rule weakens it.
"""

from __future__ import annotations

import errno
import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from enum import StrEnum

from enforcer.policy.checks import spellings
from enforcer.policy.index import RuleIndex
from enforcer.policy.rule import (
    ANYBODY,
    RULE_USES,
    Mask,
    Match,
    OnUmount,
    Rule,
    RuleMode,
    RuleSubject,
    RuleVerdict,
    UidMask,
)
from enforcer.policy.steps import PrepareStep, StepKind
from enforcer.policy.words import PolicyWord

__all__ = [
    "ANYBODY",
    "DEFAULT_DEADLINE_S",
    "MAX_DEADLINE_S",
    "RULE_USES",
    "Defaults",
    "FailMode",
    "Implicit",
    "Mask",
    "Match",
    "MultiAttached",
    "OnUmount",
    "Policy",
    "Rule",
    "RuleMode",
    "RuleSubject",
    "RuleVerdict",
    "SiteMode",
    "UidMask",
    "as_audit_only",
    "digest_of",
]

MAX_DEADLINE_S = 30.0  # a sleeping BPF program stalls RCU Tasks Trace: nothing may wait longer
DEFAULT_DEADLINE_S = 20.0


class SiteMode(StrEnum):
    """The values of ``mode`` in [defaults]."""

    ENFORCE = "enforce"  # each rule has its own mode
    AUDIT = "audit"  # no rule and no default refuses anything


class Implicit(PolicyWord):
    """The default verdict when no rule matches."""

    PERMIT = "allow"
    REFUSE = "deny"


class MultiAttached(PolicyWord):
    """The default when no rule matches and another node sees the LUN too."""

    REFUSE = "deny"
    LEASE = "lease"
    AUDIT = "audit"  # report what "refuse" would have refused
    PERMIT = "allow"


class FailMode(PolicyWord):
    """The verdict when the daemon does not answer.

    There is no "permit": silence never permits the use of a guarded device.
    """

    REFUSE = "deny"  # every ask
    REFUSE_GUARDED = "deny-guarded"  # asks that concern a guarded device or a type that a rule names


@dataclass(frozen=True, slots=True)
class Defaults:
    """The defaults for requests that no rule decides, or that get no answer."""

    implicit: Implicit = Implicit.PERMIT
    multi_attached: MultiAttached = MultiAttached.REFUSE
    unknown: Implicit = Implicit.REFUSE  # a device that is not, or cannot be, described
    on_deadline: FailMode = FailMode.REFUSE
    on_daemon_dead: FailMode = FailMode.REFUSE_GUARDED
    deadline_s: float = DEFAULT_DEADLINE_S


class _Indexed:
    """A slot for the index of a policy.

    It is no field: it is made from the rules, and is neither compared nor copied.
    """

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
    # By a rule's id and the path of a key in it. Rule has no such field, because "policy show" prints all of those.
    key_lines: Mapping[tuple[str | int, ...], int] = field(default_factory=dict, compare=False, repr=False)
    on_deadline_at: tuple[str, ...] = field(default=(), compare=False)  # file and line of each such key

    def __post_init__(self) -> None:
        if not self.digest:
            object.__setattr__(self, "digest", digest_of(self.rules, self.defaults))
        object.__setattr__(self, "_index", RuleIndex(self.rules))  # now, so that the first request does not wait for it

    @property
    def index(self) -> RuleIndex:
        """The index that finds the rules that may match a request."""
        if not hasattr(self, "_index"):  # a copy, or read from a pickle
            object.__setattr__(self, "_index", RuleIndex(self.rules))
        return self._index

    def rule(self, rule_id: str) -> Rule | None:
        """Return the rule with that id."""
        return self.index.by_id(rule_id)

    def line_of(self, rule: Rule, *path: str | int) -> int:
        """Return the line of a rule's key, as ``"match", "device", 0``, or of the nearest enclosing one."""
        around = ((rule.id, *path[:end]) for end in range(len(path), 0, -1))
        return next((self.key_lines[each] for each in around if each in self.key_lines), rule.line)


def as_audit_only(policy: Policy) -> Policy:
    """Return the policy for a node that refuses nothing: each enforcing rule and default only audits."""
    rules = tuple(replace(r, mode=RuleMode.AUDIT) if r.mode is RuleMode.ENFORCE else r for r in policy.rules)
    defaults = policy.defaults
    multi = MultiAttached.AUDIT if defaults.multi_attached is not MultiAttached.PERMIT else MultiAttached.PERMIT
    defaults = replace(defaults, multi_attached=multi, implicit=Implicit.PERMIT, unknown=Implicit.PERMIT)
    defaults = replace(defaults, on_deadline=FailMode.REFUSE_GUARDED, on_daemon_dead=FailMode.REFUSE_GUARDED)
    return replace(policy, rules=rules, defaults=defaults, digest="")


def digest_of(rules: Iterable[Rule], defaults: Defaults) -> str:
    """Return the hexadecimal SHA-256 of a canonical form. The order of rules counts, that of masks not.

    File names, lines, comments and white space do not enter, so nodes that split their files differently but decide
    alike compare equal.
    """
    digest = hashlib.sha256()
    digest.update(b'{"defaults":%s,"format":1,"rules":[' % _canonical(_defaults_form(defaults)))
    for position, rule in enumerate(rules):  # one by one: no other thread runs while one value is written as JSON
        digest.update((b"," if position else b"") + _canonical(_rule_form(rule)))
    digest.update(b"]}")
    return digest.hexdigest()


def _canonical(form: dict[str, object]) -> bytes:
    return json.dumps(form, sort_keys=True, ensure_ascii=True, separators=(",", ":")).encode("ascii")


def _defaults_form(defaults: Defaults) -> dict[str, object]:
    return {item.name: getattr(defaults, item.name) for item in fields(defaults)}


def _step_form(step: PrepareStep) -> dict[str, object]:
    """Return a step's canonical form.

    The name of an iSCSI target is in lower case, as in 0.2.0. Its case changes nothing.
    """
    return asdict(replace(step, words=(step.words[0].lower(),)) if step.kind is StepKind.ISCSI else step)


def _rule_form(rule: Rule) -> dict[str, object]:
    """Return a rule's canonical form: without its location, and with sets sorted.

    The names that other programs' spellings mean enter as well: an older version decides otherwise by these masks.
    """
    match = rule.match
    surely, perhaps = spellings.expand_masks(match.device)
    steps = [_step_form(step) for step in rule.prepare]
    prepare = {"prepare": steps, "undo": rule.undo_after_use} if steps else {}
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
            **({"transport": sorted(set(match.transport))} if match.transport else {}),
        },
        "verdict": rule.verdict,
        "errno": errno.errorcode.get(rule.errno, str(rule.errno)),
        "wait_s": rule.wait_s,
        "message": rule.message,
        "multi_attached": rule.multi_attached,
        **prepare,  # a policy without it keeps the digest that older versions give it
        **({"read_beside_writer": True} if rule.read_beside_writer else {}),
        **({} if rule.pool_lease else {"pool_lease": False}),
        **({"copy": True} if rule.copy else {}),
    }


def can_refuse(policy: Policy) -> bool:
    """Return True if a rule or a default may refuse a disk that the daemon can describe."""
    defaults = policy.defaults
    shared = defaults.multi_attached in (MultiAttached.REFUSE, MultiAttached.LEASE)
    return shared or defaults.implicit is Implicit.REFUSE or any(x.mode is RuleMode.ENFORCE for x in policy.rules)
