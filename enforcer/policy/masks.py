# SPDX-License-Identifier: GPL-2.0-or-later
"""Detect masks that can never match, before they leave a disk unguarded.

A rule whose mask has a slip in it is the worst mistake there is: it looks like protection. Whatever can be known about
the values that a mask will be held against is therefore held against the mask when the policy is read.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from fnmatch import translate
from functools import lru_cache

from enforcer.policy.checks import spellings

COMM_LENGTH = 15  # TASK_COMM_LEN - 1, include/linux/sched.h

MaskProblem = tuple[str, str]  # what is wrong, and the remedy
MaskCheck = Callable[[str], MaskProblem | None]

_NAME_IT = 'Name the LUN, as in "wwn-0x5000c500*" or "vg:data"'
_LINKS = {
    "by-partlabel": 'Write "partlabel:NAME"',
    "by-path": f"It differs from node to node. {_NAME_IT}",
}
_BRACKET = re.compile(r"\[!?\]?[^\]]*\]")


def has_wildcard(glob: str) -> bool:
    """Return True if a mask can match more than itself."""
    return bool(spellings.WILDCARD.search(glob))


@lru_cache(maxsize=1 << 15)
def pattern(glob: str) -> re.Pattern[str]:
    """Compile a mask, with a cache. A policy that is read again has most of its earlier masks."""
    return re.compile(translate(glob))


def literal_ends(glob: str) -> tuple[str, str]:
    """Return the literal text before a mask's first wildcard, and that after its last."""
    first = spellings.WILDCARD.search(glob)
    return (glob[: first.start()], re.split(r"[*?\[\]]", glob)[-1]) if first else (glob, glob)


def without_brackets(glob: str) -> str:
    """Replace each ``[...]`` in a mask by ``?``."""
    return _BRACKET.sub("?", glob)


def shortest_match_length(glob: str) -> int:
    """Return the length of the shortest text that a mask matches, in characters."""
    return len(without_brackets(glob).replace("*", ""))


def check_any(glob: str) -> MaskProblem | None:
    """Check a mask for problems that do not depend on its key."""
    if not glob:
        return "an empty mask matches nothing", 'Leave the key out for "any", or write "*"'
    if glob != glob.strip() or not glob.isprintable():
        return f"{glob!r} begins or ends with white space, or holds a control character", "Remove it"
    if "[" in _BRACKET.sub("", glob):
        return f'"{glob}" has a [ without its ]', "Close it, or write [[] for the character itself"
    if "[" in glob and "(?!)" in translate(glob):
        return f'"{glob}" holds a range that is empty and can never match', "Write the range from low to high"
    if re.search(r"\{[^{}]*,[^{}]*\}", glob):
        return f'"{glob}" can never match: braces are not wildcards', "Write a list with one mask for each"
    return None


def check_device(glob: str) -> MaskProblem | None:
    """Check a device mask for paths of no device, and for links whose target only udev knows."""
    if has_wildcard(glob[:1]) or not glob.startswith("/"):
        return None
    if glob.startswith(("/dev/disk/", "/dev/block/")):
        if len(spellings.interpret_mask(glob).surely) > 1:
            return None
        remedy = _LINKS.get(glob.split("/")[3], _NAME_IT)
        return f'"{glob}" can never match: this link does not say which LUN it leads to', remedy
    if not glob.startswith("/dev/"):
        return f'"{glob}" can never match: it is the path of no device', _NAME_IT
    return None


def check_fstype(glob: str) -> MaskProblem | None:
    """Check a mask for a filesystem type, which is one word of /proc/filesystems."""
    if "/" in glob or " " in glob or "," in glob:
        return f'"{glob}" can never match: a type is one word', 'Write a list: ["ext4", "xfs"]'
    return None


def check_target(glob: str) -> MaskProblem | None:
    """Check a mask for a mount point, which is absolute and normalized."""
    if not glob.startswith(("/", "*", "?", "[")):
        return f'"{glob}" can never match: a mount point is an absolute path', f'Write "/{glob}"'
    if len(glob) > 1 and glob.endswith("/"):
        return f'"{glob}" can never match: it ends with a slash', f'Write "{glob.rstrip("/") or "/"}"'
    if re.search(r"//|/\.\.?(/|$)", glob):
        return f'"{glob}" can never match: it is not a normalized path', "Write it without //, /./ and /../"
    return None


def check_unit(glob: str) -> MaskProblem | None:
    """Check a mask for a systemd unit, whose name has a suffix."""
    if not has_wildcard(glob) and "." not in glob:
        return f'"{glob}" can never match: a unit has a suffix', f'Write "{glob}.service"'
    if "/" in glob:
        return (
            f'"{glob}" can never match: a unit is a name, not a path',
            "Write the name as systemctl shows it",
        )
    return None


def check_exe(glob: str) -> MaskProblem | None:
    """Check a mask for an executable, which is an absolute path."""
    if not glob.startswith(("/", "*", "?", "[")):
        return (
            f'"{glob}" can never match: an executable is an absolute path',
            'Write "/usr/bin/..." or "*/..."',
        )
    return None


def check_comm(glob: str) -> MaskProblem | None:
    """Check a mask for a command name, of which the kernel keeps fifteen characters."""
    if shortest_match_length(glob) > COMM_LENGTH:
        return (
            f'"{glob}" can never match: the kernel keeps {COMM_LENGTH} characters of a command name',
            f'Write "{glob[:COMM_LENGTH]}", or use exe',
        )
    return None


def covers(wide: str, narrow: str) -> bool:
    """Return True if ``wide`` surely matches all that ``narrow`` matches.

    False proves nothing: it is for warnings.
    """
    if wide in ("*", narrow):
        return True
    if not has_wildcard(narrow):
        return bool(pattern(wide).match(narrow))
    head = wide[:-1]
    return wide.endswith("*") and not has_wildcard(head) and narrow.startswith(head)
