# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --hold`` and ``--no-hold``: say what changes, ask, switch the hold, and rebuild each initramfs."""

from __future__ import annotations

import contextlib
import os
import sys
from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from enforcer import settings
from enforcer._control_client import Client
from enforcer._hold import initramfs, listing, rebuilding, switch
from enforcer._hold.exposure import CODE
from enforcer._hold.listing import COMMAND, LIST, SCRIPT, Listing
from enforcer._hold.rebuilding import Runner, run_tool
from enforcer.audit.loose import mappings, text, texts
from enforcer.cli import _recorded
from enforcer.cli.output import Output
from enforcer.health import answers
from enforcer.linux.distribution import text_of
from enforcer.model.errors import EnforcerError, Exit, PermissionRefused, UsageError
from enforcer.model.escape import for_terminal
from enforcer.model.findings import Finding, ranked, some
from enforcer.model.plural import counted

_OTHER_OPTIONS = ("root", "prefix", "boot_option", "pair", "kubernetes", "etcd", "audit", "fstab", "dir")
_WAIT_S = 300.0  # the daemon reads every guarded disk, and each initramfs


@dataclass(slots=True)
class _Done:
    """The result, as ``--json`` has it."""

    hold: bool
    dry_run: bool
    changed: bool = False
    stacks: Sequence[str] = ()
    disks: Sequence[str] = ()
    rebuilt: list[str] = field(default_factory=list)
    left: list[dict[str, str]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def run(options: Namespace, output: Output, root: Path = Path("/"), runner: Runner = run_tool) -> int:
    """Exit.FAILURE if a line is in the way, or a stack can still start. Raises EnforcerError."""
    wanted = "--hold" if options.hold else "--no-hold"
    if other := next((name for name in _OTHER_OPTIONS if getattr(options, name, None)), ""):
        raise UsageError(f"{wanted} cannot be used with --{other.replace('_', '-')}", hint="run them one by one")
    if root == Path("/") and os.geteuid():
        raise PermissionRefused("only root may change the boot", hint=f"sudo enforcer setup {wanted}")
    command = _Command(options, Output(sys.stderr) if options.json else output, root, runner)
    try:
        command.turn_on() if options.hold else command.turn_off()
    except OSError as error:
        raise EnforcerError(f"{error.filename}: {error.strerror}", hint="fix that, and run it again") from None
    done = command.done
    for note in done.notes:
        command.say(f"note: {note}")
    for each in done.left:
        command.say(f"! {each['message']}", f"  remedy: {each['remedy']}")
    if options.json:
        output.json({"schema": 1, "ok": not done.left, **asdict(done)})
    return Exit.FAILURE if done.left else Exit.OK


class _Command:
    """Methods raise EnforcerError, OSError."""

    def __init__(self, options: Namespace, shown: Output, root: Path, runner: Runner) -> None:
        self._options, self._shown, self._root, self._runner = options, shown, root, runner
        self._client = Client(options.socket, timeout=_WAIT_S)
        self.done = _Done(options.hold, options.dry_run)

    def say(self, *lines: str) -> None:
        for line in lines:
            self._shown.line(for_terminal(line, 4096), at_once=True)

    def turn_on(self) -> None:
        if not (self._root / SCRIPT).exists():
            hint = "install the package, or keep the stacks from starting in mdadm.conf and lvm.conf (docs/boot.md)"
            raise EnforcerError(f"this installation lacks /{SCRIPT}", hint=hint)
        plan, done = self._client.ask("hold"), self.done
        done.stacks, done.disks = texts(plan, "stacks"), texts(plan, "disks")
        self.say(f"The hold covers {counted(len(done.disks), 'enforced disk')} that this node sees now.")
        if done.stacks:
            self.say("These will no longer start by themselves:", *(f"  {each}" for each in done.stacks))
            self.say("Start them by hand, by your cluster manager, or by a line of fstab with x-enforcer.")
        if self._is_refused(plan):
            return
        if done.dry_run:
            done.changed = not switch.is_on(self._root) or any(rebuilding.needed(self._root, self._listing()))
            return
        self._ask("Switch the hold on, and rebuild the initramfs?")
        before = self._listing()
        if self._is_refused(self._client.ask("hold", {"turn_on": True})):
            return
        done.changed = before is None
        if done.changed:
            self._record("--hold", "on")
        self._rebuild(self._listing())
        if not initramfs.find(self._root):
            done.notes.append("no initramfs was found in /boot; if this node boots with one, rebuild it yourself")
        found = (each for each in _findings(self._client.ask("hold")) if not each.accepted)
        done.left += ({"message": each.message, "remedy": each.remedy} for each in found)
        self.say("The hold is on.")

    def turn_off(self) -> None:
        done = self.done
        done.changed = switch.is_on(self._root) or any(rebuilding.needed(self._root, None))
        if not done.changed:
            self.say("The hold is off already.")
            return
        self.say("Without the hold, a boot starts every stack that this node sees, also those that other nodes use.")
        if not done.dry_run:
            self._ask("Switch the hold off, and rebuild the initramfs?")
            switch.turn_off(self._root)
            self._record("--no-hold", "off")
            self._rebuild(None)
            self.say("The hold is off.")

    def _record(self, option: str, state: str) -> None:
        _recorded.note(settings.for_repair(), f"enforcer setup {option}", f"the hold was switched {state}")

    def _is_refused(self, plan: Mapping[str, object]) -> bool:
        for each in mappings(plan, "obstacles"):
            self.done.left.append({key: text(each, key, 2048) for key in ("message", "remedy")})
        if self.done.left:
            self.say("Nothing was changed, because the next boot would then go wrong:")
        return bool(self.done.left)

    def _ask(self, question: str) -> None:
        if self._options.yes:
            return
        if not (sys.stdin and sys.stdin.isatty()):
            raise UsageError("nothing was changed, because there is no terminal to ask on", hint="add --yes")
        self._shown.prompt(f"{question} [yes/no] ")
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise EnforcerError("nothing was changed")

    def _listing(self) -> Listing | None:
        return listing.parse(text_of(self._root / LIST)) if switch.is_on(self._root) else None

    def _rebuild(self, wanted: Listing | None) -> None:
        for each in rebuilding.needed(self._root, wanted):
            each.run(self._runner, self.say)
            self.done.rebuilt.append(str(each.path))
            self.done.changed = True
        if self.done.rebuilt:
            self.done.notes += rebuilding.kdump_notes(self._root)


def _findings(answer: Mapping[str, object]) -> list[Finding]:
    return ranked(answers.findings(answer), settings.for_repair().findings.accept)


def offer(socket: Path | str, *, in_audit: bool = False) -> list[str]:
    """Return a note if the next boot could start a stack. ``in_audit`` counts the disks that are not enforced yet."""
    with contextlib.suppress(EnforcerError):  # a lone node, or an older daemon
        found = _findings(Client(socket, timeout=_WAIT_S).ask("hold", {"with_audit": in_audit}))
        if stacks := [each.subject for each in found if each.code == CODE and not each.accepted]:
            remedy = next(each.remedy for each in found if each.code == CODE and not each.accepted)
            when = "once their disks are enforced" if in_audit and remedy == COMMAND else "to prevent that"
            return [f"the next boot may start the stacks {some(stacks)} while another node uses them; {when}: {remedy}"]
    return []
