# SPDX-License-Identifier: GPL-2.0-or-later
"""One pair of nodes for all cases of one kernel series: ``pytest tests/vm --kernel 6.18``.

The files run in the order of their names, and each leaves the LUNs free for the next, with empty filesystems; the last
one powers a node off. A test that failed leaves them as it likes, so the next one gets everything as it was at the
beginning: one fault fails no more than its file. With ``-n N`` each of N processes has a pair of its own.
What is marked ``full`` belongs to the whole suite of a kernel; the rest, the story with the refusals and permits that
say most, is run alone, too. Where the time has an end (``tools/budget.py``), what is marked ``full`` or ``thorough`` is
optional. The rest comes first then, and the other files begin with another one each time.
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

PAIR = pytest.StashKey[Cluster]()
SPOILT = pytest.StashKey[bool]()
PACE = pytest.StashKey[pace.Case]()
UNJUDGED = pytest.StashKey[set[Path]]()
# Without a CPU the gate refuses what it should permit, or something comes late. It never permits what it should refuse,
# so a case that saw that has failed, however busy the machine was.
LATE = (RefusedOrLate, NotFree, pace.TooLate)
OPTIONAL = ("full", "thorough")
ENDING = "test_90"  # this file and those after it leave a node that is off, or does not enforce


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--kernel", default="6.12", help="series of the guests' kernel: 6.12, 6.18, newest")
    parser.addoption("--no-save", action="store_true", help="if the pair has to boot, do not save it for later runs")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "full: runs in the whole suite of a kernel only")
    config.addinivalue_line("markers", "thorough: takes long, so make test leaves it to CI")
    config.addinivalue_line("markers", "debian: boots a whole Debian, or a whole cluster: before a release")
    config.addinivalue_line("markers", "long: the same case with many rounds: before a release")
    config.addinivalue_line("markers", "own_lab: boots machines of its own: the suite labs")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:  # what waits has limits of its own, which follow the machine
        most_s = 7200 if item.get_closest_marker("long") else 1800
        item.add_marker(pytest.mark.timeout(most_s))
    if math.isfinite(budget.until()):
        items[:] = in_turn(items)


def in_turn(items: list[pytest.Item]) -> list[pytest.Item]:
    """Files with a case that always runs come first; of the others, another one comes first in each turn."""
    telling = {item.path for item in items if not item.get_closest_marker("full")}
    files = list(dict.fromkeys(item.path for item in items))
    ending = [path for path in files if path.name >= ENDING]
    others = [path for path in files if path not in telling and path not in ending]
    order = [path for path in files if path in telling and path not in ending]
    order += budget.in_turn(others) + ending
    return sorted(items, key=lambda item: order.index(item.path))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    if call.excinfo is not None and isinstance(call.excinfo.value, LATE) and item.stash[PACE].starved():
        item.user_properties.append((STARVED, ""))  # tools/test.py runs its file once more, alone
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
    if budget.over() and any(map(item.get_closest_marker, OPTIONAL)):
        pytest.skip(budget.NO_TIME)
    if item.path in item.session.stash.get(UNJUDGED, ()):
        pytest.skip("a case before it in this file had no CPU, and may have left anything")
    stash = item.session.stash
    if stash.get(SPOILT, False) and PAIR in stash:
        stash[SPOILT] = False
        stash[PAIR].anew()


@pytest.fixture(scope="session")
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Two nodes that enforce; their LUNs are free."""
    with Cluster(request.config.getoption("--kernel"), save=not request.config.getoption("--no-save")) as made:
        request.session.stash[PAIR] = made
        yield made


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
