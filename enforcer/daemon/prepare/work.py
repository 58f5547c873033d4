# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands of each kind of step, and how to tell that there is nothing to do.

What the options mean: systemctl(1), lvchange(8), iscsiadm(8), drbdadm(8), mount(8), as in Debian 12 and 13.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from enforcer.daemon.prepare import logins
from enforcer.daemon.prepare.commands import Command, Commands, StepFailed, named, shown
from enforcer.linux.processes.trusted_programs import untrusted
from enforcer.policy.steps import OF_THE_MOUNT, Step, StepKind, filled
from enforcer.storage import mounts
from enforcer.storage.identity.names import lvm_names
from enforcer.util.redact import without_login

SESSION = "iscsi "  # how the names of what such a step brings begin
_OF_THE_SITE = "run"  # the first word of what a program of the site brings
_LOOK_S = 10.0  # for a command that only looks


@dataclass(frozen=True, slots=True)
class Work:
    """What one step does for one mount."""

    brings: str  # names what it brings, in whichever way another rule says it
    do: Command
    undo: Command
    within_s: float
    done: Callable[[], bool] | None = None  # reads a file
    done_if: Command = ()  # or a command that exits with 0 if there is nothing to do
    says: str = ""  # what that command has to print first
    again: bool = False  # is tried until its time is over, for what it needs may just be coming
    unit: str = ""  # that it starts
    login: logins.Login | None = None  # does ``do`` and ``undo`` portal by portal

    @property
    def can_tell(self) -> bool:
        """True if it can tell whether there is something to do."""
        return self.done is not None or bool(self.done_if)

    async def is_done(self, commands: Commands) -> bool:
        """Whether there is nothing to do. Raises StepFailed."""
        if self.done is not None:
            return self.done()
        if not self.done_if:
            return False
        ended = await commands.run(self.done_if, min(_LOOK_S, self.within_s), ours=is_ours(self.brings))
        return not ended.code and ended.said.startswith(self.says)

    def __str__(self) -> str:
        return named(self.do, ours=is_ours(self.brings))


def is_ours(brings: str) -> bool:
    """Tell whether we build the commands of a step. Those of a site may have a password as an argument."""
    return not brings.startswith(f"{_OF_THE_SITE} ")


def work_of(step: Step, names: Mapping[str, str]) -> Work:
    """``names``: ``source`` and ``target`` of the mount, as it gave them, and its ``volume``, if that is known.

    Raises StepFailed.
    """
    word = step.words[0]
    match step.kind:
        case StepKind.UNIT:
            active = ("systemctl", "is-active", "--quiet", "--", word)
            start, stop = (("systemctl", verb, "--", word) for verb in ("start", "stop"))
            return Work(f"unit {word}", start, stop, step.within_s, done_if=active, unit=word)
        case StepKind.LVM:
            volume = names.get("volume") or _volume(names.get("source", "")) if word == OF_THE_MOUNT else word
            on, off = (("lvchange", "--activate", value, volume) for value in "yn")
            return Work(f"lvm {volume}", on, off, step.within_s, lambda: os.path.lexists(f"/dev/{volume}"), again=True)
        case StepKind.ISCSI:
            up, down = (logins.command(word, step.portal, verb) for verb in ("--login", "--logout"))
            login = logins.Login(word, step.portal)
            return Work(f"{SESSION}{word.lower()}", up, down, step.within_s, login.is_done, login=login)
        case StepKind.DRBD:
            role, up, down = (("drbdadm", verb, word) for verb in ("role", "primary", "secondary"))
            return Work(f"drbd {word}", up, down, step.within_s, done_if=role, says="Primary")
        case StepKind.MOUNT:
            brings, up, down = f"mount {os.path.normpath(word)}", ("mount", "--", word), ("umount", "--", word)
            return Work(brings, up, down, step.within_s, lambda: _is_mounted(word))
        case StepKind.RUN:
            run, undo, done = (_program(words, names) for words in (step.words, step.undo, step.done))
            return Work(shlex.join((_OF_THE_SITE, *run, *undo)), run, undo, step.within_s, done_if=done)


def _program(words: tuple[str, ...], names: Mapping[str, str]) -> Command:
    """Raises StepFailed."""
    if not words:
        return ()
    if what := untrusted(words[0]):
        raise StepFailed(f"{named(words)} {what}")
    try:
        return filled(words, names, _is_plain)
    except ValueError as error:
        raise StepFailed(str(error)) from None


def _is_plain(name: str) -> bool:
    """No program takes it for an option."""
    return bool(name) and not name.startswith("-")


def _volume(source: str) -> str:
    """``group/volume`` of a device path, whichever of its two forms it has. Raises StepFailed."""
    if source.startswith("/dev/mapper/") and (parts := lvm_names(source.removeprefix("/dev/mapper/"))):
        return f"{parts[0]}/{parts[1]}"
    group, slash, volume = source.removeprefix("/dev/").partition("/")
    if source.startswith("/dev/") and slash and "/" not in volume and _is_plain(group) and _is_plain(volume):
        return f"{group}/{volume}"
    raise StepFailed(f"{shown((without_login(source),))} names no logical volume")


def _is_mounted(target: str) -> bool:
    wanted = os.fsencode(os.path.normpath(target))
    return any(mount.target == wanted for mount in mounts.read(Path("/proc/self/mountinfo")))
