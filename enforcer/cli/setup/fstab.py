# SPDX-License-Identifier: GPL-2.0-or-later
"""Record the fstab lines that need a lease, and list those that cannot wait (``setup --fstab``)."""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from dataclasses import replace

from enforcer import settings
from enforcer.boot.fstab import garbled, note, tables
from enforcer.boot.fstab.check import Counts, DeviceFinder, SiteSettings, needs_lease, next_note, read_boot
from enforcer.cli.planning import boot_check, this_node
from enforcer.cli.planning.sharing import LunSharing
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.linux.files import atomic_file
from enforcer.model.disks.resource import Device
from enforcer.policy import parse
from enforcer.policy.rules import Policy
from enforcer.util.errors import Exit, UsageError
from enforcer.util.escape import for_terminal

_OTHER_OPTIONS = ("root", "prefix", "boot_option", "pair", "kubernetes", "etcd", "audit")
_EDITS = ("files", "copies", "lines", "services")  # keys of --json for the edits that no line needs any more


def run(options: Namespace, output: Output) -> int:
    """Run ``setup --fstab``, and return Exit.FAILURE if a line is left that cannot wait.

    Raises EnforcerError, OSError.
    """
    if other := next((name for name in _OTHER_OPTIONS if getattr(options, name)), ""):
        raise UsageError(f"--fstab cannot be used with --{other.replace('_', '-')}", hint="run them one by one")
    policy = parse.load(options.dir or settings.load(fencing=False).paths.policy_dirs, named=bool(options.dir))
    node = replace(this_node.scan(options.socket), starts_daemon=True)

    def is_guarded(device: Device, line: tables.BootLine) -> bool:
        return needs_lease(policy, replace(boot_check.guarding(policy, node, device), audit=False), line)

    if node.status and not options.dry_run:
        ControlClient(options.socket).ask("note-lines")
    elif not options.dry_run:
        _write_note(node, is_guarded)
    left, notes = _check(policy, node, is_guarded)
    lines = [f"note: {each}" for each in notes]
    lines += (text for each in left for text in (f"! {each['message']}", f"  remedy: {each['remedy']}"))
    progress = Output(sys.stderr) if options.json else output
    for line in lines if left else ("Each line on a leased disk waits at boot, and needs no option.", *lines):
        progress.line(for_terminal(line.expandtabs(), 4096), flush=True)
    if options.json:
        edits: dict[str, object] = {key: [] for key in _EDITS}
        output.json({"schema": 1, "ok": not left, "dry_run": options.dry_run, **edits, "left": left, "notes": notes})
    return Exit.FAILURE if left else Exit.OK


def _write_note(node: NodeSnapshot, is_guarded: Counts) -> None:
    """Write the note in place of a daemon that may first run at the next boot. Raises OSError."""
    if note.has_generator(node.root):
        boot, finder = read_boot(node.root, None, os.path.realpath), DeviceFinder(node.root, node.devices)
        leased = {x.disk for x in boot.lines if x.disk and (device := finder.find(x.disk)) and is_guarded(device, x)}
        made = next_note(node.root, boot, SiteSettings(node.alone, node.pacemaker), leased, note.read(node.root))
        (node.root / note.FILE).parent.mkdir(exist_ok=True)
        atomic_file.write(node.root / note.FILE, made.text(), mode=0o644, durable=True)


def _check(policy: Policy, node: NodeSnapshot, is_guarded: Counts) -> tuple[list[dict[str, str]], list[str]]:
    """Return the lines that would not wait once their disks are enforced, and notes on others."""
    left, notes, sharing = [], [], LunSharing(node)
    for use in boot_check.list_early_uses(node, is_guarded, os.path.realpath):
        if boot_check.guarding(policy, node, use.device).audit and sharing.luns(use.device) <= sharing.local:
            notes.append(f"{use.place} cannot wait, but its disk looks local")
        else:
            left.append({"place": use.place, "message": use.finding().message, "remedy": use.remedy})
    finder = DeviceFinder(node.root, node.devices)
    for each in garbled.read(node.root):
        if each.shown and each.shown.disk and (disk := finder.find(each.shown.disk)) and is_guarded(disk, each.shown):
            left.append({"place": each.place, "message": each.message, "remedy": each.remedy})
        else:
            notes.append(f"{each.message}; {each.remedy}")
    return left, notes
