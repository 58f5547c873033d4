# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``umount TARGET``: stop all that blocks an umount, then unmount (docs/umount.md).

The plan comes first. It is executed if the user agrees on the terminal, or if a script names its digest, and only if it
is still the same by then. With ``--release``, the plan continues with the layers below.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from enforcer.cli.commands import uses
from enforcer.cli.release_site import LocalReleaseSite
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.frontend.paths import directories
from enforcer.model.findings import format_names
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused, UsageError
from enforcer.util.escape import for_terminal

if TYPE_CHECKING:
    from enforcer.storage.mounts import Mount
    from enforcer.umount.executor import UmountOutcome
    from enforcer.umount.plan import UmountPlan
    from enforcer.umount.planner import MountSnapshot
    from enforcer.umount.release_executor import ReleaseResult
    from enforcer.umount.stacks_below import StacksBelow

_DEFAULT_WAIT_S = 120.0
_DAEMON_TIMEOUT_S = 5.0  # for the answer of the daemon
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class _PlannedUmount(NamedTuple):
    """A plan, with the mounts and stacks that it is about.

    ``tops`` are the mounts of the filesystem. ``stacks`` are those below it, with ``--release``.
    """

    plan: UmountPlan
    tops: tuple[Mount, ...]
    stacks: StacksBelow | None = None


class _LeaseKeepers(NamedTuple):
    """The things that keep the lease after an umount without ``--release``, and how to stop them."""

    keeps: tuple[str, ...] = ()
    commands: tuple[str, ...] = ()


def run(options: Namespace, output: Output) -> int:
    if not options.wait > 0:
        raise UsageError("--wait takes seconds, more than 0", hint="enforcer umount --wait 300 /srv/db")
    if os.geteuid():
        raise PermissionRefused("only root can see all users of a filesystem, and unmount it", hint="sudo")
    planned = _plan(options)
    plan, keepers = planned.plan, _find_lease_keepers(planned, options)
    if options.plan:
        _show(plan, keepers, options, output)
        return Exit.OK
    asks = not options.confirm and not options.json and sys.stdin.isatty() and sys.stdout.isatty()
    if asks:
        _show(plan, keepers, options, output)
        if plan.blockers or not output.confirm("Do this?", choices="y/N"):
            return Exit.FAILURE
        digest = plan.digest
        planned = _plan(options)
        plan = planned.plan
    else:
        digest = options.confirm
    if not digest:
        _show(plan, keepers, options, output)
        raise UsageError("without a terminal, --confirm must name the plan", hint=_confirm_command(plan, options))
    if digest != plan.digest:
        _show(plan, keepers, options, output)
        raise EnforcerError("nothing was done: the plan differs from the confirmed one", hint="confirm the new one")
    if plan.blockers:
        _show(plan, keepers, options, output)
        raise EnforcerError("nothing was done: no step can stop one of its users", hint="see the plan")
    return _execute(planned, keepers, options, output)


def _confirm_command(plan: UmountPlan, options: Namespace) -> str:
    """Make the command that carries out a plan. Each of these options changes the digest."""
    from enforcer.umount.plan import shown

    words = [f"--{name}" for name in ("release", "migrate") if getattr(options, name)]
    words += [f"--wait={options.wait:g}"] * (options.wait != _DEFAULT_WAIT_S)
    return shown(("enforcer", "umount", *words, f"--confirm={plan.digest}", "--", options.target))


def _plan(options: Namespace) -> _PlannedUmount:
    from enforcer.umount import planner, target_mounts
    from enforcer.umount.plan import UmountPlan
    from enforcer.umount.stacks_below import ReleaseTarget, StacksBelow, unmounted_target

    scene = _scene()
    subject = uses.resolve_subject(options.target, scene.mounts, scene.root)
    site = LocalReleaseSite(ControlClient(options.socket), scene.root)
    if options.release and (below := unmounted_target(options.target, subject, scene, site)):
        stacks = StacksBelow(below, site, options.wait, scene.root)
        return _PlannedUmount(UmountPlan(for_terminal(options.target), (), release=stacks.plan(scene)), (), stacks)
    tops = target_mounts.find(options.target, subject, scene.mounts, scene.root, (directories() or {}).values())
    plan = planner.make(tops, scene, planner.UmountOptions(options.wait, options.migrate))
    if not options.release:
        return _PlannedUmount(plan, tops)
    stacks = StacksBelow(ReleaseTarget.from_mounts(tops, scene), site, options.wait, scene.root)
    return _PlannedUmount(replace(plan, release=stacks.plan(scene)), tops, stacks)


def _find_lease_keepers(planned: _PlannedUmount, options: Namespace) -> _LeaseKeepers:
    """Find what would keep the lease.

    It finds nothing if the daemon does not answer, because an umount needs no daemon.
    """
    from enforcer.umount.stacks_below import ReleaseTarget, StacksBelow

    if planned.stacks:
        return _LeaseKeepers()
    scene = _scene()
    below = ReleaseTarget.from_mounts(planned.tops, scene)
    with contextlib.suppress(EnforcerError):
        if not below.is_plain(scene.root):
            site = LocalReleaseSite(ControlClient(options.socket, timeout=_DAEMON_TIMEOUT_S), scene.root)
            stacks = StacksBelow(below, site, options.wait, scene.root)
            found = stacks.plan(scene)
            keeps = (*(f"{layer} still runs" for layer in found.layers), *found.keeps)
            return _LeaseKeepers(keeps, tuple(stacks.later_commands(found)))
    return _LeaseKeepers()


