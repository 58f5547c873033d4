# SPDX-License-Identifier: GPL-2.0-or-later
"""Match rules with three results, yes, no or perhaps, so that an unknown fact decides nothing.

A mount through fsopen(2) has no target when its superblock is made; a raw write has no filesystem type; the executable
of a caller may be unreadable; an LV may lie on one LUN that a rule names and on one that it does not. Such a condition
neither holds nor fails. The engine takes every rule that perhaps matches for a candidate and lets the strictest of them
decide, so leaving a fact out never gets anybody past a rule.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from enum import IntEnum
from fnmatch import fnmatchcase

from enforcer.model.disks.resource import UNKNOWN_TRANSPORT, Device, UseKind
from enforcer.model.intent import Caller, Intent
from enforcer.policy.checks import spellings
from enforcer.policy.rules import Match, Policy, Rule, RuleMode, RuleSubject, RuleVerdict

# Types that lie on no block device but on another machine's storage, which others may use at the same time.
# All other types without a device (proc, tmpfs, overlay ...) hold nothing that a second node could destroy.
# Names as registered in fs/*/ of Linux and by the out-of-tree clients lustre, gpfs, beegfs, panfs, vboxsf
# and vmhgfs.
NETWORK_LIKE = frozenset(
    (
        "nfs",
        "nfs4",
        "cifs",
        "smb3",
        "smbfs",
        "ceph",
        "9p",
        "virtiofs",
        "afs",
        "coda",
        "orangefs",
        "pvfs2",
        "lustre",
        "gpfs",
        "beegfs",
        "panfs",
        "vboxsf",
        "vmhgfs",
    )
)
ON_A_DEVICE = frozenset(("ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "gfs2", "ocfs2", "vfat", "exfat", "ntfs3"))


class MatchResult(IntEnum):
    """The result of matching a rule; ``min`` is "and"."""

    NO = 0
    PERHAPS = 1
    YES = 2


_SOME_DISKS = ("transport", MatchResult.PERHAPS)


def any_mask_matches(globs: Iterable[str], values: Iterable[str]) -> bool:
    """Return True if one of the masks matches one of the values."""
    values = tuple(values)
    return any(fnmatchcase(value, glob) for glob in globs for value in values)


def match_device(rule: Rule, device: Device) -> MatchResult:
    """Match a rule against a device, whoever uses it and how."""
    answer = _match_name(rule, device)
    return min(answer, _match_transport(rule.match.transport, device)) if rule.match.transport else answer


def _match_transport(words: tuple[str, ...], device: Device | None) -> MatchResult:
    """Match the transports of the disks below a device. PERHAPS if only some match, or if unknown."""
    found = device.all_transports if device else frozenset()
    if found.isdisjoint((*words, UNKNOWN_TRANSPORT)):
        return MatchResult.NO
    return MatchResult.YES if found.issubset(words) else MatchResult.PERHAPS


def guards_a_part(rule: Rule, intent: Intent) -> bool:
    """Return True if a rule is not off, and would surely match but for the transport of some disks."""
    if not rule.match.transport or rule.mode is RuleMode.OFF or _transports(intent.device) is None:
        return False
    return all(found is MatchResult.YES or (key, found) == _SOME_DISKS for key, found in match_conditions(rule, intent))


def _transports(device: Device | None) -> frozenset[str] | None:
    """Return the transports of a device for the index; None if they are not known."""
    found = device.all_transports if device else frozenset()
    return None if UNKNOWN_TRANSPORT in found else found


def _match_name(rule: Rule, device: Device) -> MatchResult:
    """Match a rule against a device by its identity alone.

    A LUN's name means everything that lies on it. A device that lies on several LUNs of which only some are named is
    meant perhaps: an "off" rule for one disk must not let a volume through that has its other half elsewhere.
    """
    match = rule.match
    if match.source or device.system:
        return MatchResult.NO
    if not device.resources and not device.problem and not _acts_without_lun(rule):
        return MatchResult.NO
    if not match.device:
        return MatchResult.YES
    surely, perhaps = spellings.expand_masks(match.device)
    found = _match_masks(surely, device)
    if found is MatchResult.NO and perhaps and _match_masks(perhaps, device) is not MatchResult.NO:
        return MatchResult.PERHAPS
    return found


def _match_masks(masks: tuple[str, ...], device: Device) -> MatchResult:
    """Match masks against a device: by a name of its own, or by all LUNs that it lies on."""
    if len(device.resources) == 1 and any_mask_matches(masks, device.aliases):
        return MatchResult.YES
    luns: dict[str, set[str]] = {}
    given = {other: name for name, other in (*device.renamed, *device.twins)}  # two names of one LUN
    for resource in device.resources:
        luns.setdefault(given.get(resource.lun, resource.lun), set()).update((resource.lun, str(resource)))
    parts = set().union(*luns.values()) if len(luns) > 1 else set()
    if any_mask_matches(masks, set(device.aliases) - parts):
        return MatchResult.YES
    named = {lun for lun, names in luns.items() if any_mask_matches(masks, names)}
    meant = named | {below for lun, below in device.backing if lun in named}
    if luns and luns.keys() <= meant:
        return MatchResult.YES
    return MatchResult.PERHAPS if named else MatchResult.NO


def matchable_names(device: Device) -> set[str]:
    """Return all names of a device that a mask can match."""
    names = set(device.aliases)
    for resource in device.resources:
        names.update((resource.lun, str(resource)))
    return names


def _acts_without_lun(rule: Rule) -> bool:
    """Return True if a rule names a device and needs no lease, so that it applies without a LUN."""
    return bool(rule.match.device) and (rule.verdict is RuleVerdict.REFUSE or rule.mode is RuleMode.OFF)


def names_fstype(rule: Rule, fstype: str) -> bool:
    """Return True if a rule covers a type without a device: it names the type, or a network source."""
    if UseKind.MOUNT not in rule.on or rule.match.needs_device:
        return False
    if rule.match.fstype:
        return any_mask_matches(rule.match.fstype, [fstype])
    return bool(rule.match.source) and fstype in NETWORK_LIKE


def match_rule(rule: Rule, intent: Intent) -> MatchResult:
    """Match a rule against an intent, with all its conditions together."""
    answer = MatchResult.YES
    for _, found in match_conditions(rule, intent):
        if found is MatchResult.NO:
            return found
        answer = min(answer, found)
    return answer


def candidate_rules(policy: Policy, intent: Intent) -> list[Rule]:
    """List the rules that may match an intent, in their order.

    All others surely do not, or add nothing to these.
    """
    caller, of_mount = intent.caller, intent.kind is UseKind.MOUNT
    known: dict[str, Collection[str] | None] = {
        "device": (),
        "source": _known(intent.source, of_mount and not intent.source_cut),
        "target": _known(intent.target, of_mount),
        "fstype": (intent.fstype,),
        "unit": (caller.unit,) if caller.unit or caller.cgroup else None,
        "exe": _known(caller.exe),
        "comm": _known(caller.comm),
        "uid": (str(caller.uid),),
        "transport": _transports(intent.device),
    }
    if intent.device is not None:
        known |= {"device": matchable_names(intent.device), "source": (), "fstype": _known(intent.fstype, of_mount)}
    return policy.index.candidates(known)


def _known(value: str, counts: bool = True) -> tuple[str] | None:
    return (value,) if value and counts else None


def rules_for_device(policy: Policy, device: Device) -> list[Rule]:
    """List the rules that may match any use of a device, in their order."""
    return policy.index.candidates({"device": matchable_names(device), "source": (), "transport": _transports(device)})


def has_rule(policy: Policy, device: Device) -> bool:
    """Return True if a rule is meant for a device.

    One that names only types without a device, such as NFS, is not.
    """
    return any(
        rule.match.needs_device or not rule.match.fstype or any_mask_matches(rule.match.fstype, ON_A_DEVICE)
        for rule in rules_for_device(policy, device)
        if match_device(rule, device) is not MatchResult.NO
    )


def match_conditions(rule: Rule, intent: Intent) -> Iterator[tuple[str, MatchResult]]:
    """Yield each condition of a rule by its key in the policy file, with its result."""
    yield "on", MatchResult.YES if intent.kind in rule.uses else MatchResult.NO
    if intent.device is not None:
        yield "device", _match_name(rule, intent.device)
    else:
        yield "fstype", MatchResult.YES if names_fstype(rule, intent.fstype) else MatchResult.NO
    if rule.match.transport:
        yield "transport", _match_transport(rule.match.transport, intent.device)
    yield from _mount_conditions(rule.match, intent)
    yield from _subject_conditions(rule.match.subject, intent.caller)


def _mount_conditions(match: Match, intent: Intent) -> Iterator[tuple[str, MatchResult]]:
    """Match the conditions that narrow mounts. Other uses have neither type nor target: PERHAPS."""
    for key, globs, value in (
        ("fstype", match.fstype, intent.fstype),
        ("target", match.target, intent.target),
        ("source", match.source, "" if intent.source_cut else intent.source),
    ):
        if not globs:
            continue
        if intent.kind is not UseKind.MOUNT or not value:
            yield key, MatchResult.PERHAPS
        else:
            yield key, MatchResult.YES if any_mask_matches(globs, [value]) else MatchResult.NO


def _subject_conditions(subject: RuleSubject, caller: Caller) -> Iterator[tuple[str, MatchResult]]:
    """Match the conditions on the caller. It surely has no unit only if its cgroup is known."""
    for key, mask, value, known in (
        ("unit", subject.unit, caller.unit, bool(caller.unit or caller.cgroup)),
        ("exe", subject.exe, caller.exe, bool(caller.exe)),
        ("comm", subject.comm, caller.comm, bool(caller.comm)),
    ):
        if mask is not None:
            yield key, MatchResult.PERHAPS if not known else MatchResult.YES if mask.matches(value) else MatchResult.NO
    if subject.uid is not None:
        yield "uid", MatchResult.YES if subject.uid.matches(caller.uid) else MatchResult.NO


def rules_for_fstype(policy: Policy, fstype: str) -> list[Rule]:
    """List the rules that determine how a mount of a type is handled, without equivalent repeats."""
    return [rule for rule in policy.index.candidates({"device": (), "fstype": (fstype,)}) if names_fstype(rule, fstype)]
