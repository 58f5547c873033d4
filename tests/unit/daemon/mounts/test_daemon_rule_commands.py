# SPDX-License-Identifier: GPL-2.0-or-later
"""Commands that rules name for mounts and their ends, with real programs."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from lab_node import SAN, run
from lab_waiting import LONG_S, pass_s, until

from enforcer.audit.failures import FailureLog
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.mounts import rule_commands
from enforcer.daemon.mounts.rule_commands import QUEUE_COUNT, RuleCommands
from enforcer.model.events import GONE, MOUNTED
from enforcer.model.mounted import GuardedMount
from enforcer.policy.rules import Policy

HOSTILE = "/srv/a b;$(x)`y`'\"{event}--x"
DB = GuardedMount("8:16@1", "8:16", "sdb", ("wwn-b",), "ext4", False, ("/srv/db",), "", rule="san")


@dataclass
class Site:
    """A rule with programs of the site."""

    where: Path
    failures: list[str] = field(default_factory=list)

    def program(self, text: str, mode: int = 0o755) -> str:
        path = self.where / "tell"
        path.write_text(f"#!/bin/sh\ncd {self.where}\n{text}\n")
        path.chmod(mode)
        return str(path)

    def daemon(self, text: str, *arguments: str, mode: int = 0o755) -> RuleCommands:
        """The same command for both events."""
        command = (self.program(text, mode), *arguments)
        rule = replace(SAN, on_mounted=command, on_gone=command)
        policy = CurrentPolicy(Policy(rules=(rule,)))
        return RuleCommands(
            "node-1", policy, lambda _kind, sentence, _facts: self.failures.append(sentence), FailureLog(self.where)
        )

    def lines(self, name: str = "told") -> list[str]:
        path = self.where / name
        return path.read_text().splitlines() if path.exists() else []


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def test_a_command_gets_names_as_single_arguments_and_the_event_as_json(site: Site) -> None:
    async def scenario() -> None:
        tell = site.daemon('cat >event; printf "%s\\n" "$#" "$@" >new; mv new told', "{event}", "{target}", "{device}")
        tell.on_mount_event(MOUNTED, replace(DB, targets=(HOSTILE,)))
        await until(site.lines)
        assert site.lines() == ["3", "mounted", HOSTILE, "/dev/sdb"]
        told = json.loads((site.where / "event").read_text())
        assert (told["event"], told["node"], told["targets"]) == ("mounted", "node-1", [HOSTILE])

    run(scenario())


def test_the_mount_point_is_known_at_the_end_also_after_a_lazy_umount(site: Site) -> None:
    async def scenario() -> None:
        tell = site.daemon('echo "$1 $2" >>told', "{event}", "{target}")
        tell.on_mount_event(MOUNTED, DB)
        tell.on_mount_event(GONE, replace(DB, targets=()))
        await until(lambda: len(site.lines()) == 2)
        assert site.lines() == ["mounted /srv/db", "gone /srv/db"], "in the order of the events"

    run(scenario())


def test_a_rule_that_names_none_runs_none(site: Site) -> None:
    async def scenario() -> None:
        tell = site.daemon("echo >>told")
        for rule in ("other", ""):
            tell.on_mount_event(MOUNTED, replace(DB, rule=rule))
        assert not tell._working

    run(scenario())


def test_a_command_that_fails_is_recorded_without_its_output(site: Site) -> None:
    async def scenario() -> None:
        site.daemon("echo no such export >&2; exit 3").on_mount_event(GONE, DB)
        await until(lambda: site.failures)
        pointer = f"root finds more in {site.where}/failures.log"
        assert site.failures == [f"rule san, sdb is gone: {site.where}/tell: exit code 3; {pointer}"]

    run(scenario())


def test_a_program_that_others_can_change_is_not_run(site: Site) -> None:
    async def scenario() -> None:
        site.daemon("echo >>told", mode=0o777).on_mount_event(MOUNTED, DB)
        await until(lambda: site.failures)
        assert "can be changed by users other than root" in site.failures[0] and not site.lines()

    run(scenario())


def test_a_command_without_end_is_killed_with_what_it_started(site: Site) -> None:
    async def scenario() -> None:
        pass_s(0)
        site.daemon("sleep 177 & echo $! >new; mv new told; wait").on_mount_event(MOUNTED, DB)
        await until(site.lines)
        while not site.failures:  # the command may have written before the daemon began to count its time
            pass_s(LONG_S)
            await asyncio.sleep(0.05)
        assert "did not end within 30 s" in site.failures[0]
        await until(lambda: _ended(site.lines()[0]))

    run(scenario())


def test_what_a_command_leaves_behind_ends_with_it(site: Site) -> None:
    async def scenario() -> None:
        site.daemon("sleep 177 >/dev/null 2>&1 & echo $! >new; mv new told").on_mount_event(MOUNTED, DB)
        await until(site.lines)
        await until(lambda: _ended(site.lines()[0]))

    run(scenario())


def _ended(pid: str) -> bool:
    stat = Path(f"/proc/{pid}/stat")
    try:
        return stat.read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def test_a_storm_of_events_runs_a_few_at_a_time_and_reports_what_was_dropped(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rule_commands, "MAX_WAITING", 20)

    async def scenario() -> None:
        tell = site.daemon("echo $$ >>told; while ! test -e go; do sleep 0.01; done")
        for number in range(50):
            tell.on_mount_event(MOUNTED, replace(DB, dev=f"8:{number}", id=str(number)))
        await until(lambda: len(site.lines()) == QUEUE_COUNT)
        assert len(tell._working) == QUEUE_COUNT
        (site.where / "go").touch()
        await until(lambda: not tell._working)
        assert len(site.lines()) == 20
        assert site.failures == ["30 commands of rules were not run, because 20 others waited"]

    run(scenario())