def _scene() -> MountSnapshot:
    from enforcer.umount.planner import MountSnapshot

    pids, mounts = uses.processes_and_mounts(Path("/"))
    return MountSnapshot(mounts, pids)


def _execute(planned: _PlannedUmount, keepers: _LeaseKeepers, options: Namespace, output: Output) -> int:
    from enforcer.umount import planner
    from enforcer.umount.executor import PlanExecutor, UmountOutcome, leave_directory

    def report(text: str) -> None:
        if not options.json:
            with contextlib.suppress(OSError):  # the terminal may be gone; what was begun is brought to its end
                output.line(text)
                sys.stdout.flush()

    plan, tops, stacks = planned
    leave_directory()
    if stacks:
        stacks.note_lines()
    with _deferred_signals() as received:
        run = PlanExecutor(report, lambda: bool(received), lambda: planner.find_blockers(tops, _scene()))
        outcome = run.carry_out(plan) if tops else UmountOutcome()
        alive = planner.still_alive(tops, _scene()) if tops and not outcome.why else ()
        if tops and not outcome.why:
            report(f"{plan.target} is unmounted")
        released = None
        if stacks and plan.release and not outcome.why:
            released = stacks.carry_out(plan.release, _scene, report, lambda: bool(received))
    is_kept = bool(released and released.keeps)
    if options.json:
        result = {**_outcome_as_json(outcome), "still_alive": alive, **_release_as_json(released)}
        output.json({"schema": 1, **as_json(plan, keepers.keeps), "outcome": result})
        return Exit.FAILURE if outcome.why or is_kept else Exit.OK
    if outcome.why:
        for user in outcome.users:
            report(f"in the way: {user}")
        for command in outcome.left:
            report(f"still to be done: {command}")
        raise EnforcerError(f"{plan.target} is not unmounted: {outcome.why}", hint=_undo_hint(outcome))
    if released is None or is_kept:
        for each in (*alive, *(released.keeps if released else keepers.keeps)):
            report(f"but its lease stays here for now: {each}")
    else:
        report(
            "its lease is released" if plan.release and plan.release.resources else "this node holds no lease for it"
        )
    for command in keepers.commands:
        report(f"to release it: {command}")
    for command in stacks.remount_commands() if stacks and not is_kept else ():
        report(f"to mount it again, on any node: {command}")
    for command in outcome.left:
        report(f"to undo it: {command}")
    if stacks and released and is_kept:
        left = f": {format_names(released.leases)}" if released.leases else ""
        hint = f"end that, and then: {stacks.retry_commands(options.target)}"
        raise EnforcerError(f"the lease of {plan.target} is not released{left}", hint=hint)
    return Exit.OK


def _undo_hint(outcome: UmountOutcome) -> str:
    if outcome.left:
        return "not everything runs again: see the commands above"
    return "what was stopped runs again" if outcome.undone else "nothing was stopped"


@contextlib.contextmanager
def _deferred_signals() -> Iterator[list[int]]:
    """Collect the signals that would end this process, instead of acting on them."""
    received: list[int] = []
    noted = [number for number in _SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, lambda each, _: received.append(each)) for number in noted}
    try:
        yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _show(plan: UmountPlan, keepers: _LeaseKeepers, options: Namespace, output: Output) -> None:
    if options.json:
        output.json({"schema": 1, **as_json(plan, keepers.keeps), "outcome": None})
        return
    for line in as_text(plan, keepers.keeps):
        output.line(line)
    sys.stdout.flush()


def as_text(plan: UmountPlan, lease_keepers: Sequence[str] = ()) -> Iterator[str]:
    """Yield the plan as text. ``lease_keepers`` is what keeps the lease, for a plan without a release."""
    from enforcer.umount.plan import shown

    yield f"To {' and '.join(['unmount'] * bool(plan.steps) + ['release'] * bool(plan.release))} {plan.target}:"
    for number, step in enumerate(plan.all_steps, 1):
        yield f"  {number}. {shown(step.command)}   (at most {step.within_s:g} s)"
        yield from (f"       {each}" for each in step.affects)
    if plan.release and not plan.release.keeps:
        yield (
            "  then wait until its lease is released" if plan.release.resources else "  this node holds no lease for it"
        )
    yield from (f"  not seen: {each}" for each in plan.notes)
    if plan.blockers:
        yield "It cannot be done while these are in the way:"
        yield from (f"  {each}" for each in plan.blockers)
    if keeps := plan.release.keeps if plan.release else lease_keepers:
        yield "As things are now, its lease will stay here:"
        yield from (f"  {each}" for each in keeps)
        yield from () if plan.release else ["  --release also stops the layers that are unused"]
    yield f"plan {plan.digest}"


def as_json(plan: UmountPlan, lease_keepers: Sequence[str] = ()) -> dict[str, object]:
    """Make the form that enforcer(8) describes."""
    return {
        "target": plan.target,
        "digest": plan.digest,
        "steps": [
            {"command": step.command, "within_s": step.within_s, "affects": step.affects, "undo": step.undo}
            for step in plan.all_steps
        ],
        "in_the_way": plan.blockers,
        "unseen": plan.notes,
        "keeps_lease": plan.release.keeps if plan.release else lease_keepers,
    }


def _release_as_json(released: ReleaseResult | None) -> dict[str, object]:
    if released is None:
        return {}
    details = {"stopped": released.done, "leases_left": released.leases, "keeps_lease": released.keeps}
    return {"released": not released.keeps, **details}


def _outcome_as_json(outcome: UmountOutcome) -> dict[str, object]:
    return {
        "unmounted": not outcome.why,
        "why": outcome.why,
        "in_the_way": outcome.users,
        "undone": outcome.undone,
        "left": outcome.left,
    }
