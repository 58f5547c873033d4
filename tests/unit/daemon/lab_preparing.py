# SPDX-License-Identifier: GPL-2.0-or-later
"""A site whose rule has steps done before a mount, by real programs. Only the kernel is made up."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from lab_court import Court, mount
from lab_node import run

from enforcer.audit.failures import FailureLog
from enforcer.daemon.prepare.commands import CommandRunner
from enforcer.daemon.prepare.runs import PreparationRuns
from enforcer.kernel import abi
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import decode
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Verdict
from enforcer.policy import parse

VOLUME, SOURCE = DevNum(8, 16), b"/dev/vg/db"  # which is on LUN B
WAL, WAL_SOURCE = DevNum(8, 2), b"/dev/vg/wal"  # which is on LUN A
RULE = """
[[rule]]
id = "db"
on = ["mount"]
match = {{ device = ["vg:vg", "wwn-b", "wwn-a/*"] }}
prepare = [{steps}]
{more}
"""


class Site:
    """Its programs write down what they were called with."""

    def __init__(self, where: Path, court: Court) -> None:
        self.where, self.court = where, court
        self.notices: list[str] = []
        self.facts: list[object] = []
        self.start()

    def start(self) -> None:
        """A daemon of this boot."""
        commands = CommandRunner(scopes=False, failures=FailureLog(self.where))
        in_use = self.court.node.leases.uses.is_mounted_or_open
        self.runs = self.court.runs = PreparationRuns(self.where, self.notice, in_use, commands)

    def notice(self, _kind: str, sentence: str, facts: object) -> None:
        self.facts.append(facts)
        self.notices.append(sentence)

    def step(
        self, name: str, do: str = "", *, done: str = "", more: str = "", names: str = ", '{source}', '{target}'"
    ) -> str:
        """A step that notes ``name``, and then does what a shell script says. ``names``: what it is told."""
        words = [
            self._program(f"{name}.{part}", name if part == "run" else part + " " + name, text)
            for part, text in (("run", do), ("undo", ""), ("done", done or "exit 1"))
        ]
        run, undo, is_done = (f"['{word}'{names}]" for word in words)
        return f"{{ run = {run}, undo = {undo}, done = {is_done}, timeout = '20s'{more} }}"

    def _program(self, name: str, notes: str, then: str) -> str:
        path = self.where / name
        says = "" if notes.startswith("done ") else f"echo '{notes}' >>{self.where}/journal\n"
        path.write_text(f"#!/bin/sh\n{says}{then}\n")
        path.chmod(0o755)
        return str(path)

    @property
    def journal(self) -> list[str]:
        path = self.where / "journal"
        return path.read_text().splitlines() if path.exists() else []

    def rule(self, *steps: str, more: str = "") -> None:
        policy = parse.parse(RULE.format(steps=", ".join(steps), more=more))
        self.court.rules(*policy.rules, deadline_s=15.0)

    def session(self) -> str:
        """A step that all volumes share, and that can tell whether it is done: as an iSCSI login."""
        there = self.where / "session"
        step = self.step("login", f"touch {there}", done=f"test -e {there}", names="")
        self._program("login.undo", "undo login", f"rm {there}")
        return step

    async def mount(self, number: int = 5, **more: Any) -> Verdict:
        _, verdict = await self.court.judging(mount(None, **{"number": number, "source": SOURCE, **more}))
        return verdict

    def ends(self, number: int, error: int = 0, dev: DevNum = VOLUME) -> None:
        """The kernel tells that the mount of a request has ended."""
        self._tell(EventKind.MOUNT_DONE, dev, intent=number, error=-error)

    def gone(self, dev: DevNum = VOLUME) -> None:
        self._tell(EventKind.SB_GONE, dev)

    def in_use(self, used: bool = True, dev: DevNum = VOLUME) -> None:
        """The kernel's count of who has the device open."""
        self.court.node.count(dev, uses=int(used))

    def _tell(self, kind: EventKind, dev: DevNum, **more: int) -> None:
        raw = abi.RawEvent(kind=kind, dev=dev.to_kernel(), **more)
        event = decode(bytes(raw))
        assert event is not None
        self.court.preparation().on_event(event)


def play(site: Site, scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def whole() -> None:
        try:
            await scenario()
        finally:
            await site.runs.close()

    run(whole())
