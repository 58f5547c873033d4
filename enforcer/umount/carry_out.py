# SPDX-License-Identifier: GPL-2.0-or-later
"""Carries a plan out, step by step, and takes everything back if a step fails.

Commands run in a session of their own, so that Ctrl-C on the terminal does not reach them. One that takes too long is
left alone: nothing is ever killed here.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from enforcer.linux.processes.run import TimeoutExpired, run_unkilled
from enforcer.linux.processes.trusted_programs import PREPARING
from enforcer.storage import mounts
from enforcer.storage.mounts import Mount
from enforcer.umount.kept import Kept
from enforcer.umount.plan import Command, Plan, Step, Until, shown
from enforcer.umount.users import managers
from enforcer.umount.users.lookup import look_up
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import from_bytes

_PLACES = "/usr/sbin:/usr/bin:/sbin:/bin"
_POLL_S = 0.3
_SAID = 2048  # bytes of what a command says


@dataclass(slots=True)
class Outcome:
    """``why`` is empty if the filesystem is unmounted. All texts are escaped."""

    why: str = ""
    users: tuple[str, ...] = ()  # who was in the way when an umount failed
    undone: list[str] = field(default_factory=list)  # commands that have taken something back
    left: list[str] = field(default_factory=list)  # commands that would take back what is still stopped


class Failed(Exception):
    """A step did not do what it should; one clause."""


class Hangs(Failed):
    """It may still be done later, so nothing may be started again now."""


class Run:
    """``tell`` hears of each command; ``ended`` says that no further step is wanted; ``who``: is in the way now.

    ``least_s``: each step has at least so many seconds, however short its own limit is.
    """

    def __init__(
        self,
        tell: Callable[[str], None],
        ended: Callable[[], bool],
        who: Callable[[], tuple[str, ...]],
        least_s: float = 0.0,
    ) -> None:
        self._tell, self._ended, self._who, self._least_s = tell, ended, who, least_s
        self._done: list[tuple[Step, Kept | None]] = []

    def carry_out(self, plan: Plan) -> Outcome:
        """All steps, or none of them in the end."""
        outcome = self._go(plan, plan.steps)
        self.let_go()
        return outcome

    def clear_way(self, plan: Plan, top: int) -> Outcome:
        """All but the last umount, that of the mount ``top``, which somebody else does. Then :meth:`let_go`, or
        :meth:`take_back`.

        He has called umount(2) already, so the mount is in use as long as he waits. Whoever else is to unmount it, such
        as Pacemaker, can only end when he does.
        """
        return self._go(replace(plan, mounts=()), tuple(step for step in plan.steps if step.mount != top))

    def let_go(self) -> None:
        """Nothing will be taken back."""
        for _, kept in self._done:
            if kept is not None:
                kept.let_go()

    def take_back(self) -> Outcome:
        """In reverse. What fails is said, and the rest is taken back all the same."""
        outcome = Outcome()
        self._take_back(outcome)
        return outcome

    def _go(self, plan: Plan, steps: Sequence[Step]) -> Outcome:
        outcome, step = Outcome(), plan.steps[0]
        try:
            for step in steps:
                if self._ended():
                    raise Failed("it was interrupted")
                if step.mount:
                    self._umount(step, keep=step is not plan.steps[-1])
                elif step.waits and steps is not plan.steps:
                    self._until_unused(step.within_s)
                else:
                    self._done.append((step, None))  # a stop that fails may have stopped a part
                    self._stop(step)
            if left := [mount.shown_target for number in plan.mounts if (mount := mounted(number))]:
                raise Failed(f"{left[0]} is still mounted")
        except Hangs as error:
            outcome.why = str(error)
            outcome.left = [shown(command) for step, _ in reversed(self._done) for command in step.undo]
        except Exception as error:  # whatever it is, nothing may stay stopped for it
            outcome.why = str(error) or type(error).__name__
            if step is plan.steps[-1] or step.mount:
                with contextlib.suppress(Exception):
                    outcome.users = self._who()
            self._take_back(outcome)
        else:
            outcome.left = [shown(command) for step, _ in reversed(self._done) for command in step.undo]
        return outcome

    def _stop(self, step: Step) -> None:
        """Ctrl-C does not end the wait: only a machine that is off can be started again. Raises Failed."""
        within_s = max(step.within_s, self._least_s)
        end_s = time.monotonic() + within_s
        self._command(step.command, within_s)
        while step.until and not _holds(step.until, within_s):
            if time.monotonic() > end_s:
                raise Failed(f"{shown(step.command)} has had no effect within {within_s:g} s, but may have later")
            time.sleep(_POLL_S)

    def _until_unused(self, within_s: float) -> None:
        """Raises Failed."""
        end_s = time.monotonic() + within_s
        while users := self._who():
            if self._ended() or time.monotonic() > end_s:
                raise Failed(f"{users[0]} does not end")
            time.sleep(_POLL_S)

    def _umount(self, step: Step, *, keep: bool) -> None:
        """Raises Failed."""
        mount = mounted(step.mount)
        if mount is None:
            return  # who was stopped had it mounted, and has unmounted it
        try:
            on_top = look_up(mount.target).mount
        except BlockingIOError:
            on_top = step.mount  # it lies behind a server that would have to be asked
        except OSError as error:
            raise Failed(f"{mount.shown_target}: {error.strerror}") from None
        if on_top != step.mount:
            raise Failed(f"{mount.shown_target} is hidden below another mount")
        try:
            kept = Kept(mount.target) if keep else None
        except OSError as error:
            raise Failed(f"{mount.shown_target} could not be mounted again as it is: {error.strerror}") from None
        try:
            self._command(step.command, step.within_s)
        except Failed as error:
            if mounted(step.mount) is not None:
                if kept is not None:
                    kept.let_go()
                raise
            self._tell(f"{mount.shown_target} is unmounted, although {error}")
        self._done.append((step, kept))

    def _command(self, command: Command, within_s: float) -> None:
        """Raises Failed."""
        self._tell(shown(command))
        run_command(command, within_s)

    def _take_back(self, outcome: Outcome) -> None:
        """In reverse. What fails is said, and the rest is taken back all the same."""
        for step, kept in reversed(self._done):
            if kept is not None:
                try:
                    kept.put_back()
                    outcome.undone.append(f"{step.command[-1]!a} is mounted again")
                except OSError as error:
                    outcome.left.append(f"mount {shown(step.command[-1:])} # {error.strerror}")
            for command in step.undo:
                try:
                    self._command(command, max(step.within_s, self._least_s))
                    outcome.undone.append(shown(command))
                except (Failed, OSError) as error:
                    self._tell(str(error))
                    outcome.left.append(shown(command))


def run_command(command: Command, within_s: float) -> None:
    """Raises Failed."""
    try:
        code, said = run_unkilled(command, within_s, env={"PATH": _PLACES, "LC_ALL": "C", PREPARING: "1"}, keep=_SAID)
    except TimeoutExpired:
        kind = Hangs if command[0] == "umount" else Failed
        raise kind(f"{shown(command)} does not end within {within_s:g} s") from None
    except OSError as error:
        raise Failed(f"{command[0]}: {error.strerror}") from None
    if code:
        text = from_bytes(said.strip().replace(b"\n", b"; "))
        raise Failed(f"{shown(command)} fails: {text or f'exit code {code}'}")


def _holds(until: Until, within_s: float) -> bool:
    try:
        return from_bytes(managers.output(until.command, within_s).strip()) == until.says
    except EnforcerError:  # Ctrl-C reaches this command, too
        return False


def mounted(number: int) -> Mount | None:
    """A mount of this namespace by its id."""
    table = mounts.read(Path("/proc/self/mountinfo"))
    return next((mount for mount in table if mount.id == number), None)


def leave_directory() -> None:
    """This process itself must not be in the way."""
    os.chdir("/")
