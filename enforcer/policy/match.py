# SPDX-License-Identifier: GPL-2.0-or-later
"""Does a rule mean this? Yes, no, or perhaps: what is not known must not decide as if it were.

A mount through fsopen(2) has no target when its superblock is made; a raw write has no filesystem type; the
executable of a caller may be unreadable; an LV may lie on one LUN that a rule names and on one that it does
not. Such a condition neither holds nor fails. The engine takes every rule that perhaps matches for a
candidate and lets the strictest of them decide, so leaving a fact out never gets anybody past a rule.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from enum import IntEnum
from fnmatch import fnmatchcase

from enforcer.model.disks.resource import UNKNOWN_TRANSPORT, Device, UseKind
from enforcer.model.intent import Caller, Intent
from enforcer.policy.checks import spellings
from enforcer.policy.rules import Match, Policy, Rule, RuleMode, RuleVerdict, Subject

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


class Answer(IntEnum):
    """Whether a rule matches; ``min`` is "and"."""

    NO = 0
    PERHAPS = 1
    YES = 2


_SOME_DISKS = ("transport", Answer.PERHAPS)


def any_mask(globs: Iterable[str], values: Iterable[str]) -> bool:
    """True if one of the masks matches one of the values."""
    values = tuple(values)
    return any(fnmatchcase(value, glob) for glob in globs for value in values)


def match_device(rule: Rule, device: Device) -> Answer:
    """Whether a rule is about a device, whoever uses it and how."""
    answer = _by_name(rule, device)
    return min(answer, _by_transport(rule.match.transport, device)) if rule.match.transport else answer


def _by_transport(words: tuple[str, ...], device: Device | None) -> Answer:
    """Whether the disks below a device are attached so. If only some are, or if nobody can tell: perhaps."""
    found = device.all_transports if device else frozenset()
    if found.isdisjoint((*words, UNKNOWN_TRANSPORT)):
        return Answer.NO
    return Answer.YES if found.issubset(words) else Answer.PERHAPS


def guards_a_part(rule: Rule, intent: Intent) -> bool:
    """True if a rule is not off, and would surely match but that some disks of the device are attached otherwise."""
    if not rule.match.transport or rule.mode is RuleMode.OFF or _transports(intent.device) is None:
        return False
    return all(found is Answer.YES or (key, found) == _SOME_DISKS for key, found in conditions(rule, intent))


def _transports(device: Device | None) -> frozenset[str] | None:
    """The transports of a device as the index takes them: None if they are not known."""
    found = device.all_transports if device else frozenset()
    return None if UNKNOWN_TRANSPORT in found else found


def _by_name(rule: Rule, device: Device) -> Answer:
    """Whether a rule is about a device, by identity alone.

    A LUN's name means everything that lies on it. A device that lies on several LUNs of which only some are
    named is meant perhaps: an "off" rule for one disk must not let a volume through that has its other half
    elsewhere.
    """
    match = rule.match
    if match.source or device.system:
        return Answer.NO
    if not device.resources and not device.problem and not _acts_without_lun(rule):
        return Answer.NO
    if not match.device:
        return Answer.YES
    surely, perhaps = spellings.masks(match.device)
    found = _named(surely, device)
    if found is Answer.NO and perhaps and _named(perhaps, device) is not Answer.NO:
        return Answer.PERHAPS
    return found


def _named(masks: tuple[str, ...], device: Device) -> Answer:
    """Whether masks name a device: by a name of its own, or by all LUNs that it lies on."""
    if len(device.resources) == 1 and any_mask(masks, device.aliases):
        return Answer.YES
    luns: dict[str, set[str]] = {}
    given = {other: name for name, other in (*device.renamed, *device.twins)}  # two names of one LUN
    for resource in device.resources:
        luns.setdefault(given.get(resource.lun, resource.lun), set()).update((resource.lun, str(resource)))
    parts = set().union(*luns.values()) if len(luns) > 1 else set()
    if any_mask(masks, set(device.aliases) - parts):
        return Answer.YES
    named = {lun for lun, names in luns.items() if any_mask(masks, names)}
    meant = named | {below for lun, below in device.backing if lun in named}
    if luns and luns.keys() <= meant:
        return Answer.YES
    return Answer.PERHAPS if named else Answer.NO


def names_of(device: Device) -> set[str]:
    """All that a mask for a device can fit."""
    names = set(device.aliases)
    for resource in device.resources:
        names.update((resource.lun, str(resource)))
    return names


def _acts_without_lun(rule: Rule) -> bool:
    """True if a rule names a device and needs no lease: it can speak where there is no LUN."""
    return bool(rule.match.device) and (rule.verdict is RuleVerdict.REFUSE or rule.mode is RuleMode.OFF)


def names_fstype(rule: Rule, fstype: str) -> bool:
    """True if a rule is about a type without a device: it names it, or a source of a network's."""
    if UseKind.MOUNT not in rule.on or rule.match.needs_device:
        return False
    if rule.match.fstype:
        return any_mask(rule.match.fstype, [fstype])
    return bool(rule.match.source) and fstype in NETWORK_LIKE


