# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --pair``: checks this node, shows the steps that make it one of a pair, asks, and takes them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import signal
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from enforcer import settings
from enforcer.cli.doctor import sanlock_checks
from enforcer.cli.planning import boot_check, find_device, this_node
from enforcer.cli.planning.first_setup import policy_file
from enforcer.cli.planning.first_setup.other_nodes import OtherNodes
from enforcer.cli.setup import confirm_cluster, hold, protection, starting
from enforcer.frontend.control_client import Client
from enforcer.frontend.output import Output
from enforcer.install.kubernetes import files
from enforcer.install.pair import disk, links, settings_file
from enforcer.install.pair.services import START_OURS, Command, Services
from enforcer.install.pair.settings_file import IO_TIMEOUT_S, Edit
from enforcer.policy.fields import parse_duration
from enforcer.settings import Settings, Store, StoreKind
from enforcer.settings.sections import CONFIRM
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, text

SANLOCK_S, JOIN_S = 20.0, 180.0
MOST_HOSTS = 32
_DONE = {"write": "wrote", "run": "ran", "format": "formatted"}


@dataclass(frozen=True, slots=True)
class Step:
    """One change, as it is shown and as it is made."""

    verb: str  # a key of _DONE
    what: str
    take: Callable[[], None] = field(compare=False)
    lines: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _Plan:
    steps: list[Step]
    chosen: Settings
    protected: protection.Protection


def run(options: Namespace, output: Output, services: Services | None = None) -> int:
    """Returns the exit code. Raises EnforcerError."""
    _check_options(options)
    starting.check_switched_on()
    services = services or Services()
    now = settings.load(as_written=True)
    io_timeout_s = _io_timeout_s(options, now)
    device = choose_disk(options.pair, options.reserve, now)
    watchdog = services.check()
    plan = _plan(device, options, now, services)
    warnings = [
        watchdog,
        *(f"{what}; {remedy}." for what, remedy in sanlock_checks.of_version(services.runner)),
        *(f"{what}; {remedy}." for what, remedy in links.warnings(device)),
        *boot_check.warnings_of(plan.chosen, policy=plan.protected.policy),
    ]
    steps = plan.steps
    shown = Output(sys.stderr) if options.json else output
    _show(steps, now.node.name, shown)
    shown.line(
        f"A node that alone loses the storage for over {3 * io_timeout_s} s can be evicted. "
        "If a path or controller fails over more slowly, raise --io-timeout.",
        at_once=True,
    )
    for note in (*(each.what for each in plan.protected.idle), *plan.protected.notes):
        shown.line(f"Note: {for_terminal(note, 2048)}", at_once=True)
    for warning in filter(None, warnings):
        shown.line(f"Warning: {for_terminal(warning, 2048)}", at_once=True)
    if not options.yes:
        shown.require_yes("Take them?")
        agreed = steps
        steps = _plan(device, options, settings.load(as_written=True), services).steps  # an answer can take hours
        if steps != agreed:
            raise EnforcerError("nothing was changed, because the node or the disk has changed", hint="run this again")
    if any(step.verb == "format" for step in steps):
        disk.check_writable(device)
    with _uninterrupted(shown):
        for step in steps:
            step.take()
    takes = f"about {4 * io_timeout_s + 7} s, or {12 * io_timeout_s + 67} s in the place of a dead machine"
    shown.line(f"All steps are done. This node joins now, which takes {takes}.", at_once=True)
    has_joined = partial(_has_joined, Client(options.socket))
    _wait(JOIN_S + 12 * io_timeout_s, has_joined, "this node has not joined", "enforcer status")
    outcome = hold.secure(options.socket)
    for note in outcome.warnings:
        shown.line(f"Warning: {for_terminal(note, 2048)}")
    status = starting.status(Client(options.socket))
    if options.json:
        done = [*((_DONE[step.verb], step.what) for step in steps), *hold.as_steps(outcome)]
        done += (("note", each) for each in plan.protected.notes)
        ending = protection.as_json(plan.protected.policy, plan.chosen, status)
        output.json({"schema": 1, "done": [{"did": did, "what": what} for did, what in done], **ending})
        return Exit.OK
    state, takeover = protection.last_lines(plan.protected.policy, plan.chosen, status)
    output.line(f"{for_terminal(now.node.name)} has joined as host id {options.host_id}. {state}")
    output.line("See whether your LUNs can be reserved: enforcer reservation test DEVICE")
    if options.host_id == disk.FIRST_HOST:
        masks = [word for mask in options.reserve for word in ("--reserve", mask)]
        timeout = ["--io-timeout", f"{io_timeout_s}s"] if io_timeout_s != IO_TIMEOUT_S else []
        exempt = [word for name in options.exempt or () for word in ("--exempt", _lasting(name, plan))]
        more = [*exempt, *["--audit"] * options.audit]
        link = links.own_link(device) or device
        command = shlex.join(["enforcer", "setup", "--pair", link, "--host-id", "2", *masks, *timeout, *more])
        output.line(f"On the other node, unless you have done so:\n    {for_terminal(command, 4096)}")
    output.line(takeover)
    return Exit.OK


