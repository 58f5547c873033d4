# SPDX-License-Identifier: GPL-2.0-or-later
"""The key ``prepare`` of a rule: a list of steps that run before a mount.

No step is a line for a shell. Names from the mount reach a program of the site as single arguments. Nothing here
formats or repairs a filesystem, so programs that do are refused while the policy is read.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from fnmatch import fnmatchcase
from pathlib import PurePosixPath
from string import Formatter

from enforcer.policy.fields import TomlTable, suggest

MAX_STEPS = 16
DEFAULT_TIMEOUT_S = 30.0
MAX_TIMEOUT_S = 600.0
NAMES = ("source", "target", "device")  # what a program of the site may be passed; device: another word for source
EVENT_NAMES = (*NAMES, "event", "fstype", "node", "rule")  # and one that runs for an event
OF_THE_MOUNT = "activate"  # as the value of ``lvm``: the volume that is about to be mounted


class StepKind(StrEnum):
    """The key that gives a step's kind; its value is the step's object."""

    UNIT = "unit"  # start a unit of systemd
    LVM = "lvm"  # activate a logical volume
    ISCSI = "iscsi"  # log in to a target
    DRBD = "drbd"  # make a resource primary here
    MOUNT = "mount"  # mount what fstab has for a mount point
    RUN = "run"  # a program of the site


KINDS = tuple(str(kind) for kind in StepKind)
KEYS = (*KINDS, "portal", "undo", "done", "timeout")


@dataclass(frozen=True, slots=True)
class PrepareStep:
    """One step. ``words`` is its object; for ``run`` the program and its arguments."""

    kind: StepKind
    words: tuple[str, ...]
    within_s: float = DEFAULT_TIMEOUT_S
    undo: tuple[str, ...] = ()  # of ``run``: the program that undoes it
    done: tuple[str, ...] = ()  # of ``run``: a program that exits with 0 if there is nothing to do
    portal: str = ""  # of ``iscsi``; empty for every portal that the node database has for the target


# What a value has to look like, and what to write in its place.
_SHAPES: dict[StepKind, tuple[str, str]] = {
    # systemd.unit(5), "Unit names"
    StepKind.UNIT: (r"(?!-)[A-Za-z0-9:_.\\@-]{1,255}", 'Write the name of a unit, as "iscsi-login@san1.service"'),
    # lvm(8), "VALID NAMES"
    StepKind.LVM: (
        r"activate|(?!-)[A-Za-z0-9+_.-]{1,127}/(?!-)[A-Za-z0-9+_.-]{1,127}",
        'Write "group/volume", or "activate" for the volume that is mounted',
    ),
    # RFC 3720, 3.2.6. Real targets also have capitals and "_", and iscsiadm takes a name only as it is spelled.
    StepKind.ISCSI: (
        r"(?i:iqn|eui|naa)\.[\w:.-]{1,219}",
        'Write the name of the target, as "iqn.2026-01.org.san:lun1"',
    ),
    StepKind.DRBD: (r"(?!-)[A-Za-z0-9_.+-]{1,255}", "Write the name of the resource, as drbdadm status prints it"),
    StepKind.MOUNT: (r"/[^\0]*", "Write a mount point of fstab"),
}
_PORTAL = re.compile(r"(?!-)[A-Za-z0-9.:%\[\]_-]{1,255}(?:,-?[0-9]{1,5})?")  # as "iscsiadm -m node" lists it
_FORBIDDEN_PROGRAMS = (
    *("mkfs*", "mke2fs", "mkswap", "mkdosfs", "wipefs", "blkdiscard", "dd", "shred"),
    *("sgdisk", "sfdisk", "fdisk", "parted"),
    *("fsck*", "e2fsck", "xfs_repair", "btrfsck", "pvcreate", "vgcreate", "lvcreate", "lvremove", "vgremove"),
)
_ONLY_FOR: dict[str, tuple[StepKind, object]] = {  # each with the value that says nothing
    "portal": (StepKind.ISCSI, ""),
    "undo": (StepKind.RUN, []),
    "done": (StepKind.RUN, []),
}
_SHELLS = ("sh", "bash", "dash", "zsh", "ksh", "busybox")


def read(fields: TomlTable, key: str = "prepare") -> tuple[PrepareStep, ...]:
    """Read the steps of a rule. Errors are recorded as problems of the document."""
    if not fields.has(key):
        return ()
    value = fields.data[key]
    if isinstance(value, dict):
        value = [value]
    if not isinstance(value, list):
        fields.problem(key, f'"{key}" must be a list of steps', 'Write [{ unit = "x.service" }]')
        return ()
    if len(value) > MAX_STEPS:
        fields.problem(key, f'"{key}" has more than {MAX_STEPS} steps', "Put them into one unit or program")
        return ()
    steps = []
    for index, data in enumerate(value):
        if isinstance(data, dict):
            step = _step(TomlTable(fields.document, (*fields.path, key, index), data, KEYS))
            steps += [step] if step else []
        else:
            fields.problem((key, index), "a step must be a table", 'Write { unit = "x.service" }')
    return tuple(steps)


def _step(fields: TomlTable) -> PrepareStep | None:
    kinds = [kind for kind in StepKind if fields.has(kind)]
    if len(kinds) != 1:
        what = "a step does one thing" if kinds else "the step does nothing"
        fields.problem(kinds[1] if kinds else (), what, f"Name one of {', '.join(KINDS)}")
        return None
    (kind,) = kinds
    for key, (only, nothing) in _ONLY_FOR.items():
        if fields.has_value(key, nothing) and kind is not only:
            fields.problem(key, f'"{key}" belongs to "{only}", not to "{kind}"', "Remove it")
    within_s = fields.duration("timeout", DEFAULT_TIMEOUT_S, minimum=0.1, maximum=MAX_TIMEOUT_S)
    if kind is StepKind.RUN:
        undo, done = read_program(fields, "undo"), read_program(fields, "done")
        return PrepareStep(kind, read_program(fields, "run"), within_s, undo, done)
    return PrepareStep(kind, (_value(fields, kind),), within_s, portal=_portal(fields))


def _value(fields: TomlTable, kind: StepKind) -> str:
    text = fields.string(kind)
    if kind is StepKind.LVM:
        text = text.removeprefix("lv:").removeprefix("/dev/")
    shape, remedy = _SHAPES[kind]
    if not re.fullmatch(shape, text) or not text.isprintable():
        if isinstance(fields.data[kind], str):
            fields.problem(kind, f'"{kind}" cannot be {text!r}', remedy)
        return text
    return f"{text}.service" if kind is StepKind.UNIT and "." not in text else text  # as systemctl takes it


def _portal(fields: TomlTable) -> str:
    text = fields.string("portal")
    if text and not _PORTAL.fullmatch(text):
        fields.problem("portal", f'"portal" cannot be {text!r}', 'Write an address, as "192.0.2.1:3260"')
    return text


def read_program(fields: TomlTable, key: str, names: Collection[str] = NAMES) -> tuple[str, ...]:
    """Read a program of the site with its arguments, which may hold these names in braces."""
    words = fields.strings(key) if key == StepKind.RUN else fields.any_strings(key)
    if not words:
        return ()
    path = words[0]
    name = PurePosixPath(path).name
    if not path.startswith("/"):
        fields.problem(
            key, f"{path!r} is not the path of a program", "Give the full path, such as /usr/local/sbin/ready"
        )
    elif any(fnmatchcase(name, never) for never in _FORBIDDEN_PROGRAMS):
        fields.problem(key, f"{name} changes what is on a disk: no rule may do that", "Run it by hand")
    elif name in _SHELLS and any(re.fullmatch(r"-\w*c", word) for word in words[1:]):
        fields.problem(
            key, f'"{key}" must not be a shell command line', "Write a script with its own first line, and name it here"
        )
    for index, word in enumerate(words):
        if "\0" in word:
            fields.problem((key, index), "an argument cannot hold a zero byte", "Remove it")
        elif finding := argument_problem(word, names):
            fields.problem((key, index), *finding)
    return words


def argument_problem(word: str, names: Collection[str] = NAMES) -> tuple[str, str] | None:
    """Return the problem and remedy of an argument that may hold ``{target}``, or None."""
    try:
        parts = list(Formatter().parse(word))
    except ValueError:
        return f"a brace in {word!r} is not closed", "Write {{ or }} for a brace itself"
    for _, name, spec, conversion in parts:
        if name is not None and (name not in names or spec or conversion):
            return f'{word!r} has an unknown "{{{name}}}"', suggest(name, names)
    return None


def fill_arguments(words: tuple[str, ...], names: Mapping[str, str], is_safe: Callable[[str], bool]) -> tuple[str, ...]:
    """Fill the names of one mount into the arguments. A value is never expanded again.

    Raises ValueError, with the reason, if ``is_safe`` rejects a value.
    """
    return tuple(_fill(word, names, is_safe) for word in words)


def _fill(word: str, names: Mapping[str, str], is_safe: Callable[[str], bool]) -> str:
    text = []
    for literal, name, _, _ in Formatter().parse(word):
        text.append(literal)
        if name is not None:
            value = names.get("source" if name == "device" else name, "")
            if not value and not is_safe(value):
                raise ValueError(f"the mount does not provide its {name}; enforcer mount does")
            if not is_safe(value):
                raise ValueError(f"the {name} of the mount cannot be passed to a program")
            text.append(value)
    return "".join(text)
