# SPDX-License-Identifier: GPL-2.0-or-later
"""Make this node one of a pair: check it, show the steps, ask, and apply them (``setup --pair``)."""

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
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from enforcer import settings
from enforcer.cli.doctor import sanlock_checks
from enforcer.cli.planning import boot_check, find_device, this_node
from enforcer.cli.planning.first_setup import policy_file
from enforcer.cli.planning.first_setup.other_nodes import PeerRecords
from enforcer.cli.setup import confirm_cluster, daemon_start, hold, protection_plan
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.install.kubernetes import files
from enforcer.install.pair import disk, links, settings_file
from enforcer.install.pair.services import START_OURS, Command, PairServices
from enforcer.install.pair.settings_file import IO_TIMEOUT_S, FileEdit
from enforcer.policy.fields import parse_duration
from enforcer.settings import Settings, StoreKind, StoreSettings
from enforcer.settings.sections import CONFIRM
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, text

SANLOCK_TIMEOUT_S, JOIN_TIMEOUT_S = 20.0, 180.0
MAX_HOSTS = 32
_PAST_TENSE = {"write": "wrote", "run": "ran", "format": "formatted"}


@dataclass(frozen=True, slots=True)
class PairStep:
    """One change, as it is shown and as it is made."""

    verb: str  # a key of _DONE
    what: str
    apply: Callable[[], None] = field(compare=False)
    lines: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _PairPlan:
    steps: list[PairStep]
    config: Settings
    protected: protection_plan.ProtectionPlan


def run(options: Namespace, output: Output, services: PairServices | None = None) -> int:
    """Run ``setup --pair``, and return the exit code. Raises EnforcerError."""
    _check_options(options)
    daemon_start.check_switched_on()
    services = services or PairServices()
    current = settings.load(as_written=True)
    io_timeout_s = _io_timeout_s(options, current)
    device = choose_disk(options.pair, options.reserve, current)
    watchdog = services.check()
    plan = _plan(device, options, current, services)
    warnings = [
        watchdog,
        *(f"{what}; {remedy}." for what, remedy in sanlock_checks.version_warnings(services.runner)),
        *(f"{what}; {remedy}." for what, remedy in links.warnings(device)),
        *boot_check.warnings_for_settings(plan.config, policy=plan.protected.policy),
    ]
    steps = plan.steps
    progress = Output(sys.stderr) if options.json else output
    _show(steps, current.node.name, progress)
    progress.line(
        f"A node that alone loses the storage for over {3 * io_timeout_s} s can be evicted. "
        "If a path or controller fails over more slowly, raise --io-timeout.",
        flush=True,
    )
    for note in (*(each.what for each in plan.protected.idle_stacks), *plan.protected.notes):
        progress.line(f"Note: {for_terminal(note, 2048)}", flush=True)
    for warning in filter(None, warnings):
        progress.line(f"Warning: {for_terminal(warning, 2048)}", flush=True)
    if not options.yes:
        progress.require_yes("Take them?")
        agreed = steps
        steps = _plan(device, options, settings.load(as_written=True), services).steps  # an answer can take hours
        if steps != agreed:
            raise EnforcerError("nothing was changed, because the node or the disk has changed", hint="run this again")
    if any(step.verb == "format" for step in steps):
        disk.check_writable(device)
    with _uninterrupted(progress):
        for step in steps:
            step.apply()
    takes = f"about {4 * io_timeout_s + 7} s, or {12 * io_timeout_s + 67} s in the place of a dead machine"
    progress.line(f"All steps are done. This node joins now, which takes {takes}.", flush=True)
    has_joined = partial(_has_joined, ControlClient(options.socket))
    _wait(JOIN_TIMEOUT_S + 12 * io_timeout_s, has_joined, "this node has not joined", "enforcer status")
    outcome = hold.rebuild_images(options.socket)
    for note in outcome.warnings:
        progress.line(f"Warning: {for_terminal(note, 2048)}")
    status = daemon_start.status(ControlClient(options.socket))
    if options.json:
        done = [*((_PAST_TENSE[step.verb], step.what) for step in steps), *hold.as_steps(outcome)]
        done += (("note", each) for each in plan.protected.notes)
        ending = protection_plan.as_json(plan.protected.policy, plan.config, status)
        output.json({"schema": 1, "done": [{"did": did, "what": what} for did, what in done], **ending})
        return Exit.OK
    state, takeover = protection_plan.last_lines(plan.protected.policy, plan.config, status)
    output.line(f"{for_terminal(current.node.name)} has joined as host id {options.host_id}. {state}")
    output.line("See whether your LUNs can be reserved: enforcer reservation test DEVICE")
    if options.host_id == disk.FIRST_HOST:
        masks = [word for mask in options.reserve for word in ("--reserve", mask)]
        timeout = ["--io-timeout", f"{io_timeout_s}s"] if io_timeout_s != IO_TIMEOUT_S else []
        exempt = [word for name in options.exempt or () for word in ("--exempt", _cluster_wide_name(name, plan))]
        more = [*exempt, *["--audit"] * options.audit]
        link = links.wwn_link(device) or device
        command = shlex.join(["enforcer", "setup", "--pair", link, "--host-id", "2", *masks, *timeout, *more])
        output.line(f"On the other node, unless you have done so:\n    {for_terminal(command, 4096)}")
    output.line(takeover)
    return Exit.OK


