# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands ``off`` and ``on``, which switch the gate.

``enforcer off`` first shows what it exposes, and asks.
"""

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
from enforcer.install.switching import BOOT_WITHOUT_GATE, GateSwitch
from enforcer.linux.distribution import read_text_or_empty
from enforcer.linux.switch import booted_off, start_advice
from enforcer.model.findings import format_names
from enforcer.settings import Settings
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused
from enforcer.util.escape import for_terminal

if TYPE_CHECKING:
    from enforcer.storage.disk_access import DiskAccess


def run(options: Namespace, output: Output) -> int:
    """Run ``enforcer off`` or ``on``. Raises EnforcerError, OSError."""
    from enforcer.storage.disk_access import DiskAccess

    if os.geteuid():
        raise PermissionRefused("only root may switch the gate", hint=f"sudo enforcer {options.state}")
    return switch(options, output, DiskAccess(), run_command if units.has_systemd() else None)


def switch(options: Namespace, output: Output, disks: DiskAccess, runner: Runner | None) -> int:
    """Switch the gate off or on. ``runner`` is None without systemd. Raises EnforcerError, OSError."""
    config = settings.load_for_repair(options.config)
    gate, progress, notes = (
        GateSwitch(config, disks, runner),
        Output(sys.stderr) if options.json else output,
        list[str](),
    )

    def report(sentences: Iterable[str], lead: str = "") -> None:
        for sentence in sentences:
            notes.append(for_terminal(sentence, 4096))
            progress.line(lead + notes[-1], flush=True)

    if options.state == "off":
        warnings = [*_warnings(config, gate, disks.root)]
        progress.line("Without the gate:")
        report(warnings, "- ")
        if not options.yes:
            progress.require_yes("Switch the gate off?")
        report(gate.off(), "note: ")
        progress.line("The gate is off" + ("." if booted_off(disks.root) else " until enforcer on, or the next boot."))
    elif booted_off(disks.root):
        raise EnforcerError("this boot has enforcer=off, so it loads no gate", hint=start_advice(disks.root))
    else:
        report(gate.on(), "note: ")
        if word := switch_in(read_text_or_empty(disks.root / "proc/cmdline").split()):
            raise EnforcerError(f"this boot has {word}, so the gate refuses nothing", hint=f"reboot without {word}")
        progress.line("The gate is on. Now check: enforcer status --cluster" if runner else "Start enforcerd now.")
    if options.json:
        output.json({"schema": 1, "state": options.state, "notes": notes})
    return Exit.OK


def _warnings(config: Settings, gate: GateSwitch, root: Path) -> Iterator[str]:
    armed = gate.check_unused()
    yield f"This node can write unasked to {removal.describe_exposed(config, root) or 'each disk that it gets'}."
    if _is_alone(root / "etc"):
        return
    yield "Other nodes do not learn what you mount, and can get its lease."
    yield "This node's leases keep them from those disks while its session lasts."
    if armed:
        yield f"After that they can take {format_names(armed, 50)}, and this node will not stop its own writes there."
    yield "systemd starts no line that waits for a lease. Mount it by hand, then start its service."
    yield "Pacemaker, the kubelet and udev still start disks."
    if cut := gate.cut_disks():
        yield f"This node has cut off {format_names(cut, 50)}. To use that, {BOOT_WITHOUT_GATE}."
