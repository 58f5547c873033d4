# SPDX-License-Identifier: GPL-2.0-or-later
"""Warn, with file and line, of what a policy allows but hardly intends. Nothing stops a reload.

``mask_warnings.py`` has the warnings for globs that match nothing.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from shlex import quote

from enforcer.model.disks.resource import Device, UseKind
from enforcer.policy.checks import mask_warnings, spellings
from enforcer.policy.document import Problem
from enforcer.policy.earlier import EarlierRules
from enforcer.policy.masks import covers
from enforcer.policy.match import NETWORK_LIKE, MatchResult, any_mask_matches, match_device
from enforcer.policy.rules import Policy, Rule, RuleMode, RuleSubject, RuleVerdict

# Uses that write to a device: a rule that means one of them nearly always means all.
WRITING_USES = (UseKind.MOUNT, UseKind.SWAP, UseKind.WRITE_OPEN, UseKind.DM_LOAD)

NO_DEVICE = mask_warnings.NO_DEVICE

# Kernel names are given in the order of discovery (Documentation/admin-guide/devices.txt).
UNSTABLE_NAME = re.compile(r"(/dev/)?(sd|vd|xvd|dm-(?!uuid-)|nvme\d|nbd\d|md\d|loop\d)[a-z0-9*?\[\]-]*$")

# These names are written on the disk, so a copy has those of its origin.
_INHERITED_NAME = re.compile(r"(vg|lv|partuuid|partlabel):")

_LIKE_A_POLICY = re.compile(r"[0-9]{2}-.+\.toml(?:\.txt)?", re.IGNORECASE)


def lint(policy: Policy, devices: Iterable[Device] = ()) -> list[Problem]:
    """List all warnings for a policy, masks that match nothing last. ``devices`` are this node's."""
    devices = tuple(devices)
    files = [Path(file) for file in policy.files if Path(file).exists()]  # not those parsed from a text
    trusted = dict.fromkeys(path for file in files for path in (file.parent, file))
    problems = [warning for path in trusted for warning in _check_permissions(path)]
    problems += [
        warning for place in dict.fromkeys(file.parent for file in files) for warning in _check_ignored_files(place)
    ]
    earlier = EarlierRules(policy.rules)
    for rule in policy.rules:
        problems += check_reachable(rule, earlier.candidates_for(rule))
        earlier.add(rule)
        problems += _check_uses(rule)
        problems += _check_network_types(rule)
        problems += _check_subject(rule)
        problems += _check_prepare(rule)
        problems += _check_system_disks(rule, devices)
        problems += _check_unstable_names(rule)
        problems += _check_ambiguous_masks(rule, policy)
        problems += _check_copies(rule)
    return [*problems, *mask_warnings.warnings(policy)]


def _warn(rule: Rule, message: str, remedy: str) -> Problem:
    return Problem(rule.file, rule.line, f"rule {rule.id}: {message}", remedy)


def _check_permissions(path: Path) -> list[Problem]:
    """Warn if others than root may change a file or directory.

    Root is refused files that everybody may write anyway.
    """
    try:
        status = path.stat()
    except OSError:
        return []  # gone since
    found: list[Problem] = []
    if status.st_uid != 0:
        what = f"belongs to user {status.st_uid}, not to root"
        found.append(Problem(str(path), 0, what, f"Run: chown root {quote(str(path))}"))
    if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        who = "everybody" if status.st_mode & stat.S_IWOTH else "its group"
        found.append(Problem(str(path), 0, f"can be written by {who}", f"Run: chmod go-w {quote(str(path))}"))
    return found


def _check_ignored_files(directory: Path) -> list[Problem]:
    """Warn of files that look like policies but are not read.

    Their name ends in .TOML, or an editor has added .txt to it.
    """
    try:
        names = sorted(entry.name for entry in directory.iterdir())
    except OSError:
        return []
    found = [name for name in names if _LIKE_A_POLICY.fullmatch(name) and not name.endswith(".toml")]
    return [
        Problem(str(directory / name), 0, "is not read: its name does not end in .toml", f'Rename it to "{right}"')
        for name in found
        for right in [name.lower().removesuffix(".txt")]
    ]


def check_reachable(rule: Rule, earlier: Sequence[Rule]) -> list[Problem]:
    """Return a warning if earlier rules surely decide all that the rule covers."""
    deciders = [next((other for other in earlier if _shadows(other, rule, kind)), None) for kind in rule.on]
    found = [other for other in deciders if other is not None]
    return [unreachable_warning(rule, found)] if found and len(found) == len(deciders) else []


def unreachable_warning(rule: Rule, deciders: Iterable[Rule], where: str = "") -> Problem:
    """Build the warning for a rule that is never reached, with the rules that decide before it.

    ``where`` is " on this node" if it may be reached elsewhere.
    """
    first = tuple(dict.fromkeys(deciders))
    names = ", ".join(f"{other.id} ({other.file}:{other.line})" for other in first)
    remedy = "Put it before them, or remove it"
    if others := sorted({Path(other.file).name for other in first if other.file != rule.file}):
        remedy = f"Put it into a file with a lower number than {others[0]}, or remove it"
    return _warn(rule, f"is never reached{where}: decided before by {names}", remedy)


def _shadows(other: Rule, rule: Rule, kind: UseKind) -> bool:
    """Return True if ``other`` surely decides all that ``rule`` could, for one kind of use."""
    return (
        conditions_covered(other, rule, kind)
        and _devices_covered(other.match.device, rule.match.device)
        and _all_covered(other.match.transport, rule.match.transport)
    )


