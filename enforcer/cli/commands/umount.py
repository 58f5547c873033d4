# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer umount TARGET``: have everybody stopped who is in the way, and unmount it (docs/umount.md).

The plan comes first. It is carried out if somebody says yes on the terminal, or if a script names its digest, and only
if it would be the same by then. With ``--release``, the plan goes on with the layers below.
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
from enforcer.cli.release import ThisSite
from enforcer.frontend.control_client import Client
from enforcer.frontend.output import Output
from enforcer.frontend.paths import directories
from enforcer.model.findings import some
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused, UsageError
from enforcer.util.escape import for_terminal

if TYPE_CHECKING:
    from enforcer.storage.mounts import Mount
    from enforcer.umount.carry_out import Outcome
    from enforcer.umount.plan import Plan
    from enforcer.umount.planner import Scene
    from enforcer.umount.releasing import Released
    from enforcer.umount.stacks_below import Stacks

_USUAL_WAIT_S = 120.0
_MENTION_S = 5.0  # for the answer of the daemon
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class _Planned(NamedTuple):
    """``tops``: where the filesystem is mounted. ``stacks``: those below it, with ``--release``."""

    plan: Plan
    tops: tuple[Mount, ...]
    stacks: Stacks | None = None


class _Mention(NamedTuple):
    """What keeps the lease after an umount without ``--release``, and the commands that end that."""

    keeps: tuple[str, ...] = ()
    commands: tuple[str, ...] = ()


def run(options: Namespace, output: Output) -> int:
    if not options.wait > 0:
        raise UsageError("--wait takes seconds, more than 0", hint="enforcer umount --wait 300 /srv/db")
    if os.geteuid():
        raise PermissionRefused("only root can see all users of a filesystem, and unmount it", hint="sudo")
    planned = _plan(options)
    plan, mention = planned.plan, _mention(planned, options)
    if options.plan:
        _show(plan, mention, options, output)
        return Exit.OK
    asks = not options.confirm and not options.json and sys.stdin.isatty() and sys.stdout.isatty()
    if asks:
        _show(plan, mention, options, output)
        if plan.in_the_way or not output.confirm("Do this?", choices="y/N"):
            return Exit.FAILURE
        digest = plan.digest
        planned = _plan(options)
        plan = planned.plan
    else:
        digest = options.confirm
    if not digest:
        _show(plan, mention, options, output)
        raise UsageError("without a terminal, --confirm must name the plan", hint=_confirming(plan, options))
    if digest != plan.digest:
        _show(plan, mention, options, output)
        raise EnforcerError("nothing was done: the plan differs from the confirmed one", hint="confirm the new one")
    if plan.in_the_way:
        _show(plan, mention, options, output)
        raise EnforcerError("nothing was done: no step can stop one of its users", hint="see the plan")
    return _carry_out(planned, mention, options, output)


def _confirming(plan: Plan, options: Namespace) -> str:
    """Make the command that carries out a plan. Each of these options changes the digest."""
    from enforcer.umount.plan import shown

    words = [f"--{name}" for name in ("release", "migrate") if getattr(options, name)]
    words += [f"--wait={options.wait:g}"] * (options.wait != _USUAL_WAIT_S)
    return shown(("enforcer", "umount", *words, f"--confirm={plan.digest}", "--", options.target))


def _plan(options: Namespace) -> _Planned:
    from enforcer.umount import places, planner
    from enforcer.umount.plan import Plan
    from enforcer.umount.stacks_below import Below, Stacks, unmounted

    scene = _scene()
    subject = uses.subject(options.target, scene.mounts, scene.root)
    site = ThisSite(Client(options.socket), scene.root)
    if options.release and (below := unmounted(options.target, subject, scene, site)):
        stacks = Stacks(below, site, options.wait, scene.root)
        return _Planned(Plan(for_terminal(options.target), (), release=stacks.plan(scene)), (), stacks)
    tops = places.of(options.target, subject, scene.mounts, scene.root, (directories() or {}).values())
    plan = planner.make(tops, scene, planner.Wish(options.wait, options.migrate))
    if not options.release:
        return _Planned(plan, tops)
    stacks = Stacks(Below.of_mounts(tops, scene), site, options.wait, scene.root)
    return _Planned(replace(plan, release=stacks.plan(scene)), tops, stacks)


def _mention(planned: _Planned, options: Namespace) -> _Mention:
    """Say what would keep the lease; nothing if the daemon does not answer, because an umount needs none."""
    from enforcer.umount.stacks_below import Below, Stacks

    if planned.stacks:
        return _Mention()
    scene = _scene()
    below = Below.of_mounts(planned.tops, scene)
    with contextlib.suppress(EnforcerError):
        if not below.is_plain(scene.root):
            site = ThisSite(Client(options.socket, timeout=_MENTION_S), scene.root)
            stacks = Stacks(below, site, options.wait, scene.root)
            found = stacks.plan(scene)
            keeps = (*(f"{layer} still runs" for layer in found.layers), *found.keeps)
            return _Mention(keeps, tuple(stacks.later(found)))
    return _Mention()


