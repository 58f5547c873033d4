# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``mount``: prepare a mount without a time limit, then run mount(8).

See docs/preparing.md.

A plain mount does the same, but the kernel lets it wait for seconds only.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.linux import fstab
from enforcer.linux.processes.trusted_programs import PREPARED_FOR
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.interrupt import INTERRUPTED
from enforcer.util.json_fields import number, text, texts

_POLL_S = 0.25


class MountArguments(NamedTuple):
    """The source, target and type of a mount, as mount(8) takes them."""

    source: str
    target: str
    fstype: str


def run(options: Namespace, output: Output) -> int:
    if os.geteuid():
        raise PermissionRefused("only root may mount", hint="sudo")
    if len(options.names) > 2:
        raise UsageError("name a device and a mount point, or one of them", hint="enforcer mount /srv/db")
    wanted = _resolve_arguments(options.names, options.type)
    client = ControlClient(options.socket)
    me = {"client": f"{os.getpid()}-{time.time_ns()}"}
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    keep = mounted = False
    progress = Output(sys.stderr) if options.json else output
    logged = "JOURNAL_STREAM" in os.environ and not sys.stderr.isatty()  # systemd.exec(5)
    try:
        prepare(client, {**me, **wanted._asdict(), "only": options.prepare_only}, progress, with_output=not logged)
        if options.prepare_only:
            keep = True
            return Exit.OK
        if len(options.names) == 1 and (code := _start_held_layers(wanted)):
            return code
        environment = {**os.environ, PREPARED_FOR: me["client"]}
        code = subprocess.run(_command(options), env=environment).returncode
        mounted = not code
        return code
    except KeyboardInterrupt:
        progress.line("stopped; the steps that had begun are undone")
        return INTERRUPTED
    finally:
        if not keep:
            with contextlib.suppress(EnforcerError):  # a daemon that is gone has taken it back, or its next one does
                client.ask("prepare-stop", {**me, "mounted": mounted})
        if options.json:
            output.json({"schema": 1, **wanted._asdict(), "prepared": keep or mounted, "mounted": mounted})


def _start_held_layers(wanted: MountArguments) -> int:
    """Start the stack below an fstab line whose device is missing, as its unit would.

    It returns the exit code.
    """
    from enforcer.boot.fstab.layers import device_exists
    from enforcer.boot.fstab.tables import BootLine
    from enforcer.boot.hold import switch

    disk = BootLine(0, (), wanted.source, wanted.target, "", (), False).disk
    if not disk or device_exists(Path("/"), disk) or not switch.is_on(Path("/")):
        return Exit.OK
    command = [sys.executable, "-I", "-m", "enforcer.boot.main", "stack", wanted.target]
    return subprocess.run(command, stdout=sys.stderr).returncode


def _command(options: Namespace) -> list[str]:
    more = [word for name, value in (("-t", options.type), ("-o", options.options)) if value for word in (name, value)]
    return ["mount", *more, "--", *options.names]


def _resolve_arguments(names: Sequence[str], fstype: str) -> MountArguments:
    """Resolve the names, completing a single one from fstab as mount(8) does. Raises EnforcerError."""
    if len(names) == 2:
        return MountArguments(names[0], os.path.realpath(names[1]), fstype)
    (name,) = names
    try:
        table = fstab.read()
    except FileNotFoundError:
        table = fstab.parse(b"")
    if not (entry := table.find(name)):
        from enforcer.boot.fstab import garbled

        messages = [f"{for_terminal(name)} is not in fstab", *map(str, table.bad_lines)]
        messages += [f"{each.message}; {each.remedy}" for each in garbled.read(Path("/"))]
        raise EnforcerError("\n".join(messages), hint="enforcer mount DEVICE DIRECTORY")
    known = "" if entry.fstype == "auto" or "," in entry.fstype else entry.fstype
    return MountArguments(entry.source, os.path.realpath(entry.target), fstype or known)


def prepare(client: ControlClient, wanted: Mapping[str, object], output: Output, *, with_output: bool = False) -> None:
    """Wait until the steps are done, and print each when it starts.

    ``with_output`` adds the output of a failed step. That may hold a password, so it is not for the journal. Raises
    EnforcerError, KeyboardInterrupt.
    """
    reported = 0
    while True:
        answer = client.ask("prepare", wanted)
        steps, step = texts(answer, "steps"), number(answer, "step")
        for at in range(reported, min(step, len(steps))):
            output.line(f"step {at + 1} of {len(steps)}: {steps[at]}")
            sys.stdout.flush()
        reported = max(reported, step)
        state = text(answer, "state")
        why = text(answer, "why", 1024)
        if with_output and (step_output := text(answer, "said", 1024)):
            why += f"; it said: {step_output}"
        if state == "failed" and answer.get("refused") is False:
            output.line(f"it is mounted anyway: {why}")
        elif state == "failed":
            rule = text(answer, "rule")
            raise EnforcerError(f"it is not mounted: {why}", hint=f"enforcer policy show {rule}")
        elif state == "ready" and (warning := text(answer, "warning", 4096)):
            output.line(f"warning: {warning}")
        if state != "running":
            return
        time.sleep(_POLL_S)
