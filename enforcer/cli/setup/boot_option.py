# SPDX-License-Identifier: GPL-2.0-or-later
"""Show the commands that ``doctor`` prints, ask, and run them (``setup --boot-option``)."""

from __future__ import annotations

import os
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

from enforcer.frontend.output import Output
from enforcer.linux import boot_loader
from enforcer.linux.distribution import read_text_or_empty
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused, PrerequisiteMissing, UsageError

ROOT_DIR = Path("/")
_RETRY_COMMAND = "enforcer setup --boot-option"


def run(options: Namespace, output: Output) -> int:
    """Run ``setup --boot-option``, and return the exit code. Raises EnforcerError."""
    if options.root or options.prefix:
        raise UsageError("--boot-option changes only the running system", hint="leave out --root and --prefix")
    active = read_text_or_empty(ROOT_DIR / "sys/kernel/security/lsm").strip()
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
    """Add bpf to the boot loader's ``lsm=``, and return the commands that have run."""
    change = boot_loader.plan_change(active, ROOT_DIR)
    if change.obstacle:
        raise EnforcerError("nothing was changed", hint=change.obstacle)
    if not change.commands:
        return ()
    progress = Output(sys.stderr) if options.json else output
    progress.line(f"These commands set {change.option} for {change.loader}:")
    for command in change.commands:
        progress.line(f"    {command}", flush=True)
    if os.geteuid():
        raise PermissionRefused("only root may change the boot loader's settings", hint=f"sudo {_RETRY_COMMAND}")
    if not options.yes:
        progress.require_yes("Run them?", hint=f"{_RETRY_COMMAND} --yes")
    for command in change.commands:
        _run(command)
    os.sync()  # a reset may follow
    if not boot_loader.plan_change(active, ROOT_DIR).is_set:
        hint = f"see what overrides the settings of {change.loader}, and add {change.option} there"
        raise EnforcerError("the commands have run, but the boot entries lack the option", hint=hint)
    return change.commands


def _run(command: str) -> None:
    """Run a shell command without a timeout, because a boot loader's tool must not be interrupted."""
    # su(1) keeps a user's $PATH.
    path = f"{os.environ.get('PATH') or os.defpath}:{ROOT_DIR / 'usr/sbin'}:{ROOT_DIR / 'sbin'}"
    done = subprocess.run(
        ["/bin/sh", "-c", command], stdin=subprocess.DEVNULL, stdout=2, env={**os.environ, "PATH": path}, umask=0o022
    )
    if done.returncode:
        raise EnforcerError(
            f"this ended with status {done.returncode}: {command}", hint=f"fix that, and run {_RETRY_COMMAND}"
        )
