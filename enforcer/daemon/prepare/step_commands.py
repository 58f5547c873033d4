# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands of each kind of step, and the check that there is nothing to do.

What the options mean: systemctl(1), lvchange(8), iscsiadm(8), drbdadm(8), mount(8), as in Debian 12 and 13.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from enforcer.daemon.prepare import logins
from enforcer.daemon.prepare.commands import Argv, CommandRunner, StepFailed, format_command, safe_command_name
from enforcer.linux.processes.trusted_programs import untrusted_reason
from enforcer.policy.steps import OF_THE_MOUNT, PrepareStep, StepKind, fill_arguments
from enforcer.storage import mounts
from enforcer.storage.identity.names import lvm_names
from enforcer.util.redact import without_login

SESSION = "iscsi "  # how the names of what such a step brings begin
_SITE_PREFIX = "run"  # the first word of what a program of the site brings
_CHECK_S = 10.0  # for a command that only reads


@dataclass(frozen=True, slots=True)
class StepCommands:
    """The commands of one step for one mount."""

    brings: str  # names what it brings, in whichever way another rule says it
    do: Argv
    undo: Argv
    within_s: float
    done: Callable[[], bool] | None = None  # reads a file
    done_if: Argv = ()  # or a command that exits with 0 if there is nothing to do
    expected_output: str = ""  # what that command has to print first
    retry: bool = False  # is tried until its time is over, for what it needs may just be coming
    unit: str = ""  # that it starts
    login: logins.IscsiLogin | None = None  # does ``do`` and ``undo`` portal by portal

    @property
    def can_check_done(self) -> bool:
        """True if it can check whether there is something to do."""
        return self.done is not None or bool(self.done_if)

    async def is_done(self, commands: CommandRunner) -> bool:
        """Return True if there is nothing to do. Raises StepFailed."""
        if self.done is not None:
            return self.done()
        if not self.done_if:
            return False
        ended = await commands.run(self.done_if, min(_CHECK_S, self.within_s), ours=is_ours(self.brings))
        return not ended.code and ended.output_tail.startswith(self.expected_output)

    def __str__(self) -> str:
        return safe_command_name(self.do, ours=is_ours(self.brings))


def is_ours(brings: str) -> bool:
    """Return True if we build the commands of a step. Those of a site may have a password as an argument."""
    return not brings.startswith(f"{_SITE_PREFIX} ")


def commands_for(step: PrepareStep, names: Mapping[str, str]) -> StepCommands:
    """Build the commands of a step. Raises StepFailed.

    ``names`` has the ``source`` and ``target`` of the mount, as it gave them, and its ``volume``, if that is known.
    """
    word = step.words[0]
    match step.kind:
        case StepKind.UNIT:
            active = ("systemctl", "is-active", "--quiet", "--", word)
            start, stop = (("systemctl", verb, "--", word) for verb in ("start", "stop"))
            return StepCommands(f"unit {word}", start, stop, step.within_s, done_if=active, unit=word)
        case StepKind.LVM:
            volume = names.get("volume") or _volume(names.get("source", "")) if word == OF_THE_MOUNT else word
            on, off = (("lvchange", "--activate", value, volume) for value in "yn")
            return StepCommands(
                f"lvm {volume}", on, off, step.within_s, lambda: os.path.lexists(f"/dev/{volume}"), retry=True
            )
        case StepKind.ISCSI:
            up, down = (logins.iscsiadm_command(word, step.portal, verb) for verb in ("--login", "--logout"))
            login = logins.IscsiLogin(word, step.portal)
            return StepCommands(f"{SESSION}{word.lower()}", up, down, step.within_s, login.is_done, login=login)
        case StepKind.DRBD:
            role, up, down = (("drbdadm", verb, word) for verb in ("role", "primary", "secondary"))
            return StepCommands(f"drbd {word}", up, down, step.within_s, done_if=role, expected_output="Primary")
        case StepKind.MOUNT:
            brings, up, down = f"mount {os.path.normpath(word)}", ("mount", "--", word), ("umount", "--", word)
            return StepCommands(brings, up, down, step.within_s, lambda: _is_mounted(word))
        case StepKind.RUN:
            run, undo, done = (_site_command(words, names) for words in (step.words, step.undo, step.done))
            return StepCommands(shlex.join((_SITE_PREFIX, *run, *undo)), run, undo, step.within_s, done_if=done)


def _site_command(words: tuple[str, ...], names: Mapping[str, str]) -> Argv:
    """Fill in the command of a site's program, which must be trusted. Raises StepFailed."""
    if not words:
        return ()
    if problem := untrusted_reason(words[0]):
        raise StepFailed(f"{safe_command_name(words)} {problem}")
    try:
        return fill_arguments(words, names, _is_plain)
    except ValueError as error:
        raise StepFailed(str(error)) from None


def _is_plain(name: str) -> bool:
    """Return True if no program takes the name for an option."""
    return bool(name) and not name.startswith("-")


def _volume(source: str) -> str:
    """Return ``group/volume`` of a device path, in either of its two forms. Raises StepFailed."""
    if source.startswith("/dev/mapper/") and (parts := lvm_names(source.removeprefix("/dev/mapper/"))):
        return f"{parts[0]}/{parts[1]}"
    group, slash, volume = source.removeprefix("/dev/").partition("/")
    if source.startswith("/dev/") and slash and "/" not in volume and _is_plain(group) and _is_plain(volume):
        return f"{group}/{volume}"
    raise StepFailed(f"{format_command((without_login(source),))} names no logical volume")


def _is_mounted(target: str) -> bool:
    wanted = os.fsencode(os.path.normpath(target))
    return any(mount.target == wanted for mount in mounts.read(Path("/proc/self/mountinfo")))