def _scene() -> Scene:
    from enforcer.umount.planner import Scene

    pids, mounts = uses.processes_and_mounts(Path("/"))
    return Scene(mounts, pids)


def _carry_out(planned: _Planned, mention: _Mention, options: Namespace, output: Output) -> int:
    from enforcer.umount import planner
    from enforcer.umount.carry_out import Outcome, Run, leave_directory

    def tell(text: str) -> None:
        if not options.json:
            with contextlib.suppress(OSError):  # the terminal may be gone; what was begun is brought to its end
                output.line(text)
                sys.stdout.flush()

    plan, tops, stacks = planned
    leave_directory()
    if stacks:
        stacks.note_lines()
    with _noted_signals() as came:
        run = Run(tell, lambda: bool(came), lambda: planner.who(tops, _scene()))
        outcome = run.carry_out(plan) if tops else Outcome()
        alive = planner.still_alive(tops, _scene()) if tops and not outcome.why else ()
        if tops and not outcome.why:
            tell(f"{plan.target} is unmounted")
        released = None
        if stacks and plan.release and not outcome.why:
            released = stacks.carry_out(plan.release, _scene, tell, lambda: bool(came))
    is_kept = bool(released and released.keeps)
    if options.json:
        result = {**_outcome(outcome), "still_alive": alive, **_released(released)}
        output.json({"schema": 1, **as_json(plan, mention.keeps), "outcome": result})
        return Exit.FAILURE if outcome.why or is_kept else Exit.OK
    if outcome.why:
        for user in outcome.users:
            tell(f"in the way: {user}")
        for command in outcome.left:
            tell(f"still to be done: {command}")
        raise EnforcerError(f"{plan.target} is not unmounted: {outcome.why}", hint=_after(outcome))
    if released is None or is_kept:
        for each in (*alive, *(released.keeps if released else mention.keeps)):
            tell(f"but its lease stays here for now: {each}")
    else:
        tell("its lease is released" if plan.release and plan.release.resources else "this node holds no lease for it")
    for command in mention.commands:
        tell(f"to release it: {command}")
    for command in stacks.mounts_again() if stacks and not is_kept else ():
        tell(f"to mount it again, on any node: {command}")
    for command in outcome.left:
        tell(f"to undo it: {command}")
    if stacks and released and is_kept:
        left = f": {some(released.leases)}" if released.leases else ""
        hint = f"end that, and then: {stacks.again(options.target)}"
        raise EnforcerError(f"the lease of {plan.target} is not released{left}", hint=hint)
    return Exit.OK


def _after(outcome: Outcome) -> str:
    if outcome.left:
        return "not everything runs again: see the commands above"
    return "what was stopped runs again" if outcome.undone else "nothing was stopped"


@contextlib.contextmanager
def _noted_signals() -> Iterator[list[int]]:
    """Signals that would end this process are noted instead."""
    came: list[int] = []
    noted = [number for number in _SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, lambda each, _: came.append(each)) for number in noted}
    try:
        yield came
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _show(plan: Plan, mention: _Mention, options: Namespace, output: Output) -> None:
    if options.json:
        output.json({"schema": 1, **as_json(plan, mention.keeps), "outcome": None})
        return
    for line in as_text(plan, mention.keeps):
        output.line(line)
    sys.stdout.flush()


def as_text(plan: Plan, mentioned: Sequence[str] = ()) -> Iterator[str]:
    """Yield the plan for people. ``mentioned``: what keeps the lease, for a plan without a release."""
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
    if plan.in_the_way:
        yield "It cannot be done while these are in the way:"
        yield from (f"  {each}" for each in plan.in_the_way)
    if keeps := plan.release.keeps if plan.release else mentioned:
        yield "As things are now, its lease will stay here:"
        yield from (f"  {each}" for each in keeps)
        yield from () if plan.release else ["  --release also stops the layers that are unused"]
    yield f"plan {plan.digest}"


def as_json(plan: Plan, mentioned: Sequence[str] = ()) -> dict[str, object]:
    """Make the form that enforcer(8) describes."""
    return {
        "target": plan.target,
        "digest": plan.digest,
        "steps": [
            {"command": step.command, "within_s": step.within_s, "affects": step.affects, "undo": step.undo}
            for step in plan.all_steps
        ],
        "in_the_way": plan.in_the_way,
        "unseen": plan.notes,
        "keeps_lease": plan.release.keeps if plan.release else mentioned,
    }


def _released(released: Released | None) -> dict[str, object]:
    if released is None:
        return {}
    told = {"stopped": released.done, "leases_left": released.leases, "keeps_lease": released.keeps}
    return {"released": not released.keeps, **told}


def _outcome(outcome: Outcome) -> dict[str, object]:
    return {
        "unmounted": not outcome.why,
        "why": outcome.why,
        "in_the_way": outcome.users,
        "undone": outcome.undone,
        "left": outcome.left,
    }
