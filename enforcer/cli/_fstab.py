# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --fstab``: has the daemon note the lines that need a lease, and lists those that cannot wait."""

from __future__ import annotations

import contextlib
import os
import sys
from argparse import Namespace
from dataclasses import replace

from enforcer import settings
from enforcer._control_client import Client
from enforcer._next_boot import garbled, tables
from enforcer._next_boot.check import Finder, needs_lease
from enforcer._planning import _boot_check, this_node
from enforcer._planning.sharing import Sharing
from enforcer._planning.this_node import ThisNode
from enforcer.cli.output import Output
from enforcer.model.errors import Exit, NotRunning, UsageError
from enforcer.model.escape import for_terminal
from enforcer.model.resource import Device
from enforcer.policy import parse
from enforcer.policy.rules import Policy

_OTHER_OPTIONS = ("root", "prefix", "boot_option", "pair", "kubernetes", "etcd", "audit")
_EDITS = ("files", "copies", "lines", "services")  # keys of --json for the edits that no line needs any more


def run(options: Namespace, output: Output) -> int:
    """Exit.FAILURE if a line is left that cannot wait. Raises EnforcerError, OSError."""
    if other := next((name for name in _OTHER_OPTIONS if getattr(options, name)), ""):
        raise UsageError(f"--fstab cannot be used with --{other.replace('_', '-')}", hint="run them one by one")
    policy = parse.load(options.dir or settings.load(fencing=False).paths.policy_dirs, named=bool(options.dir))
    if not options.dry_run:
        with contextlib.suppress(NotRunning):
            Client(options.socket).ask("note-lines")
    left, notes = _check(policy, this_node.look(options.socket))
    lines = [f"note: {note}" for note in notes]
    lines += (text for each in left for text in (f"! {each['message']}", f"  remedy: {each['remedy']}"))
    shown = Output(sys.stderr) if options.json else output
    for line in lines if left else ("Each line on a leased disk waits by itself. Nothing was changed.", *lines):
        shown.line(for_terminal(line.expandtabs(), 4096), at_once=True)
    if options.json:
        edits: dict[str, object] = {key: [] for key in _EDITS}
        output.json({"schema": 1, "ok": not left, "dry_run": options.dry_run, **edits, "left": left, "notes": notes})
    return Exit.FAILURE if left else Exit.OK


def _check(policy: Policy, node: ThisNode) -> tuple[list[dict[str, str]], list[str]]:
    """Return the lines that would not wait once their disks are enforced, and notes on others."""
    left, notes, sharing = [], [], Sharing(node)

    def is_guarded(device: Device, line: tables.Line) -> bool:
        return needs_lease(policy, replace(_boot_check.guarding(policy, node, device), audit=False), line)

    for use in _boot_check.uses(node, is_guarded, os.path.realpath):
        if _boot_check.guarding(policy, node, use.device).audit and sharing.luns(use.device) <= sharing.local:
            notes.append(f"{use.place} cannot wait, but its disk looks local")
        else:
            left.append({"place": use.place, "message": use.finding().message, "remedy": use.remedy})
    finder = Finder(node.root, node.devices)
    for each in garbled.read(node.root):
        if each.shown and each.shown.disk and (disk := finder.find(each.shown.disk)) and is_guarded(disk, each.shown):
            left.append({"place": each.place, "message": each.message, "remedy": each.remedy})
        else:
            notes.append(f"{each.message}; {each.remedy}")
    return left, notes