def conditions_covered(other: Rule, rule: Rule, kind: UseKind) -> bool:
    """Return True if ``other`` surely decides all that ``rule`` could on a device that both match."""
    if kind not in other.uses:
        return False
    wide, narrow = other.match, rule.match
    if wide.source or narrow.source:
        same = wide.source and narrow.source and _all_covered(wide.source, narrow.source)
        if not same:
            return False
    # A catch-all does not name types that have no device, so it takes nothing from a rule that does.
    if not wide.fstype and not narrow.device and any_mask_matches(narrow.fstype, NO_DEVICE):
        return False
    if kind is not UseKind.MOUNT and (wide.fstype or wide.target):
        return False  # they only perhaps match what is not a mount
    return (
        _all_covered(wide.fstype, narrow.fstype)
        and _all_covered(wide.target, narrow.target)
        and _subject_covers(wide.subject, narrow.subject)
    )


def _devices_covered(wide: tuple[str, ...], narrow: tuple[str, ...]) -> bool:
    """Compare device masks like ``_all_covered``. A rule on a volume group covers its volumes too."""
    if not wide:
        return True
    surely, _ = spellings.expand_masks(wide)
    return bool(narrow) and all(
        not spellings.interpret_mask(glob).perhaps
        and any(covers(mask, name) for mask in surely for name in spellings.implied_names(glob))
        for glob in narrow
    )


def _all_covered(wide: tuple[str, ...], narrow: tuple[str, ...]) -> bool:
    """Return True if every mask of ``narrow`` lies in one of ``wide``. No masks at all mean "any"."""
    if not wide:
        return True
    return bool(narrow) and all(any(covers(mask, glob) for mask in wide) for glob in narrow)


def _subject_covers(wide: RuleSubject, narrow: RuleSubject) -> bool:
    """Return True if each condition of ``wide`` is one of ``narrow``."""
    return all(getattr(wide, name) in (None, getattr(narrow, name)) for name in ("unit", "uid", "exe", "comm"))


def _check_uses(rule: Rule) -> list[Problem]:
    if rule.mode is RuleMode.OFF or rule.match.source or not rule.on.intersection(WRITING_USES):
        return []
    if rule.match.fstype and not rule.match.needs_device:
        return []  # about a type, and only mounts have one
    missing = [str(kind) for kind in WRITING_USES if kind not in rule.on]
    if not missing:
        return []
    remedy = f"Add {', '.join(missing)} to on, unless other rules are about them"
    return [_warn(rule, f"leaves {', '.join(missing)} of its devices to later rules and defaults", remedy)]


def _check_network_types(rule: Rule) -> list[Problem]:
    if rule.mode is RuleMode.OFF or rule.verdict is RuleVerdict.REFUSE or rule.match.needs_device:
        return []
    if not rule.match.source and not any_mask_matches(rule.match.fstype, NETWORK_LIKE):
        return []
    what = "names types that lie on no device, so there is nothing to lease and it refuses them"
    return [_warn(rule, what, 'Write verdict = "refuse" to say so, or remove those types')]


def _check_subject(rule: Rule) -> list[Problem]:
    comm = rule.match.subject.comm
    if comm is None or rule.mode is RuleMode.AUDIT or (not comm.negate and rule.mode is RuleMode.ENFORCE):
        return []
    return [_warn(rule, "lets callers through by comm, which every program can set", "Use unit or exe instead")]


def _check_prepare(rule: Rule) -> list[Problem]:
    """Warn of a rule with steps that names only a mount point.

    A mount through fsconfig(2) names its mount point only when it is done.
    """
    if not rule.prepare or not rule.match.target or rule.match.device or rule.match.source:
        return []
    what = "has its steps done before other mounts, too: newer versions of mount pass their mount point too late"
    return [_warn(rule, what, 'Name the device as well, as in "vg:data"')]


def _check_unstable_names(rule: Rule) -> list[Problem]:
    names = [glob for glob in rule.match.device if UNSTABLE_NAME.match(glob)]
    if not names:
        return []
    what = f"names {', '.join(names)}, which may be another disk after the next boot"
    return [_warn(rule, what, 'Name the LUN, as in "wwn-0x5000c500*"')]


def _check_ambiguous_masks(rule: Rule, policy: Policy) -> list[Problem]:
    """Warn of each device mask that has several meanings."""
    return [
        replace(_warn(rule, each.problem, each.remedy), line=policy.line_of(rule, "match", "device", index))
        for index, each in enumerate(map(spellings.interpret_mask, rule.match.device))
        if each.problem and each.perhaps
    ]


def _check_copies(rule: Rule) -> list[Problem]:
    """Warn of a rule that calls more disks copies than its author may think."""
    if not rule.copy or rule.mode is RuleMode.OFF:
        return []
    match = rule.match
    by_lun = 'Name the LUNs of the copies, as in "wwn-0x600a0980b*"'
    found = []
    if not match.device or any(covers(glob, "wwn-*") or covers(glob, "/dev/*") for glob in match.device):
        found.append(_warn(rule, "names no LUN, so it calls the origins copies too", by_lun))
    elif same := [glob for glob in match.device if any(map(_INHERITED_NAME.match, spellings.expand_masks((glob,))[0]))]:
        found.append(_warn(rule, f"names its copies by {', '.join(same)}, which fits their origins too", by_lun))
    if match.fstype or match.target or not match.subject.is_empty:
        what = "calls its disks copies for every use, whatever its fstype, target and subject say"
        found.append(_warn(rule, what, "Move copy to a rule that names only the LUNs"))
    return found


def _check_system_disks(rule: Rule, devices: tuple[Device, ...]) -> list[Problem]:
    if rule.mode is RuleMode.OFF or not rule.match.device:
        return []
    return [
        _warn(
            rule,
            f"matches {device.name}, which {device.system} and is never guarded",
            "Narrow its device masks",
        )
        for device in devices
        if device.system and match_device(rule, replace(device, system="")) is not MatchResult.NO
    ]