def _lasting(name: str, plan: _Plan) -> str:
    """Name a disk as the other node knows it."""
    return policy_file.typed(name, plan.protected.node).masks[0]


def choose_disk(typed: str, masks: Sequence[str], now: Settings) -> str:
    """The lasting name of the disk that was typed, if it may hold the leases. Raises EnforcerError."""
    devices = this_node.devices(Path("/"), replace(now, store=Store()))  # else its own disk counts as the system's
    found = find_device.find(typed, devices, wildcards=False)
    disk.check_place(found, devices, masks)
    if now.store.device and Path(now.store.device).resolve() == Path("/dev", found.name):
        return now.store.device  # under another name, the restarted daemon could not join sanlock's lock space
    return disk.lasting_name(typed, found)


def _check_options(options: Namespace) -> None:
    if options.root or options.prefix or options.boot_option:
        raise UsageError("--pair cannot be used with --root, --prefix or --boot-option", hint="run them one by one")
    if options.host_id is None or not 1 <= options.host_id <= MOST_HOSTS:
        raise UsageError(f"--pair needs a --host-id from 1 to {MOST_HOSTS}", hint="1 on the first node, 2 on the other")
    if not options.reserve:
        raise UsageError(
            "--pair needs the LUNs with the data", hint="add --reserve WWN for each, the same on both nodes"
        )
    if os.geteuid():
        raise PermissionRefused("only root may set up a pair", hint="run it with sudo")


def _io_timeout_s(options: Namespace, now: Settings) -> int:
    """Read the option. Without it, a node that is set up again keeps its time. Raises UsageError."""
    typed = options.io_timeout
    if typed is None:
        return int(now.store.io_timeout_s) if now.store.kind is StoreKind.SANLOCK else IO_TIMEOUT_S
    with contextlib.suppress(ValueError):
        if (seconds := parse_duration(f"{typed}s" if typed.isdecimal() else typed)) in range(1, 61):
            return int(seconds)
    hint = "give a third of the storage's longest failover, such as 10s for 30 s"
    raise UsageError(f"--io-timeout takes whole seconds from 1 to 60, not {typed!r}", hint=hint)


