# SPDX-License-Identifier: GPL-2.0-or-later
"""pytest's side of the record of ``make soak``: it leaves out files that have passed, and records each as it ends."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

import pytest

from tools.test import soak
from tools.test.suites import UNJUDGED


def _file(nodeid: str) -> str:
    return nodeid.partition("::")[0]


class _Recorder:
    """With pytest-xdist the workers choose the cases, and the main process gets their reports."""

    def __init__(self, config: pytest.Config, suite: str) -> None:
        self._config = config
        self._record = soak.Record(config.rootpath, suite, config.getoption("--soak-words"))
        self._spared = list[str]()  # files
        self._left = Counter[str]()  # cases that have not ended, by file
        self._reports = defaultdict[str, list[pytest.TestReport]](list)
        self._notes = list[str]()

    def _expect(self, cases: Iterable[str]) -> None:
        self._left = self._left or Counter(map(_file, cases))

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        runs = {file: self._record.passed(file) for file in {_file(item.nodeid) for item in items}}
        done = {item for item in items if (run := runs[_file(item.nodeid)]) and item.nodeid not in run.skipped}
        self._spared = sorted({_file(item.nodeid) for item in done})
        self._config.hook.pytest_deselected(items=list(done))
        items[:] = [item for item in items if item not in done]

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        if hasattr(self._config, "workeroutput"):
            self._config.workeroutput["spared"] = self._spared
        else:
            self._expect(item.nodeid for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._expect(ids)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        self._spared = getattr(node, "workeroutput", {}).get("spared", self._spared)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = _file(report.nodeid)
        reports = self._reports[file]
        reports.append(report)
        self._left[file] -= report.when == "teardown"
        if report.when != "teardown" or self._left[file]:
            return
        if not any(each.failed or UNJUDGED in dict(each.user_properties) for each in reports):
            earlier = self._record.passed(file)
            seconds = sum(each.duration for each in reports) + (earlier.seconds if earlier else 0)
            self._record.add(file, seconds, [each.nodeid for each in reports if each.skipped], self._notes.append)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._spared and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if runs := [run for file in self._spared if (run := self._record.passed(file))]:
            terminalreporter.write_line(soak.spared(runs))
        for note in self._notes:
            terminalreporter.write_line(note)


def pytest_addoption(parser: pytest.Parser) -> None:
    """pytest's hook."""
    parser.addoption("--soak-suite", help="the name under which make soak records this run")
    parser.addoption("--soak-words", default="", help="the suite's own arguments, which count among its inputs")


def pytest_configure(config: pytest.Config) -> None:
    """pytest's hook."""
    config.pluginmanager.register(_Recorder(config, config.getoption("--soak-suite")))
