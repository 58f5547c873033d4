# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer off`` says what it exposes, asks, and switches the gate off. ``enforcer on`` switches it on again."""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer import settings
from enforcer.boot.generator.ungated import _is_alone, switch_in
from enforcer.frontend.output import Output
from enforcer.install import removal, units
from enforcer.install.pair.services import Runner, run_command
from enforcer.install.switching import BOOT_WITHOUT_GATE, Switch
from enforcer.linux.distribution import text_of
from enforcer.linux.switch import booted_off, start_advice
from enforcer.model.findings import some
from enforcer.settings import Settings
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused
from enforcer.util.escape import for_terminal

if TYPE_CHECKING:
    from enforcer.storage.disk_access import DiskAccess


def run(options: Namespace, output: Output) -> int:
    """Raises EnforcerError, OSError."""
    from enforcer.storage.disk_access import DiskAccess

    if os.geteuid():
        raise PermissionRefused("only root may switch the gate", hint=f"sudo enforcer {options.state}")
    return switch(options, output, DiskAccess(), run_command if units.has_systemd() else None)


def switch(options: Namespace, output: Output, disks: DiskAccess, runner: Runner | None) -> int:
    """``runner`` is None without systemd. Raises EnforcerError, OSError."""
    chosen = settings.for_repair(options.config)
    gate, shown, notes = Switch(chosen, disks, runner), Output(sys.stderr) if options.json else output, list[str]()

    def say(sentences: Iterable[str], lead: str = "") -> None:
        for sentence in sentences:
            notes.append(for_terminal(sentence, 4096))
            shown.line(lead + notes[-1], at_once=True)

    if options.state == "off":
        warnings = [*_warnings(chosen, gate, disks.root)]
        shown.line("Without the gate:")
        say(warnings, "- ")
        if not options.yes:
            shown.require_yes("Switch the gate off?")
        say(gate.off(), "note: ")
        shown.line("The gate is off" + ("." if booted_off(disks.root) else " until enforcer on, or the next boot."))
    elif booted_off(disks.root):
        raise EnforcerError("this boot has enforcer=off, so it loads no gate", hint=start_advice(disks.root))
    else:
        say(gate.on(), "note: ")
        if word := switch_in(text_of(disks.root / "proc/cmdline").split()):
            raise EnforcerError(f"this boot has {word}, so the gate refuses nothing", hint=f"reboot without {word}")
        shown.line("The gate is on. Now check: enforcer status --cluster" if runner else "Start enforcerd now.")
    if options.json:
        output.json({"schema": 1, "state": options.state, "notes": notes})
    return Exit.OK


def _warnings(chosen: Settings, gate: Switch, root: Path) -> Iterator[str]:
    armed = gate.check_unused()
    yield f"This node can write unasked to {removal.exposed(chosen, root) or 'each disk that it gets'}."
    if _is_alone(root / "etc"):
        return
    yield "Other nodes do not learn what you mount, and can get its lease."
    yield "This node's leases keep them from those disks while its session lasts."
    if armed:
        yield f"After that they can take {some(armed, 50)}, and this node will not stop its own writes there."
    yield "systemd starts no line that waits for a lease. Mount it by hand, then start its service."
    yield "Pacemaker, the kubelet and udev still start disks."
    if cut := gate.cut_disks():
        yield f"This node has cut off {some(cut, 50)}. To use that, {BOOT_WITHOUT_GATE}."