def _plan(device: str, options: Namespace, now: Settings, services: Services) -> _Plan:
    """List the steps that are missing. The settings come late, because enforcerd does not start with a blank disk."""
    from enforcer.stores.sanlock import initialise
    from enforcer.stores.sanlock.area import Area

    def write(edit: Edit | None) -> list[Step]:
        return [Step("write", str(edit.file), edit.write, edit.lines)] if edit and edit.lines else []

    def commands(found: Sequence[Command]) -> list[Step]:
        return [Step("run", shlex.join(command), partial(services.run, command)) for command in found]

    def start_sanlock(command: Command) -> None:
        services.run(command)
        _wait(SANLOCK_S, services.sanlock_is_ready, "sanlock does not answer", "systemctl status sanlock")

    def make() -> None:
        asyncio.run(initialise.make(device, now.store.cluster, io_timeout_s))

    def confirm() -> None:
        for note in confirm_cluster.confirm(written, services.runner):
            Output(sys.stderr).line(for_terminal(note, 2048), at_once=True)

    io_timeout_s = _io_timeout_s(options, now)
    wanted = settings_file.of_pair(device, options.host_id, options.reserve, io_timeout_s)
    file, area = Path(settings.DEFAULT_PATH), Area(device, now.store.cluster)
    before = now.store.kind is StoreKind.SANLOCK
    blank = disk.is_blank(area, now.node.name, options.host_id, joined_before=before)
    nodes, leases = ([], ()) if blank else disk.told(area)
    is_first = not before or all(each.holder.node != now.node.name for each in nodes)
    more = protection.settings_beside_pacemaker(services.root, file, has_session=False) if is_first else {}
    edit = settings_file.edit(file, now, {**wanted, **more})
    written = settings.parse(edit.text, str(edit.file), private=True)
    moves = confirm_cluster.is_needed(written, Client(options.socket))
    others = OtherNodes(now.node.name, nodes, leases)
    protected = protection.plan(options, services.root, written, others, is_first=is_first)
    *first, last = services.start_sanlock()
    steps = [
        *commands(protected.commands),
        *write(services.sanlock_options()),
        *write(services.sanlock_name()),
        *commands(first),
        Step("run", shlex.join(last), partial(start_sanlock, last)),
        *([Step("format", device, make)] if blank else []),
        *(Step("write", str(each.path), partial(files.write, [each]), each.lines) for each in protected.files),
        *write(edit),
        *([Step("run", CONFIRM, confirm)] if moves else []),
        *commands(START_OURS),
    ]
    return _Plan(steps, written, protected)


def _show(steps: Sequence[Step], node: str, output: Output) -> None:
    output.line(f"These steps make {for_terminal(node)} one node of a pair:")
    for step in steps:
        output.line(f"  {step.verb:<7}{for_terminal(step.what, 1024)}")
        for line in step.lines:
            output.line(f"           {for_terminal(line, 4096)}")
    output.line("Guarded disks are refused until this node has joined. The watchdog resets it if sanlock hangs.")
    output.line("A reservation also shuts out machines that do not run mount-enforcer.", at_once=True)


@contextlib.contextmanager
def _uninterrupted(output: Output) -> Iterator[None]:
    """Put off Ctrl-C and the like until the end: half a format leaves a disk that is neither blank nor ours."""
    came: list[int] = []
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = {number: signal.signal(number, lambda which, _: came.append(which)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    if came:
        with contextlib.suppress(OSError):  # the terminal may be gone
            output.line("All steps were finished first. enforcer status shows when this node has joined.", at_once=True)
        signal.raise_signal(came[0])


def _has_joined(client: Client) -> bool:
    try:
        status = client.ask("status")
    except EnforcerError:
        return False
    store = mapping(status, "store")
    if why := text(store, "join_failure", 1024):
        raise EnforcerError(why, hint="fix that; this node keeps trying, and enforcer status shows when it has joined")
    ready = store.get("reachable") is True and mapping(status, "keeper").get("alive") is True
    return ready and text(store, "kind") == StoreKind.SANLOCK


def _wait(within_s: float, holds: Callable[[], bool], otherwise: str, hint: str) -> None:
    end = time.monotonic() + within_s
    while not holds():
        if time.monotonic() > end:
            raise EnforcerError(f"{otherwise} after {within_s:.0f} s", hint=hint)
        time.sleep(0.5)
