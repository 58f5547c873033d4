# SPDX-License-Identifier: GPL-2.0-or-later
"""One pair of nodes for all cases of one kernel series: ``pytest tests/vm --kernel 6.18``.

What is marked ``full`` belongs to the whole suite of a kernel. The rest is the story, with the refusals and permits
that say most; it also runs alone. The files run in the order of their names, unless the time has an end: see
``in_turn``. With ``-n N`` each of N processes has a pair of its own.

The pair goes back to its saved state after a test that failed, and between two files (see ``shares_the_pair``). So no
result depends on the order of the files.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from tools import budget
from tools.at_end import pytest_sessionfinish as pytest_sessionfinish
from tools.at_end import pytest_terminal_summary as pytest_terminal_summary
from tools.at_end import pytest_testnodedown as pytest_testnodedown
from tools.at_end import taken as taken
from tools.lab import pace, ways
from tools.lab.cluster import PATIENCE, Cluster, NotFree
from tools.lab.promise import promise
from tools.lab.story import RefusedOrLate, Story
from tools.lab.vm import Node
from tools.lab.volumes import Group, volume_group
from tools.suites import STARVED
from tools.tiers import MAIN

PAIR = pytest.StashKey[Cluster]()
SPOILT = pytest.StashKey[bool]()
PACE = pytest.StashKey[pace.Case]()
LAST = pytest.StashKey[pytest.Item]()  # the last case that got the pair
CUT_SHORT = pytest.StashKey[Path]()  # the last file of which a case was left out
UNJUDGED = pytest.StashKey[set[Path]]()
# Without a CPU the gate refuses what it should permit, or something comes late. It never permits what it should refuse,
# so a case that saw that has failed, however busy the machine was.
LATE = (RefusedOrLate, NotFree, pace.TooLate)
STORY = "test_90_story"  # each of its cases builds on those before it


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--kernel", default="6.12", help="series of the guests' kernel: 6.12, 6.18, newest")
    parser.addoption("--no-save", action="store_true", help="if the pair has to boot, do not save it for later runs")
    parser.addoption("--no-time-for", action="append", default=[], help="leave out this case, named as in JUnit")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "full: runs in the whole suite of a kernel only")
    config.addinivalue_line("markers", "thorough: takes long, so make test leaves it out, and CI if time is short")
    config.addinivalue_line("markers", "always: unless it is marked full too, CI runs it on each kernel, however late")
    config.addinivalue_line("markers", "debian: boots a whole Debian, or a whole cluster: before a release")
    config.addinivalue_line("markers", "long: the same case with many rounds: before a release")
    config.addinivalue_line("markers", "own_lab: boots machines of its own: the suite labs")
    config.addinivalue_line("markers", "disruptive: the file ends with an alarm, or a node or a daemon is off")


@pytest.hookimpl(trylast=True)  # only the files that were chosen take turns
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:  # what waits has limits of its own, which follow the machine
        most_s = 7200 if item.get_closest_marker("long") else 1800
        item.add_marker(pytest.mark.timeout(most_s))
    if math.isfinite(budget.until()):
        items[:] = in_turn(items)


def in_turn(items: list[pytest.Item]) -> list[pytest.Item]:
    """The story and what is not marked ``full`` come first. The other files follow, from a random one on."""
    first = [item for item in items if item.path.stem == STORY or not item.get_closest_marker("full")]
    rest = [item for item in items if item not in first]
    files = budget.in_turn(list(dict.fromkeys(item.path for item in rest)))
    return first + sorted(rest, key=lambda item: files.index(item.path))


def optional(item: pytest.Item) -> bool:
    """Whether a case is left out when the time is over."""
    marks = {mark.name for mark in item.iter_markers()}
    slow_or_repeated = "thorough" in marks or item.config.getoption("--kernel") != MAIN
    return "full" in marks or (slow_or_repeated and "always" not in marks)


def shares_the_pair(before: pytest.Item, after: pytest.Item) -> bool:
    """Whether a case finds the nodes as the case before it left them.

    Cases that are not marked ``full`` do so across files, which saves time. CI does not rotate them.
    """
    full = before.get_closest_marker("full") or after.get_closest_marker("full")
    return before.path == after.path or not (full or before.path.stem == STORY)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    if call.excinfo is not None and isinstance(call.excinfo.value, LATE) and item.stash[PACE].starved():
        item.user_properties.append((STARVED, ""))  # tools/schedule.py runs its file once more, alone
        item.session.stash.setdefault(UNJUDGED, set()).add(item.path)
    report = yield
    if report.failed and "cluster" in getattr(item, "fixturenames", ()):
        item.session.stash[SPOILT] = True
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    """A case that was well but for what it could not judge says so, and counts neither as passed nor as failed."""
    pace.undecided()
    yield
    if unknown := pace.undecided():
        pytest.skip(unknown)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Before the fixtures of a module, which find the nodes as they are."""
    item.stash[PACE] = pace.Case()
    named = f"tests.vm.{item.path.stem}::{item.name}" in item.config.getoption("--no-time-for")
    unjudged = item.path in item.session.stash.get(UNJUDGED, ())
    no_time = budget.over() or (unjudged and math.isfinite(budget.until()))  # files run again in the reserve
    if named or (no_time and optional(item)):
        item.session.stash[CUT_SHORT] = item.path
        pytest.skip(budget.NO_TIME)
    if unjudged:
        pytest.skip("a case before it in this file had no CPU, and may have left anything")
    if "cluster" not in getattr(item, "fixturenames", ()):
        return
    stash = item.session.stash
    last, stash[LAST] = stash.get(LAST, item), item
    if PAIR in stash and (stash.get(SPOILT, False) or not shares_the_pair(last, item)):
        stash[SPOILT] = False
        stash[PAIR].anew()


