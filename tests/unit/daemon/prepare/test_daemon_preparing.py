# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer mount`` against a whole daemon: it waits, shows the steps, mounts, and takes back what Ctrl-C leaves."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from lab_daemon import Lab
from lab_node import run
from lab_waiting import until

from enforcer.daemon.prepare.logins import IscsiLogin

ROOT = Path(__file__).resolve().parents[4]
pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root may have anything prepared")
RULE = """
[[rule]]
id = "scratch"
on = ["mount"]
mode = "{mode}"
match = {{ fstype = "tmpfs", target = "{where}/*" }}
prepare = [{{ run = "{where}/one", undo = "{where}/undo" }}, {{ run = "{where}/two" }}]
"""


class Site:
    def __init__(self, where: Path) -> None:
        self.where, self.lab = where, Lab(where)
        self.mode("off")
        (where / "place").mkdir()
        self.program("undo", "echo undone")

    def mode(self, mode: str) -> None:
        (self.where / "policy.d/10-site.toml").write_text(RULE.format(where=self.where, mode=mode))

    def program(self, name: str, text: str) -> None:
        file = self.where / name
        file.write_text(f"#!/bin/sh\n({text}) >>{self.where}/journal\n")
        file.chmod(0o755)

    @property
    def journal(self) -> list[str]:
        file = self.where / "journal"
        return file.read_text().split() if file.exists() else []

    async def enforcer(self, *words: str) -> asyncio.subprocess.Process:
        """It mounts in a namespace of its own."""
        command = ("unshare", "--mount", sys.executable, "-m", "enforcer.cli.main", "mount", *words)
        return await asyncio.create_subprocess_exec(
            *command, f"--socket={self.where}/run/control.sock", env={**os.environ, "PYTHONPATH": str(ROOT)},
            cwd=ROOT, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
        )  # grouped by meaning  # fmt: skip

    async def says(self, *words: str) -> tuple[int | None, str]:
        process = await self.enforcer(*words)
        said, _ = await process.communicate()
        return process.returncode, said.decode()


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def play(site: Site, scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def whole() -> None:
        async with AsyncExitStack() as stack:
            await site.lab.start(stack)
            await scenario()

    run(whole())


def test_it_shows_the_steps_and_mounts(site: Site) -> None:
    site.program("one", "echo one")
    site.program("two", "echo two")

    async def scenario() -> None:
        code, said = await site.says("-t", "tmpfs", "none", f"{site.where}/place")
        assert code == 0, said
        assert f"step 1 of 2: {site.where}/one" in said and f"step 2 of 2: {site.where}/two" in said
        await asyncio.sleep(0.2)

    play(site, scenario)
    assert site.journal == ["one", "two"], "it is mounted, so nothing is taken back"


@pytest.mark.thorough
def test_a_rule_that_refuses_nobody_lets_it_be_mounted_all_the_same(site: Site) -> None:
    site.program("one", "false")

    async def scenario() -> None:
        for problem in "it cannot be prepared", "step 1 of 2 failed":
            code, said = await site.says("-t", "tmpfs", "none", f"{site.where}/place")
            assert code == 0 and f"it is mounted anyway: {problem}" in said
            site.program("two", "true")

    play(site, scenario)


def test_it_prints_the_warning_of_a_step(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    warning = "no session with iqn.2026-01.org.example:a at 192.0.2.1:3260: it does not answer"

    async def one_portal_is_down(*_: object, **__: object) -> list[str]:
        return [warning]

    monkeypatch.setattr(IscsiLogin, "run", one_portal_is_down)
    rule = RULE.format(where=site.where, mode="off").partition("prepare =")[0]
    (site.where / "policy.d/10-site.toml").write_text(f"{rule}prepare = {{ iscsi = 'iqn.2026-01.org.example:a' }}\n")

    async def scenario() -> None:
        code, said = await site.says("-t", "tmpfs", "none", f"{site.where}/place")
        assert code == 0 and said.count(f"warning: {warning}\n") == 1, said

    play(site, scenario)


def test_a_step_that_fails_is_reported_and_nothing_is_mounted(site: Site) -> None:
    site.mode("enforce")
    site.program("one", "echo one")
    site.program("two", "echo no such portal >&2; false")

    async def scenario() -> None:
        code, said = await site.says("-t", "tmpfs", "none", f"{site.where}/place")
        assert code == 1 and "step 2 of 2 failed" in said and "no such portal" in said
        await until(lambda: site.journal == ["one", "undone"])

    play(site, scenario)


def test_ctrl_c_undoes_what_was_started(site: Site) -> None:
    site.program("one", "echo one")
    site.program("two", "echo two; sleep 1000")

    async def scenario() -> None:
        process = await site.enforcer("-t", "tmpfs", "none", f"{site.where}/place")
        await until(lambda: "two" in site.journal)
        process.send_signal(signal.SIGINT)
        said, _ = await process.communicate()
        assert process.returncode == 130 and b"are undone" in said and b"Traceback" not in said
        await until(lambda: site.journal == ["one", "two", "undone"])

    play(site, scenario)


@pytest.mark.thorough
def test_what_is_typed_wrong_is_reported_at_once(site: Site) -> None:
    async def scenario() -> None:
        code, said = await site.says("/no/such/place")
        assert code == 1 and "not in fstab" in said and "DEVICE DIRECTORY" in said
        code, said = await site.says("a", "b", "c")
        assert code == 2 and "name a device and a mount point" in said

    play(site, scenario)
