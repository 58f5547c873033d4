# SPDX-License-Identifier: GPL-2.0-or-later
"""Switch the boot hold (``setup --hold``, ``--no-hold``), and update it after set-up and reload."""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from enforcer import settings
from enforcer.boot.hold import images, rebuilding, switch
from enforcer.boot.hold.hold_list import COMMAND, SCRIPT
from enforcer.boot.hold.rebuilding import ImageRebuilder, run_tool
from enforcer.cli import command_audit
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.install import safe_boot
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import texts
from enforcer.util.manual import manual_page
from enforcer.util.plural import counted

_OTHER_OPTIONS = ("root", "prefix", "boot_option", "pair", "kubernetes", "etcd", "audit", "fstab", "dir")


def _report(text: str) -> None:
    print(f"enforcer: {for_terminal(text, 4096)}", file=sys.stderr, flush=True)


def make_rebuilder(root: Path) -> ImageRebuilder:
    """Make a rebuilder that runs the real tools. All print to standard error, so JSON stays clean."""
    return ImageRebuilder(root, run_tool, _report)


def rebuild_images(socket: Path | str, root: Path = Path("/")) -> safe_boot.SafeBootResult:
    """Rebuild the initramfs images that need it, without being asked to. Raises nothing."""
    return safe_boot.secure(socket, make_rebuilder(root), settings.load_for_repair().findings.accept, asked=False)


def as_steps(outcome: safe_boot.SafeBootResult) -> list[tuple[str, str]]:
    """Describe an outcome as set-up does its other steps."""
    return [*(("rebuilt", path) for path in outcome.rebuilt), *(("note", each) for each in outcome.warnings)]


def warn(outcome: safe_boot.SafeBootResult) -> None:
    for warning in outcome.warnings:
        _report(f"warning: {warning}")


@dataclass(slots=True)
class _HoldResult:
    """The result, as ``--json`` has it."""

    hold: bool
    dry_run: bool
    changed: bool = False
    stacks: Sequence[str] = ()
    disks: Sequence[str] = ()
    rebuilt: Sequence[str] = ()
    left: list[dict[str, str]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def run(options: Namespace, output: Output) -> int:
    """Run ``setup --hold`` or ``--no-hold``. Raises EnforcerError.

    It returns Exit.FAILURE if a rebuild has failed, or a finding about the next boot is left.
    """
    wanted, tools = "--hold" if options.hold else "--no-hold", make_rebuilder(Path("/"))
    if other := next((name for name in _OTHER_OPTIONS if getattr(options, name)), ""):
        raise UsageError(f"{wanted} cannot be used with --{other.replace('_', '-')}", hint="run them one by one")
    if tools.root == Path("/") and os.geteuid():
        raise PermissionRefused("only root may change the boot", hint=f"sudo enforcer setup {wanted}")
    command = _HoldCommand(options, Output(sys.stderr) if options.json else output, tools)
    try:
        command.turn_on() if options.hold else command.turn_off()
    except OSError as error:
        raise EnforcerError(f"{error.filename}: {error.strerror}", hint="fix that, and run it again") from None
    done = command.result
    for note in done.notes:
        command.report(f"note: {note}")
    for each in done.left:
        command.report(f"! {each['message']}", f"  remedy: {each['remedy']}")
    if options.json:
        output.json({"schema": 1, "ok": not done.left, **asdict(done)})
    return Exit.FAILURE if done.left else Exit.OK


class _HoldCommand:
    """Switches the hold on or off. Its methods raise EnforcerError, OSError."""

    def __init__(self, options: Namespace, progress: Output, tools: ImageRebuilder) -> None:
        self._socket, self._progress, self._rebuilder, self._root = options.socket, progress, tools, tools.root
        self.result = _HoldResult(options.hold, options.dry_run)

    def report(self, *lines: str) -> None:
        for line in lines:
            self._progress.line(for_terminal(line, 4096), flush=True)

    def turn_on(self) -> None:
        if not (self._root / SCRIPT).exists():
            hint = (
                "after pip, run enforcer setup first; with the Helm chart, keep the stacks from starting "
                f"in mdadm.conf and lvm.conf ({manual_page('boot', 'Without the hold')})"
            )
            raise EnforcerError(f"this installation lacks /{SCRIPT}", hint=hint)
        client, done = ControlClient(self._socket, timeout=safe_boot.TIMEOUT_S), self.result
        done.changed = not switch.is_on(self._root)
        plan = client.ask("hold")
        done.stacks, done.disks = texts(plan, "stacks"), texts(plan, "disks")
        self.report(f"The hold covers {counted(len(done.disks), 'enforced disk')} that this node sees now.")
        if done.stacks:
            self.report("udev and the initramfs do not start these:", *(f"  {each}" for each in done.stacks))
        if done.dry_run:
            done.changed = done.changed or any(self._rebuilder.images_to_rebuild(with_hold=True))
            return
        switch.accept(self._root)
        client.ask("hold", {"turn_on": True})
        if done.changed:
            _record("--hold", "on")
        outcome = safe_boot.secure(
            self._socket, self._rebuilder, settings.load_for_repair().findings.accept, asked=True
        )
        self._add_rebuild_result(outcome.rebuilt, outcome.failures, COMMAND)
        done.left += ({"message": each.message, "remedy": each.remedy} for each in outcome.findings)
        if not images.find(self._root):
            done.notes.append("no initramfs was found in /boot; if this node boots with one, rebuild it yourself")
        self.report("The hold is on.")

    def turn_off(self) -> None:
        root, done = self._root, self.result
        done.changed = (
            switch.is_on(root)
            or not switch.is_declined(root)
            or any(self._rebuilder.images_to_rebuild(with_hold=False))
        )
        if not done.changed:
            self.report("The hold is off already.")
            return
        self.report("Without the hold, a boot starts every stack that this node sees, also those that other nodes use.")
        if not done.dry_run:
            switch.decline(root)  # first, or the daemon would switch it on again
            was_on = switch.turn_off(root)
            _record("--no-hold", "off")
            result = self._rebuilder.rebuild(with_hold=False, asked=True)
            self._add_rebuild_result(result.rebuilt, result.failures, "enforcer setup --no-hold")
            done.notes += rebuilding.left_with_hold(root, was_on=was_on)
            self.report(f"The hold is off, and stays off until you run: {COMMAND}")

    def _add_rebuild_result(self, rebuilt: Sequence[str], failures: Sequence[str], retry_command: str) -> None:
        self.result.rebuilt, self.result.changed = rebuilt, self.result.changed or bool(rebuilt)
        self.result.left += ({"message": each, "remedy": f"fix that, then: {retry_command}"} for each in failures)


def _record(option: str, state: str) -> None:
    command_audit.record_command(
        settings.load_for_repair(), f"enforcer setup {option}", f"the hold was switched {state}"
    )