@pytest.fixture(scope="session")
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Two nodes that enforce; their LUNs are free."""
    with Cluster(request.config.getoption("--kernel"), save=not request.config.getoption("--no-save")) as made:
        request.session.stash[PAIR] = made
        yield made


@pytest.fixture(scope="module", autouse=True)
def no_alarm(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fails the last case of a file if a daemon has raised an alarm since it started, or does not answer.

    A file that was cut short is not judged: its next case might have started a daemon again.
    """
    yield
    stash = request.session.stash
    used = PAIR in stash and stash[LAST].path == request.path
    whole = not stash.get(SPOILT, False) and stash.get(CUT_SHORT, None) != request.path
    if used and whole and not stash[LAST].get_closest_marker("disruptive"):
        assert stash[PAIR].alarms() == {}


@pytest.fixture(scope="session")
def story(cluster: Cluster) -> Story:
    """The story's steps, to be played one by one."""
    return Story(cluster, lambda line: print(line, flush=True))


@pytest.fixture
def one(cluster: Cluster) -> Node:
    return cluster.nodes[0]


@pytest.fixture
def two(cluster: Cluster) -> Node:
    return cluster.nodes[1]


@pytest.fixture
def vg(cluster: Cluster) -> Iterator[Group]:
    """An empty volume group on two LUNs."""
    with volume_group(cluster) as group:
        yield group


@pytest.fixture
def promising(cluster: Cluster, one: Node) -> Iterator[Node]:
    """node-1, which promises a cut; afterwards it boots again, and promises nothing."""
    promise(one, cluster)
    yield one
    one.link(True)
    if one.alive:
        one.power_off()
    one.start()
    cluster.configure(one)
    ways.bring(one, ways.build(cluster.lab.workdir))
    cluster.start(one)
    cluster.ready(one)


@pytest.fixture(scope="module")
def impatient(cluster: Cluster) -> Iterator[None]:
    """No rule lets a caller wait: for cases whose refusals are not about waiting."""

    def load(policy: str) -> None:
        for node in cluster.nodes:
            if node.alive:
                node.put("/run/policy.d/10-san.toml", policy)
                said = cluster.ask(node, "policy-reload")
                assert "generation" in said, said

    assert PATIENCE in cluster.policy
    load(cluster.policy.replace(PATIENCE, ""))
    yield
    load(cluster.policy)


@pytest.fixture
def held(story: Story, one: Node, cluster: Cluster) -> Iterator[str]:
    """node-1 has the xfs LUN mounted, whose rule lets callers wait 12 s for it; its name on node-2."""
    dev = one.device(cluster.xfs)
    story.works(one, f"mount -t xfs {dev} {ways.MOUNT_POINT}")
    yield cluster.nodes[1].device(cluster.xfs)
    story.works(one, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(one, dev)
