# SPDX-License-Identifier: GPL-2.0-or-later
"""An ordinary user's file server that does not answer any more holds up nobody who looks at this machine."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import lab_dead_server
import pytest
from lab_waiting import HANG_S, wait_for

from enforcer.linux.files.file_stat import cached_stat
from enforcer.model.disks.resource import DevNum
from enforcer.storage.identity import stack
from enforcer.storage.timed_calls import TimedCalls
from tools.rig.machine import Machine

beside_a_dead_server = pytest.mark.skipif(not lab_dead_server.possible(), reason="users may not serve files here")


@beside_a_dead_server
def test_a_file_of_it_that_is_open_for_writing_is_passed_over(tmp_path: Path) -> None:
    said = lab_dead_server.run_beside(
        tmp_path, "from enforcer.storage.usage import scan as usage; print(type(usage.scan()))"
    )
    assert said == "<class 'dict'>\n"


PATHS = """
import os
from enforcer.linux.files.file_stat import cached_stat
from enforcer.storage import nodes, sources
behind, here = os.fsencode(dead / "disk"), os.getpid()
try:
    sources.resolve(here, behind, may_wait=False)
except BlockingIOError:
    print("it would wait", sources.filesystem_containing(here, behind) == nodes.filesystem_of(cached_stat(dead)))
"""


@beside_a_dead_server
def test_a_path_that_leads_through_it_is_recognised_by_its_text(tmp_path: Path) -> None:
    assert lab_dead_server.run_beside(tmp_path, PATHS) == "it would wait True\n"


@pytest.mark.parametrize("path", ["/dev/null", "/"])
def test_a_lookup_returns_what_stat_returns(path: str) -> None:
    names, info = ("st_mode", "st_ino", "st_dev", "st_rdev"), Path(path).stat()
    fd = os.open(path, os.O_PATH)
    try:
        for seen in cached_stat(Path(path)), cached_stat(fd):
            assert [getattr(seen, name) for name in names] == [getattr(info, name) for name in names]
    finally:
        os.close(fd)


def test_a_lookup_of_nothing_raises_what_stat_raises() -> None:
    with pytest.raises(FileNotFoundError):
        cached_stat(Path("/nonexistent"))


def test_a_loop_over_a_file_of_it_is_a_problem_until_it_answers(san: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """The driver asks the server when it is asked what is below the loop."""
    san.virtual("loop0", "7:0", loop__backing_file="/dead/image\n")
    answers, asked = threading.Event(), list[DevNum]()

    def backing(_root: Path, dev: DevNum, _directory: Path) -> None:
        asked.append(dev)
        answers.wait(HANG_S)

    monkeypatch.setattr(stack, "loop_backing", backing)
    for _ in range(3):
        assert san.ids().resolve(DevNum(7, 0)).problem == "the filesystem below loop0 has not answered yet"
    assert san.ids().resolve(DevNum(7, 0)).late
    assert san.ids().resolve(san.dm(9, "above", "", "loop0")).late
    assert asked == [DevNum(7, 0)]
    answers.set()
    wait_for(lambda: san.ids().resolve(DevNum(7, 0)).problem == "")


def test_a_question_that_is_answered_late_is_asked_again() -> None:
    in_time, answers = TimedCalls(0.01), threading.Event()
    for _ in range(3):
        with pytest.raises(TimeoutError):
            in_time.call("x", lambda: answers.wait(HANG_S))
    assert in_time.call("y", lambda: 5) == 5
    answers.set()
    wait_for(lambda: not [thread for thread in threading.enumerate() if thread.name == "in-time"])
    with pytest.raises(ZeroDivisionError):
        in_time.call("x", lambda: 1 // 0)
