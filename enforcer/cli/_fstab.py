# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --fstab``: shows the lines that lack x-enforcer, asks, and adds it."""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from shlex import quote

from enforcer import settings
from enforcer._next_boot import garbled, tables
from enforcer._next_boot.check import COMMAND, EarlyUse, Finder, needs_lease
from enforcer._next_boot.cycles import early_followers
from enforcer._next_boot.edit import reads_back, with_option
from enforcer._planning import _boot_check, this_node
from enforcer._planning.sharing import Sharing
from enforcer._planning.this_node import ThisNode
from enforcer.cli.output import Output
from enforcer.install import layout, units
from enforcer.install.pair.services import Services
from enforcer.linux import atomic_file
from enforcer.linux.systemd import Systemd
from enforcer.model.errors import EnforcerError, Exit, PermissionRefused, UsageError
from enforcer.model.escape import for_terminal
from enforcer.model.resource import Device
from enforcer.policy import parse
from enforcer.policy.promote import replace_file
from enforcer.policy.rules import Policy

_SYSTEMD_S = 120.0
_OTHER_OPTIONS = ("root", "prefix", "boot_option", "pair", "kubernetes", "etcd", "audit")


@dataclass(slots=True)
class _Plan:
    """The change, as ``--json`` has it."""

    lines: list[dict[str, str]] = field(default_factory=list)
    services: list[dict[str, str]] = field(default_factory=list)
    left: list[dict[str, str]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def run(options: Namespace, output: Output) -> int:
    """Exit.FAILURE if a line is left that cannot wait. Raises EnforcerError, OSError."""
    if other := next((name for name in _OTHER_OPTIONS if getattr(options, name)), ""):
        raise UsageError(f"--fstab cannot be used with --{other.replace('_', '-')}", hint="run them one by one")
    chosen = settings.load(fencing=False)
    policy = parse.load(options.dir or chosen.paths.policy_dirs, named=bool(options.dir))
    node = this_node.look(options.socket)
    is_live = node.root == Path("/") and units.has_systemd()
    old = _read(node.root)
    with contextlib.closing(Systemd(_SYSTEMD_S)) if is_live else contextlib.nullcontext() as systemd:
        plan, new = _plan(policy, node, old, systemd)
    shown = Output(sys.stderr) if options.json else output
    for line in _described(plan):
        shown.line(for_terminal(line.expandtabs(), 4096), at_once=True)
    copies = []
    if new and not options.dry_run:
        _check_generator(node.root)
        if not options.yes:
            _ask(shown)
        if _read(node.root) != old:
            raise EnforcerError("nothing was changed, because a file was edited meanwhile", hint=f"again: {COMMAND}")
        for file, content in new.items():
            copies.append(_write(file, old[file], content))
            shown.line(f"{file} is changed. The old one is {copies[-1]}", at_once=True)
        if is_live:
            Services().run(("systemctl", "daemon-reload"))
    if options.json:
        done = {"files": [*map(str, new)], "copies": copies, "dry_run": options.dry_run}
        output.json({"schema": 1, "ok": not plan.left, **done, **asdict(plan)})
    return Exit.FAILURE if plan.left else Exit.OK


def _read(root: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in (root / "etc/fstab", root / "etc/crypttab") if file.exists()}


def _plan(
    policy: Policy, node: ThisNode, old: Mapping[Path, bytes], systemd: Systemd | None
) -> tuple[_Plan, dict[Path, bytes]]:
    """Return the plan, and the new content of each file that changes."""
    plan = _Plan()
    sharing = Sharing(node)
    texts = {file: content.split(b"\n") for file, content in old.items()}
    changed = []

    def is_guarded(device: Device, line: tables.Line) -> bool:
        return needs_lease(policy, replace(_boot_check.guarding(policy, node, device), audit=False), line)

    def rows_of(line: tables.Line) -> list[bytes]:
        return texts[node.root / "etc" / ("crypttab" if line.unlocks else "fstab")]

    uses = _boot_check.uses(node, is_guarded, os.path.realpath)
    lines = [*tables.read(node.root / "etc/fstab"), *tables.read_crypttab(node.root / "etc/crypttab")]
    odd = {each.place: each for each in garbled.read(node.root)}
    uses = [use if use.by_hand else _checked(use, rows_of(use.line), odd.pop(use.place, None)) for use in uses]
    obstacles = _obstacles(uses, lines, systemd)
    for use in uses:
        if _boot_check.guarding(policy, node, use.device).audit and sharing.luns(use.device) <= sharing.local:
            plan.notes.append(f"{use.place} stays, because its disk looks local; run this again if you enforce on it")
        elif remedy := obstacles.get(use.line):
            plan.left.append({"place": use.place, "message": use.finding().message, "remedy": remedy})
        else:
            rows = rows_of(use.line)
            before = rows[use.line.number - 1]
            after = rows[use.line.number - 1] = with_option(before, crypttab=use.line.unlocks)
            plan.lines.append({"place": use.place, "old": _text(before), "new": _text(after)})
            changed.append(use.line)
    finder = Finder(node.root, node.devices)
    for each in odd.values():
        if each.shown and each.shown.disk and (disk := finder.find(each.shown.disk)) and is_guarded(disk, each.shown):
            plan.left.append(
                {"place": each.place, "message": each.message, "remedy": f"{each.remedy}, then: {COMMAND}"}
            )
        else:
            plan.notes.append(f"{each.message}; {each.remedy}")
    plan.services += _services(changed, lines, node.root, systemd)
    return plan, {file: content for file, rows in texts.items() if (content := b"\n".join(rows)) != old[file]}


def _checked(use: EarlyUse, rows: Sequence[bytes], odd: garbled.Garbled | None) -> EarlyUse:
    """Leave a line to the administrator if its edit would not read as it is meant."""
    if odd:
        return replace(use, fault=odd.message, by_hand=f"{odd.remedy}, then: {COMMAND}")
    if not reads_back(rows[use.line.number - 1], crypttab=use.line.unlocks):
        return replace(use, by_hand=f"{use.place} cannot be edited safely, so type it again, with {tables.OPTION}")
    return use


def _text(row: bytes) -> str:
    return os.fsdecode(row).removesuffix("\r")


def _obstacles(
    uses: Sequence[EarlyUse], lines: Sequence[tables.Line], systemd: Systemd | None
) -> dict[tables.Line, str]:
    """Give the remedy for each line with which the option would make the boot worse."""

    def before(unit: str) -> Sequence[str]:
        """A mount without a file was made at run time, and is in no boot."""
        if systemd is None or (unit.endswith(".mount") and not systemd.get(unit, "FragmentPath")):
            return ()
        return systemd.get(unit, "Before") or ()

    found = {
        line: f"{unit} needs {line.target} before the network, so change that unit, then: {COMMAND}"
        for line, unit in early_followers((use.line for use in uses if not use.by_hand), lines, before).items()
    }
    found |= {use.line: use.by_hand for use in uses if use.by_hand}
    # Only the devices show that a filesystem lies on an encrypted disk, if fstab has its UUID or a volume.
    stays = {resource.lun: use.place for use in uses if use.line in found for resource in use.device.resources}
    for use in (use for use in uses if use.line.unlocks):
        for place in filter(None, (stays.get(resource.lun) for resource in use.device.resources)):
            found.setdefault(use.line, f"{place} may lie on it and cannot wait, so fix that first, then: {COMMAND}")
    return found


def _services(
    changed: Sequence[tables.Line], lines: Sequence[tables.Line], root: Path, systemd: Systemd | None
) -> Iterator[dict[str, str]]:
    """The lines that have the option already count too, so a second run shows what is still to do."""
    from enforcer.uses._boot_order import not_waiting
    from enforcer.uses.owners import Kind

    late = tables.dependents([*changed, *(line for line in lines if line.ours)], lines, tables.Bond.FOLLOWS)
    for owner, targets in not_waiting({x.target: x.unit for x in late}, systemd, root / "proc") if late else ():
        setting = f"add RequiresMountsFor={' '.join(map(quote, targets)).replace('%', '%%')} to [Unit]"
        where = f": systemctl edit {quote(owner.name)}" if owner.kind is Kind.UNIT else " of the service that starts it"
        yield {"unit": str(owner), "target": targets[0], "remedy": setting + where}


def _described(plan: _Plan) -> Iterator[str]:
    for line in plan.lines:
        yield from (line["place"], f"- {line['old']}", f"+ {line['new']}")
    if plan.lines:
        yield "At boot, these lines and those that depend on them then wait for the network and the lease store."
    elif not plan.left:
        yield f"No line needs {tables.OPTION}. Nothing was changed."
    yield from (f"note: {note}" for note in plan.notes)
    for service in plan.services:
        yield f"! {service['unit']} uses {service['target']} now, and would not wait for it at boot"
        yield f"  remedy: {service['remedy']}"
    for each in plan.left:
        yield from (f"! {each['message']}", f"  remedy: {each['remedy']}")


def _check_generator(root: Path) -> None:
    if not any((root / path.lstrip("/")).exists() for path in (layout.GENERATOR, layout.CHART_GENERATOR)):
        said = f"nothing was changed, because the option has no effect without {layout.GENERATOR}"
        raise EnforcerError(said, hint="enforcer setup")


def _ask(output: Output) -> None:
    if not (sys.stdin and sys.stdin.isatty()):
        raise UsageError("nothing was changed, because there is no terminal to ask on", hint="add --yes")
    output.prompt("Change them? [yes/no] ")
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise EnforcerError("nothing was changed")


def _write(file: Path, old: bytes, new: bytes) -> str:
    """Return the name of the copy. An earlier copy is never replaced."""
    names = (f"{file}.before-enforcer{f'.{number}' if number else ''}" for number in itertools.count())
    copy = next(itertools.filterfalse(os.path.lexists, names))
    try:
        atomic_file.write(Path(copy), old, mode=file.stat().st_mode & 0o777, durable=True)
        replace_file(str(file), new)
    except OSError as error:
        said = f"cannot write {error.filename}: {error.strerror}"
        if isinstance(error, PermissionError) and os.geteuid():
            raise PermissionRefused(said, hint=f"sudo {COMMAND}") from None
        raise EnforcerError(said, hint=f"fix that, then: {COMMAND}") from None
    return copy
