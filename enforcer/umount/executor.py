# SPDX-License-Identifier: GPL-2.0-or-later
"""Executes a plan step by step, and undoes everything if a step fails.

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
from subprocess import TimeoutExpired

from enforcer.linux.processes.run import run_without_kill
from enforcer.linux.processes.trusted_programs import PREPARING
from enforcer.storage import mounts
from enforcer.storage.mounts import Mount
from enforcer.umount.plan import Command, DoneCondition, UmountPlan, UmountStep, shown
from enforcer.umount.saved_mount import SavedMount
from enforcer.umount.users import managers
from enforcer.umount.users.lookup import look_up
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import from_bytes

_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
_POLL_S = 0.3
_MAX_OUTPUT_BYTES = 2048  # bytes of what a command says


@dataclass(slots=True)
class UmountOutcome:
    """The result of an umount.

    ``why`` is empty if the filesystem is unmounted. All texts are escaped.
    """

    why: str = ""
    users: tuple[str, ...] = ()  # the blockers when an umount failed
    undone: list[str] = field(default_factory=list)  # commands that have taken something back
    left: list[str] = field(default_factory=list)  # commands that would take back what is still stopped


class UmountStepFailed(Exception):
    """A step has failed. The message is one clause."""


class UmountStepHangs(UmountStepFailed):
    """A step has timed out and may still complete, so nothing may be restarted now."""


class PlanExecutor:
    """Executes the steps of a plan, and can undo them.

    ``report`` receives each command. ``is_interrupted`` is true when no further step is wanted. ``find_blockers`` lists
    the present blockers. Each step gets at least ``min_timeout_s`` seconds, however short its own limit is.
    """

    def __init__(
        self,
        report: Callable[[str], None],
        is_interrupted: Callable[[], bool],
        find_blockers: Callable[[], tuple[str, ...]],
        min_timeout_s: float = 0.0,
    ) -> None:
        self._report, self._is_interrupted, self._find_blockers, self._min_timeout_s = (
            report,
            is_interrupted,
            find_blockers,
            min_timeout_s,
        )
        self._done: list[tuple[UmountStep, SavedMount | None]] = []

    def carry_out(self, plan: UmountPlan) -> UmountOutcome:
        """Execute all steps, or undo them if one fails."""
        outcome = self._run_steps(plan, plan.steps)
        self.release()
        return outcome

    def stop_blockers(self, plan: UmountPlan, top: int) -> UmountOutcome:
        """Execute all steps but the umount of the mount ``top``, which the caller of umount(2) does.

        Call :meth:`release` or :meth:`undo` afterwards. That caller already waits in umount(2), so the mount is in use
        meanwhile. Whoever else is to unmount it, such as Pacemaker, can only finish when the caller does.
        """
        return self._run_steps(replace(plan, mounts=()), tuple(step for step in plan.steps if step.mount != top))

    def release(self) -> None:
        """Release the saved mounts, when nothing will be undone."""
        for _, kept in self._done:
            if kept is not None:
                kept.release()

    def undo(self) -> UmountOutcome:
        """Undo the steps in reverse order.

        A failure is reported, and the rest is still undone.
        """
        outcome = UmountOutcome()
        self._undo(outcome)
        return outcome

    def _run_steps(self, plan: UmountPlan, steps: Sequence[UmountStep]) -> UmountOutcome:
        outcome, step = UmountOutcome(), plan.steps[0]
        try:
            for step in steps:
                if self._is_interrupted():
                    raise UmountStepFailed("it was interrupted")
                if step.mount:
                    self._umount(step, keep=step is not plan.steps[-1])
                elif step.waits and steps is not plan.steps:
                    self._wait_until_unused(step.within_s)
                else:
                    self._done.append((step, None))  # a stop that fails may have stopped a part
                    self._stop(step)
            if left := [mount.shown_target for number in plan.mounts if (mount := find_mount(number))]:
                raise UmountStepFailed(f"{left[0]} is still mounted")
        except UmountStepHangs as error:
            outcome.why = str(error)
            outcome.left = [shown(command) for step, _ in reversed(self._done) for command in step.undo]
        except Exception as error:  # whatever it is, nothing may stay stopped for it
            outcome.why = str(error) or type(error).__name__
            if step is plan.steps[-1] or step.mount:
                with contextlib.suppress(Exception):
                    outcome.users = self._find_blockers()
            self._undo(outcome)
        else:
            outcome.left = [shown(command) for step, _ in reversed(self._done) for command in step.undo]
        return outcome

    def _stop(self, step: UmountStep) -> None:
        """Run a stop command, and wait for its effect.

        Ctrl-C does not end the wait: only a machine that is off can be started again. Raises UmountStepFailed.
        """
        within_s = max(step.within_s, self._min_timeout_s)
        end_s = time.monotonic() + within_s
        self._command(step.command, within_s)
        while step.until and not _is_met(step.until, within_s):
            if time.monotonic() > end_s:
                raise UmountStepFailed(
                    f"{shown(step.command)} has had no effect within {within_s:g} s, but may have later"
                )
            time.sleep(_POLL_S)

    def _wait_until_unused(self, within_s: float) -> None:
        """Wait until no blocker is left.

        Raises UmountStepFailed.
        """
        end_s = time.monotonic() + within_s
        while users := self._find_blockers():
            if self._is_interrupted() or time.monotonic() > end_s:
                raise UmountStepFailed(f"{users[0]} does not end")
            time.sleep(_POLL_S)

    def _umount(self, step: UmountStep, *, keep: bool) -> None:
        """Unmount one mount, and with ``keep`` save it for an undo.

        Raises UmountStepFailed.
        """
        mount = find_mount(step.mount)
        if mount is None:
            return  # who was stopped had it mounted, and has unmounted it
        try:
            on_top = look_up(mount.target).mount
        except BlockingIOError:
            on_top = step.mount  # it lies behind a server that would have to be asked
        except OSError as error:
            raise UmountStepFailed(f"{mount.shown_target}: {error.strerror}") from None
        if on_top != step.mount:
            raise UmountStepFailed(f"{mount.shown_target} is hidden below another mount")
        try:
            kept = SavedMount(mount.target) if keep else None
        except OSError as error:
            raise UmountStepFailed(
                f"{mount.shown_target} could not be mounted again as it is: {error.strerror}"
            ) from None
        try:
            self._command(step.command, step.within_s)
        except UmountStepFailed as error:
            if find_mount(step.mount) is not None:
                if kept is not None:
                    kept.release()
                raise
            self._report(f"{mount.shown_target} is unmounted, although {error}")
        self._done.append((step, kept))

    def _command(self, command: Command, within_s: float) -> None:
        """Report a command, and run it.

        Raises UmountStepFailed.
        """
        self._report(shown(command))
        run_command(command, within_s)

    def _undo(self, outcome: UmountOutcome) -> None:
        """Undo the steps in reverse order.

        A failure is reported, and the rest is still undone.
        """
        for step, kept in reversed(self._done):
            if kept is not None:
                try:
                    kept.restore()
                    outcome.undone.append(f"{step.command[-1]!a} is mounted again")
                except OSError as error:
                    outcome.left.append(f"mount {shown(step.command[-1:])} # {error.strerror}")
            for command in step.undo:
                try:
                    self._command(command, max(step.within_s, self._min_timeout_s))
                    outcome.undone.append(shown(command))
                except (UmountStepFailed, OSError) as error:
                    self._report(str(error))
                    outcome.left.append(shown(command))


def run_command(command: Command, within_s: float) -> None:
    """Run a command, without ever killing it.

    Raises UmountStepFailed.
    """
    try:
        code, output = run_without_kill(
            command, within_s, env={"PATH": _PATH, "LC_ALL": "C", PREPARING: "1"}, keep=_MAX_OUTPUT_BYTES
        )
    except TimeoutExpired:
        kind = UmountStepHangs if command[0] == "umount" else UmountStepFailed
        raise kind(f"{shown(command)} does not end within {within_s:g} s") from None
    except OSError as error:
        raise UmountStepFailed(f"{command[0]}: {error.strerror}") from None
    if code:
        text = from_bytes(output.strip().replace(b"\n", b"; "))
        raise UmountStepFailed(f"{shown(command)} fails: {text or f'exit code {code}'}")


def _is_met(until: DoneCondition, within_s: float) -> bool:
    try:
        return from_bytes(managers.output(until.command, within_s).strip()) == until.output
    except EnforcerError:  # Ctrl-C reaches this command, too
        return False


def find_mount(number: int) -> Mount | None:
    """Find a mount of this namespace by its id."""
    table = mounts.read(Path("/proc/self/mountinfo"))
    return next((mount for mount in table if mount.id == number), None)


def leave_directory() -> None:
    """Change to the root directory, so that this process does not block the umount."""
    os.chdir("/")