def _cluster_wide_name(name: str, plan: _PairPlan) -> str:
    """Name a disk as the other node knows it."""
    return policy_file.resolve_exempt_option(name, plan.protected.node).masks[0]


def choose_disk(typed: str, masks: Sequence[str], current: Settings) -> str:
    """Return the persistent name of the given disk, if it may hold the leases. Raises EnforcerError."""
    # Else its own disk counts as the system's.
    devices = this_node.devices(Path("/"), replace(current, store=StoreSettings()))
    found = find_device.find(typed, devices, wildcards=False)
    disk.check_place(found, devices, masks)
    if current.store.device and Path(current.store.device).resolve() == Path("/dev", found.name):
        return current.store.device  # under another name, the restarted daemon could not join sanlock's lock space
    return disk.persistent_name(typed, found)


def _check_options(options: Namespace) -> None:
    if options.root or options.prefix or options.boot_option:
        raise UsageError("--pair cannot be used with --root, --prefix or --boot-option", hint="run them one by one")
    if options.host_id is None or not 1 <= options.host_id <= MAX_HOSTS:
        raise UsageError(f"--pair needs a --host-id from 1 to {MAX_HOSTS}", hint="1 on the first node, 2 on the other")
    if not options.reserve:
        raise UsageError(
            "--pair needs the LUNs with the data", hint="add --reserve WWN for each, the same on both nodes"
        )
    if os.geteuid():
        raise PermissionRefused("only root may set up a pair", hint="run it with sudo")


def _io_timeout_s(options: Namespace, current: Settings) -> int:
    """Read the option. Without it, a node that is set up again keeps its time. Raises UsageError."""
    typed = options.io_timeout
    if typed is None:
        return int(current.store.io_timeout_s) if current.store.kind is StoreKind.SANLOCK else IO_TIMEOUT_S
    with contextlib.suppress(ValueError):
        if (seconds := parse_duration(f"{typed}s" if typed.isdecimal() else typed)) in range(1, 61):
            return int(seconds)
    hint = "give a third of the storage's longest failover, such as 10s for 30 s"
    raise UsageError(f"--io-timeout takes whole seconds from 1 to 60, not {typed!r}", hint=hint)