def match_rule(rule: Rule, intent: Intent) -> Answer:
    """Whether a rule is about an intent, all its conditions taken together."""
    answer = Answer.YES
    for _, found in conditions(rule, intent):
        if found is Answer.NO:
            return found
        answer = min(answer, found)
    return answer


def rules_about(policy: Policy, intent: Intent) -> list[Rule]:
    """The rules that may match an intent, in their order. All others surely do not, or add nothing to these."""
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
        known |= {"device": names_of(intent.device), "source": (), "fstype": _known(intent.fstype, of_mount)}
    return policy.index.about(known)


def _known(value: str, counts: bool = True) -> tuple[str] | None:
    return (value,) if value and counts else None


def rules_about_device(policy: Policy, device: Device) -> list[Rule]:
    """The same for all that anybody may do with a device."""
    return policy.index.about({"device": names_of(device), "source": (), "transport": _transports(device)})


def has_rule(policy: Policy, device: Device) -> bool:
    """True if a rule is meant for a device. One that names only types without a device, such as NFS, is not."""
    return any(
        rule.match.needs_device or not rule.match.fstype or any_mask(rule.match.fstype, ON_A_DEVICE)
        for rule in rules_about_device(policy, device)
        if match_device(rule, device) is not Answer.NO
    )


def conditions(rule: Rule, intent: Intent) -> Iterator[tuple[str, Answer]]:
    """Each condition of a rule by its key in the policy file, and whether it holds."""
    yield "on", Answer.YES if intent.kind in rule.uses else Answer.NO
    if intent.device is not None:
        yield "device", _by_name(rule, intent.device)
    else:
        yield "fstype", Answer.YES if names_fstype(rule, intent.fstype) else Answer.NO
    if rule.match.transport:
        yield "transport", _by_transport(rule.match.transport, intent.device)
    yield from _of_mount(rule.match, intent)
    yield from _of_subject(rule.match.subject, intent.caller)


def _of_mount(match: Match, intent: Intent) -> Iterator[tuple[str, Answer]]:
    """The conditions that narrow mounts. Other uses have neither type nor target: perhaps."""
    for key, globs, value in (
        ("fstype", match.fstype, intent.fstype),
        ("target", match.target, intent.target),
        ("source", match.source, "" if intent.source_cut else intent.source),
    ):
        if not globs:
            continue
        if intent.kind is not UseKind.MOUNT or not value:
            yield key, Answer.PERHAPS
        else:
            yield key, Answer.YES if any_mask(globs, [value]) else Answer.NO


def _of_subject(subject: Subject, caller: Caller) -> Iterator[tuple[str, Answer]]:
    """A caller has no unit for sure only if its cgroup is known."""
    for key, mask, value, known in (
        ("unit", subject.unit, caller.unit, bool(caller.unit or caller.cgroup)),
        ("exe", subject.exe, caller.exe, bool(caller.exe)),
        ("comm", subject.comm, caller.comm, bool(caller.comm)),
    ):
        if mask is not None:
            yield key, Answer.PERHAPS if not known else Answer.YES if mask.matches(value) else Answer.NO
    if subject.uid is not None:
        yield "uid", Answer.YES if subject.uid.matches(caller.uid) else Answer.NO


def rules_about_type(policy: Policy, fstype: str) -> list[Rule]:
    """Of ``rules_of_type``, those that tell how a mount of the type is handled: the others only repeat them."""
    return [rule for rule in policy.index.about({"device": (), "fstype": (fstype,)}) if names_fstype(rule, fstype)]
