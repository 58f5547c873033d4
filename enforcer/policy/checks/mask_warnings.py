# SPDX-License-Identifier: GPL-2.0-or-later
"""Warnings for masks that match nothing.

``policy/masks.py`` has the errors; these stay warnings, so that old files load.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from enforcer.policy.checks import spellings
from enforcer.policy.document import KeyPath, Problem
from enforcer.policy.masks import MaskCheck, MaskProblem, has_wildcard, without_brackets
from enforcer.policy.match import NETWORK_LIKE, ON_A_DEVICE
from enforcer.policy.rules import Match, Policy
from enforcer.util import pasted

NO_DEVICE = NETWORK_LIKE | {"fuse", "overlay", "tmpfs", "ramfs", "proc", "sysfs", "bpf", "hugetlbfs", "zfs"}
_NO_TYPES = {  # words of fstab, blkid and people, which the kernel never gets as a type
    **dict.fromkeys(("auto", "any", "all"), 'Leave fstype out for "any"'),
    **dict.fromkeys(("bind", "rbind", "none"), "Name the filesystem that is bound"),
    **dict.fromkeys(("lvm", "lvm2_member", "luks", "crypto_luks"), 'Name the device, and put "dm-load" into on'),
    **dict.fromkeys(("linux_raid_member", "mpath_member", "zfs_member"), "Name the device, and leave fstype out"),
    **dict.fromkeys(("fat", "fat16", "fat32"), 'Write "vfat"'),
    **dict.fromkeys(("smb", "samba"), 'Write ["cifs", "smb3"]'),
    **dict.fromkeys(("nfs3", "nfsv3", "nfsv4"), 'Write "nfs*"'),
    "swap": 'Leave fstype out, and put "swap" into on',
    "ext": 'Write "ext*"',
    "cephfs": 'Write "ceph"',
    "ntfs-3g": 'Write "fuseblk"',
}
_BETWEEN = r"[\s,;|]+"  # what people put between two masks
_FREE_TEXT = ("dm:", "/dev/mapper/", "serial:", "partlabel:", "*", "?")  # such names may hold blanks and commas
_ANY_SCRIPT = (*_FREE_TEXT, "PARTLABEL=", "/dev/disk/by-partlabel/")
_UNITS = ("service", "scope", "slice", "mount", "socket")  # a caller is in no other kind
_LIST = ("it holds several masks", 'Write a list with one string for each: ["a", "b"]')
_RULES = ("it holds several masks", "Write one rule for each")
_UNTIDY = ("it is not a normalized path", "Write it without //, /./, /../ and a slash at its end")
_NAME_IT = 'Name the LUN, as in "wwn-0x5000c500*", or the group, as in "vg:data"'


def warnings(policy: Policy) -> list[Problem]:
    """List the warnings for masks that match nothing, in the order of the rules."""
    return [
        Problem(rule.file, policy.line_of(rule, "match", *path), f"rule {rule.id}: {message}", remedy)
        for rule in policy.rules
        for path, (message, remedy) in _mask_problems(rule.match)
    ]


def _mask_problems(match: Match) -> Iterator[tuple[KeyPath, MaskProblem]]:
    """Yield the path of each faulty mask in ``match``, with its problem."""
    subject = match.subject
    checks: tuple[tuple[str, tuple[str, ...], MaskCheck], ...] = (
        ("device", match.device, _check_device),
        ("fstype", match.fstype, lambda glob: _check_fstype(glob) or _check_fstype_conflicts(glob, match)),
        ("target", match.target, _check_path),
        ("source", match.source, lambda glob: _check_source(glob, match)),
        ("unit", (subject.unit.glob,) if subject.unit else (), _check_unit),
        ("exe", (subject.exe.glob,) if subject.exe else (), _check_exe),
        ("comm", (subject.comm.glob,) if subject.comm else (), _check_comm),
    )
    for key, globs, check in checks:
        for index, glob in enumerate(globs):
            found = _check_regex(glob, key) or check(glob)
            path = ("subject", key) if hasattr(subject, key) else (key, index)
            is_ascii = key in ("fstype", "unit") or (key == "device" and not glob.startswith(_ANY_SCRIPT))
            if odd := pasted.find_first(glob) if is_ascii else pasted.find_stray(glob):
                character = pasted.describe_character(odd)
                description = f'{key} "{glob}" {"can" if is_ascii else "may"} never match: it has {character}'
                yield path, (description, pasted.remedy(odd).capitalize())
            elif found:
                yield path, (f'{key} "{glob}" can never match: {found[0]}', found[1])
    for index, each in enumerate(map(spellings.interpret_mask, match.device)):
        if each.problem and not each.perhaps:
            yield ("device", index), (each.problem, each.remedy)


def _check_regex(glob: str, key: str) -> MaskProblem | None:
    # Shares of Windows are written with backslashes. Hidden ones end in $, and so do their mount points.
    ends = glob.endswith("$") and key not in ("source", "target")
    escapes = key != "source" and re.search(r"\\[dw.]", glob)
    if ends or escapes or re.search(r"^\^|\(.*\|.*\)|\.[*+]\$$", glob):
        return "a mask is not a regular expression", "Use *, ? and [...], or a list"
    return None


def _check_device(glob: str) -> MaskProblem | None:
    meaning = spellings.interpret_mask(glob)
    if meaning.problem:
        return None  # it has a warning of its own
    found = [_check_device_name(name) for name in meaning.surely]  # as it is written, then what that stands for
    return found[-1] if all(found) else None


def _check_device_name(glob: str) -> MaskProblem | None:
    name = without_brackets(glob)
    first, *others = re.split(_BETWEEN, name)
    if others and (not first or first.endswith(":")):
        return "it has a blank or a comma before the name", "Remove that"
    if others and (not name.startswith(_FREE_TEXT) or any(each.startswith(spellings.KINDS) for each in others)):
        return _LIST
    if name.startswith("/") and _is_unnormalized(name):
        return _UNTIDY
    if re.fullmatch(r"(?:vg|lv|dm|serial|partuuid|partlabel):|(?:lv|dm):/.*|lv:.*/|vg:.*/.*", name):
        return "no name follows its prefix", 'Write "vg:GROUP", "lv:GROUP/VOLUME" or "dm:MAP"'
    if name != name.lower() and re.fullmatch(r"(?i)partuuid:.*|/dev/(?:sd|vd|xvd|nvme|dm-)[^/]*", name):
        return "such names are in lower case", f'Write "{glob.lower()}"'
    if wwn := re.fullmatch(r"wwn-(?!0x)[^*?]{2}.*|wwn-0x([^/-]*).*", name):
        return _check_wwn(wwn[1])
    return None if spellings.can_match_a_name(glob) else ("no name of a device begins so", _NAME_IT)


def _check_wwn(digits: str | None) -> MaskProblem | None:
    if digits is None or not re.fullmatch(r"[0-9a-f*?]+", digits):
        return 'a WWN is "wwn-0x" and hexadecimal digits', "Copy it from lsblk -o NAME,WWN"
    return None


def _check_fstype(glob: str) -> MaskProblem | None:
    name = without_brackets(glob).partition(".")[0]  # a program of FUSE chooses what follows the dot
    if re.search(_BETWEEN, name):
        return _LIST
    if remedy := _NO_TYPES.get(glob.lower()):
        return "the kernel has no such type", remedy
    return ("types are in lower case", f'Write "{glob.lower()}"') if name != name.lower() else None


def _check_fstype_conflicts(glob: str, match: Match) -> MaskProblem | None:
    if match.transport and glob in NO_DEVICE:
        return "that type lies on no device, and the rule names a transport", "Make a rule without transport for it"
    if match.device and glob in NO_DEVICE:
        return "that type lies on no device, and the rule names one", "Make a rule without device for it"
    if match.source and glob in ON_A_DEVICE:
        return "source is for types without a device", "Use device instead of source"
    return None


def _check_path(glob: str) -> MaskProblem | None:
    if re.search(r"[\s,;|:]/", without_brackets(glob)):
        return _LIST
    return _check_fstab_escape(glob) or (_UNTIDY if _is_unnormalized(glob) else None)


def _check_fstab_escape(glob: str) -> MaskProblem | None:
    return (r"only fstab writes a space as \040", "Write the space itself") if r"\040" in glob else None


def _is_unnormalized(path: str) -> bool:
    return re.search(r"//|/\.\.?(/|$)|./$", path) is not None


def _check_source(glob: str, match: Match) -> MaskProblem | None:
    if not match.fstype and re.match(r"/dev/|(?:PART)?(?:UUID|LABEL)=|wwn-0x|vg:[^/]|lv:[^/]", glob):
        return "source is for types without a device", "Use device instead of source"
    if re.match(r"(?:nfs4?|smb|cifs)://", glob):
        return "a source is not a URL", 'Write "server:/export" or "//server/share"'
    if sum(":/" in each or each.startswith("//") for each in re.split(_BETWEEN, glob)) > 1:
        return _LIST
    return _check_fstab_escape(glob)


def _check_unit(glob: str) -> MaskProblem | None:
    name = without_brackets(glob)
    stem, dot, suffix = name.rpartition(".")
    if re.search(_BETWEEN, name):
        return _RULES
    if stem.endswith("@"):
        return "a template has no processes", f'Write "{glob.replace("@.", "@*.")}"'
    if dot and not has_wildcard(suffix) and suffix not in _UNITS:
        return f"no process counts as part of a unit that ends in .{suffix}", 'Name the service, as in "backup.service"'
    return None


def _check_exe(glob: str) -> MaskProblem | None:
    if re.search(r"\s--?\w", glob):
        return "exe is the program without its arguments", "Remove them"
    # Only these links are read: any other path may lie on a server that hangs.
    if (top := re.match(r"/(?:s?bin|lib|lib64)(?=/)", glob)) and Path(top[0]).is_symlink():
        real = f"{Path(top[0]).resolve()}{glob[top.end() :]}"
        return f"{top[0]} is a link on this node, and the kernel reports the real path", f'Write "{real}"'
    found = _check_path(glob)
    return _RULES if found is _LIST else found


def _check_comm(glob: str) -> MaskProblem | None:
    if glob.startswith("/"):
        return "comm is a name, not a path", "Use exe instead"
    return _RULES if re.search(r"[,;|]", without_brackets(glob)) else None
