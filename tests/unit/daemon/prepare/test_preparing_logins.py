# SPDX-License-Identifier: GPL-2.0-or-later
"""The step ``iscsi`` with addresses that the lab's SAN lacks. tests/vm/san/test_logins.py has the real iscsiadm."""

from __future__ import annotations

import asyncio
import ipaddress
import random
from pathlib import Path

import pytest

from enforcer.audit.failures import FailureLog
from enforcer.daemon.prepare import logins, sessions
from enforcer.daemon.prepare.commands import CommandResult, CommandRunner
from enforcer.daemon.prepare.run import PreparationRun
from enforcer.daemon.prepare.runs import PreparationRuns
from enforcer.daemon.prepare.sessions import Portal
from enforcer.daemon.prepare.step_commands import commands_for
from enforcer.policy.steps import PrepareStep, StepKind

TARGET = "eui.02004567A425678D"
ONE, OTHER_PORT, SIX, LOCAL = "192.0.2.1:3260", "192.0.2.1:3261", "[2001:db8::1]:3260", "127.0.0.1:3260"


class Initiator(CommandRunner):
    """Answers as iscsiadm does, and keeps its sessions as sysfs does. ``codes``: of logins that fail."""

    def __init__(self, where: Path) -> None:
        super().__init__(scopes=False, failures=FailureLog(where))
        self.where, self.codes, self.done = where, dict[str, int](), list[str]()

    def session(self, portal: str, state: str = "LOGGED_IN") -> None:
        number = len(list(self.where.glob("session*"))) + 1
        session, name = self.where / f"session{number}", f"connection{number}:0"
        connection = session / "device" / name / "iscsi_connection" / name
        connection.mkdir(parents=True)
        address, _, port = portal.rpartition(":")
        (connection / "persistent_address").write_text(f"{address.strip('[]')}\n")
        (connection / "persistent_port").write_text(f"{port}\n")
        (session / "targetname").write_text(f"{TARGET}\n")
        (session / "state").write_text(f"{state}\n")

    async def run(self, command: tuple[str, ...], within_s: float, **_: object) -> CommandResult:
        if "--portal" not in command:
            return CommandResult(0, "".join(f"{each},1 {TARGET}\n" for each in (ONE, OTHER_PORT, SIX, LOCAL)).encode())
        *_words, target, _option, portal, verb = command
        assert target == TARGET
        self.done.append(f"{verb} {portal}")
        if verb == "--login" and portal not in self.codes:
            self.session(portal)
        return CommandResult(self.codes.get(portal, 0), b"iscsiadm: no")

    def there_and_back(self, portal: str = "", target: str = TARGET) -> PreparationRun:
        async def play() -> PreparationRun:
            work = commands_for(PrepareStep(StepKind.ISCSI, (target,), 30, portal=portal), {})
            run = PreparationRun(
                [work],
                self,
                PreparationRuns(
                    self.where,
                    lambda *_: None,
                    lambda _: False,
                    commands=CommandRunner(failures=FailureLog(self.where)),
                ),
            )
            await run.execute()
            assert await run.roll_back() == []
            return run

        return asyncio.run(play())


@pytest.fixture
def initiator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Initiator:
    monkeypatch.setattr(sessions, "_SESSIONS", tmp_path)
    monkeypatch.setattr(logins, "_OTHERS_S", 0.0)
    made = Initiator(tmp_path)
    made.session(ONE)
    return made


@pytest.mark.parametrize(
    ("portal", "new"),
    [
        ("192.0.2.1", ""),
        ("192.0.2.1:3260,7", ""),
        (OTHER_PORT, OTHER_PORT),
        ("2001:DB8:0::1", SIX),
        ("[2001:db8::1],1", SIX),
        ("localhost", LOCAL),
    ],
)
def test_only_a_session_with_its_own_portal_makes_a_step_done(initiator: Initiator, portal: str, new: str) -> None:
    run = initiator.there_and_back(portal, TARGET.lower())
    assert (run.failure, run.warnings) == ("", [])
    assert initiator.done == ([f"--login {new}", f"--logout {new}"] if new else [])


def test_a_portal_that_fails_is_a_warning_and_only_new_sessions_are_logged_out(initiator: Initiator) -> None:
    initiator.session(LOCAL, "FAILED")
    initiator.codes[SIX] = 24
    run = initiator.there_and_back()
    assert initiator.done == [f"--login {OTHER_PORT}", f"--login {SIX}", f"--logout {OTHER_PORT}"]
    refused, failed = run.warnings
    assert not run.failure and SIX in refused and "--login: exit code" in refused and LOCAL in failed


def test_a_portal_that_the_node_does_not_know_fails_with_the_remedy(initiator: Initiator) -> None:
    assert "iscsiadm -m discovery" in initiator.there_and_back("192.0.2.9").failure
    assert initiator.done == []


def test_a_portal_is_read_as_it_is_written() -> None:
    chance = random.Random(0)
    for _ in range(200):
        address = ipaddress.ip_address(chance.randbytes(chance.choice((4, 16))))
        portal = Portal(str(address), str(chance.randrange(1, 1 << 16)))
        assert Portal.parse(f"{portal},{chance.randrange(9)}") == portal
        assert Portal.parse(address.exploded) == Portal(str(address), "3260")
