# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --boot-option``: shows the commands that ``doctor`` prints, asks, and runs them."""

from __future__ import annotations

import os
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

from enforcer.frontend.output import Output
from enforcer.linux import boot_loader
from enforcer.linux.distribution import text_of
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused, PrerequisiteMissing, UsageError

TOP = Path("/")
_AGAIN = "enforcer setup --boot-option"


def run(options: Namespace, output: Output) -> int:
    """Returns the exit code. Raises EnforcerError."""
    if options.root or options.prefix:
        raise UsageError("--boot-option changes only the running system", hint="leave out --root and --prefix")
    active = text_of(TOP / "sys/kernel/security/lsm").strip()
    if not active:
        hint = "mount -t securityfs securityfs /sys/kernel/security"
        raise PrerequisiteMissing("the list of security modules cannot be read", hint=hint)
    reboot = "bpf" not in active.split(",")
    ran = _add_bpf(active, options, output) if reboot else ()
    if options.json:
        output.json({"schema": 1, "done": [{"did": "ran", "what": command} for command in ran], "reboot": reboot})
    elif reboot:
        output.line("The boot option is set, and only a reboot is missing. Run enforcer doctor, once the node is back.")
    else:
        output.line("bpf is among this kernel's security modules. Nothing was changed.")
    return Exit.OK


def _add_bpf(active: str, options: Namespace, output: Output) -> tuple[str, ...]:
    """Returns the commands that have run."""
    change = boot_loader.change(active, TOP)
    if change.obstacle:
        raise EnforcerError("nothing was changed", hint=change.obstacle)
    if not change.commands:
        return ()
    shown = Output(sys.stderr) if options.json else output
    shown.line(f"These commands set {change.option} for {change.loader}:")
    for command in change.commands:
        shown.line(f"    {command}", at_once=True)
    if os.geteuid():
        raise PermissionRefused("only root may change the boot loader's settings", hint=f"sudo {_AGAIN}")
    if not options.yes:
        shown.require_yes("Run them?", hint=f"{_AGAIN} --yes")
    for command in change.commands:
        _run(command)
    os.sync()  # a reset may follow
    if not boot_loader.change(active, TOP).is_set:
        hint = f"see what overrides the settings of {change.loader}, and add {change.option} there"
        raise EnforcerError("the commands have run, but the boot entries lack the option", hint=hint)
    return change.commands


def _run(command: str) -> None:
    """The command has no time limit, because a boot loader's tool must not be interrupted."""
    path = f"{os.environ.get('PATH') or os.defpath}:{TOP / 'usr/sbin'}:{TOP / 'sbin'}"  # su(1) keeps a user's $PATH
    done = subprocess.run(
        ["/bin/sh", "-c", command], stdin=subprocess.DEVNULL, stdout=2, env={**os.environ, "PATH": path}, umask=0o022
    )
    if done.returncode:
        raise EnforcerError(f"this ended with status {done.returncode}: {command}", hint=f"fix that, and run {_AGAIN}")