def _plan(device: str, options: Namespace, current: Settings, services: PairServices) -> _PairPlan:
    """List the steps that are missing.

    The settings come late, because enforcerd does not start with a blank disk.
    """
    from enforcer.stores.sanlock import initialise
    from enforcer.stores.sanlock.area import RecordArea

    def write(edit: FileEdit | None) -> list[PairStep]:
        return [PairStep("write", str(edit.file), edit.write, edit.lines)] if edit and edit.lines else []

    def commands(found: Sequence[Command]) -> list[PairStep]:
        return [PairStep("run", shlex.join(command), partial(services.run, command)) for command in found]

    def start_sanlock(command: Command) -> None:
        services.run(command)
        _wait(SANLOCK_TIMEOUT_S, services.sanlock_is_ready, "sanlock does not answer", "systemctl status sanlock")

    def make() -> None:
        asyncio.run(initialise.initialise_area(device, current.store.cluster, io_timeout_s))

    def confirm() -> None:
        for note in confirm_cluster.confirm(written, services.runner):
            Output(sys.stderr).line(for_terminal(note, 2048), flush=True)

    io_timeout_s = _io_timeout_s(options, current)
    wanted = settings_file.pair_values(device, options.host_id, options.reserve, io_timeout_s)
    file, area = Path(settings.DEFAULT_PATH), RecordArea(device, current.store.cluster, timed_access=nullcontext)
    before = current.store.kind is StoreKind.SANLOCK
    blank = disk.is_blank(area, current.node.name, options.host_id, joined_before=before)
    nodes, leases = ([], ()) if blank else disk.read_nodes_and_leases(area)
    is_first = not before or all(each.holder.node != current.node.name for each in nodes)
    more = protection_plan.settings_beside_pacemaker(services.root, file, has_session=False) if is_first else {}
    edit = settings_file.edit(file, current, {**wanted, **more})
    written = settings.parse(edit.text, str(edit.file), private=True)
    changes_cluster = confirm_cluster.is_needed(written, ControlClient(options.socket))
    others = PeerRecords(current.node.name, nodes, leases)
    protected = protection_plan.plan(options, services.root, written, others, is_first=is_first)
    *first, last = services.sanlock_start_commands()
    steps = [
        *commands(protected.commands),
        *write(services.sanlock_options()),
        *write(services.sanlock_name()),
        *commands(first),
        PairStep("run", shlex.join(last), partial(start_sanlock, last)),
        *([PairStep("format", device, make)] if blank else []),
        *(PairStep("write", str(each.path), partial(files.write, [each]), each.lines) for each in protected.files),
        *write(edit),
        *([PairStep("run", CONFIRM, confirm)] if changes_cluster else []),
        *commands(START_OURS),
    ]
    return _PairPlan(steps, written, protected)


def _show(steps: Sequence[PairStep], node: str, output: Output) -> None:
    output.line(f"These steps make {for_terminal(node)} one node of a pair:")
    for step in steps:
        output.line(f"  {step.verb:<7}{for_terminal(step.what, 1024)}")
        for line in step.lines:
            output.line(f"           {for_terminal(line, 4096)}")
    output.line("Guarded disks are refused until this node has joined. The watchdog resets it if sanlock hangs.")
    output.line("A reservation also shuts out machines that do not run mount-enforcer.", flush=True)


@contextlib.contextmanager
def _uninterrupted(output: Output) -> Iterator[None]:
    """Defer Ctrl-C and similar signals until the end.

    Half a format leaves a disk that is neither blank nor ours.
    """
    received: list[int] = []
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = {number: signal.signal(number, lambda which, _: received.append(which)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    if received:
        with contextlib.suppress(OSError):  # the terminal may be gone
            output.line("All steps were finished first. enforcer status shows when this node has joined.", flush=True)
        signal.raise_signal(received[0])


def _has_joined(client: ControlClient) -> bool:
    try:
        status = client.ask("status")
    except EnforcerError:
        return False
    store = mapping(status, "store")
    if why := text(store, "join_failure", 1024):
        raise EnforcerError(why, hint="fix that; this node keeps trying, and enforcer status shows when it has joined")
    ready = store.get("reachable") is True and mapping(status, "keeper").get("alive") is True
    return ready and text(store, "kind") == StoreKind.SANLOCK


def _wait(timeout_s: float, condition: Callable[[], bool], failure: str, hint: str) -> None:
    end = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > end:
            raise EnforcerError(f"{failure} after {timeout_s:.0f} s", hint=hint)
        time.sleep(0.5)
