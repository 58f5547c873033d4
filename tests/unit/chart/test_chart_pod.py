# SPDX-License-Identifier: GPL-2.0-or-later
"""The chart's pod reports how its visit went: by its readiness, an Event and its log."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from enforcer.chart import event, pod
from enforcer.chart.pod import NextStep
from enforcer.util.errors import StoreUnavailable
from tests.unit.chart.test_chart_installer import ENFORCING, Node


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr("enforcer.chart.trees._flush", lambda _: None)  # it would write out the whole test run
    return Node(tmp_path)


@pytest.mark.parametrize(
    ("step", "ready"), [(NextStep.RETRY, False), (-9, False), (NextStep.WAIT, True), (NextStep.REMIND, True)]
)
def test_only_a_failure_leaves_the_pod_unready_and_it_tries_again(tmp_path: Path, step: int, ready: bool) -> None:
    file = tmp_path / "ready"
    file.touch()  # of the container before
    steps = iter((step, NextStep.REST))
    seen = []
    pod.serve(lambda: next(steps), file, lambda _: seen.append(file.exists()))
    assert (seen, file.exists()) == ([ready], True)


def test_an_event_is_written_again_while_the_api_server_does_not_answer() -> None:
    write = Mock(side_effect=[StoreUnavailable("no answer"), StoreUnavailable("no answer"), None])
    event.write_with_retries(write, lambda _: None)
    assert write.call_count == 3


def test_an_api_server_that_stays_silent_holds_the_pod_up_for_a_minute() -> None:
    pauses: list[float] = []
    with pytest.raises(StoreUnavailable):
        event.write_with_retries(Mock(side_effect=StoreUnavailable("no answer")), pauses.append)
    assert 30 < sum(pauses) < 90


def test_the_event_quotes_an_error_in_the_values_although_a_unit_prints_it(node: Node, monkeypatch) -> None:
    monkeypatch.setenv("JOURNAL_STREAM", "8:1")
    assert '"enforse"' in node.visit(policy=ENFORCING.replace('"enforce"', '"enforse"'))[2]
    assert "progres_timeout" in node.visit(settings={"keeper": {"progres_timeout": "30s"}})[2]


def test_the_log_has_the_findings_about_the_next_boot(node: Node, capsys: pytest.CaptureFixture[str]) -> None:
    fails = {"code": "boot-fails", "severity": "critical", "message": "fstab:3", "remedy": "edit it", "accepted": False}
    unmounted = fails | {"code": "boot-unmounted", "severity": "warning"}
    node.findings = [fails, unmounted, fails | {"accepted": True}, fails | {"code": "alone"}]
    assert node.visit(policy=ENFORCING)[1] == "Installed"
    said = capsys.readouterr().out.splitlines()
    assert said == ["critical: fstab:3 [boot-fails]; edit it", "warning: fstab:3 [boot-unmounted]; edit it"]
    node.failing = "enforcer status --json"
    assert node.visit()[1] == "Installed" and "cannot check the next boot" in capsys.readouterr().out
