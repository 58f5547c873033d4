# SPDX-License-Identifier: GPL-2.0-or-later
"""The cases in virtual machines, one folder for each area: ``pytest tests/vm/gate --kernel 6.18``.

A case that uses the fixture ``cluster`` runs on one shared pair of nodes. Any other case boots machines of its own, and
the pair is off meanwhile. The pair goes back to its saved state after a test that failed, and between two files unless
both cases are marked ``quick``.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster, NotFree
from tools.lab.machines.vm import Node
from tools.lab.promise import promise
from tools.lab.story import RefusedOrLate, Story
from tools.lab.uses import ways
from tools.lab.uses.volumes import Group, volume_group
from tools.test.at_end import pytest_sessionfinish as pytest_sessionfinish
from tools.test.at_end import pytest_terminal_summary as pytest_terminal_summary
from tools.test.at_end import pytest_testnodedown as pytest_testnodedown
from tools.test.at_end import taken as taken
from tools.test.suites import STARVED, UNJUDGED

PAIR = pytest.StashKey[Cluster]()
SPOILT = pytest.StashKey[bool]()
FAILED = pytest.StashKey[bool]()
PACE = pytest.StashKey[pace.Case]()
LAST = pytest.StashKey[pytest.Item]()  # the last case that got the pair
STARVED_FILES = pytest.StashKey[set[Path]]()
# Without a CPU the gate refuses what it should permit, or something comes late. It never permits what it should refuse,
# so a case that saw that has failed, however busy the machine was.
LATE = (RefusedOrLate, NotFree, pace.TooLate)
# The files with quick cases, in the order in which they share the pair. The story is last: it switches a node off.
SHARED = ("test_permitted", "test_selftest", "test_refused", "test_sets", "test_races", "test_story")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--kernel", default="6.12", help="series of the guests' kernel: 6.12, 6.18, newest; or two, with a comma"
    )
    parser.addoption("--no-save", action="store_true", help="if the pair has to boot, do not save it for later runs")
    parser.addoption("--machines", choices=("pair", "own"), help="only the cases on the shared pair, or the others")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "quick: runs in make test, and in CI")
    config.addinivalue_line("markers", "ci: runs in make test ALL=1")
    config.addinivalue_line("markers", "disruptive: the file ends with an alarm, or a node or a daemon is off")


def on_the_pair(item: pytest.Item) -> bool:
    return "cluster" in getattr(item, "fixturenames", ())


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None, None, None]:
    for item in items:
        if item.get_closest_marker("quick"):
            item.add_marker(pytest.mark.ci)
        most_s = 7200 if item.get_closest_marker("soak") else 1800
        if not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(most_s))  # what waits has limits of its own, which follow the machine
    yield
    if machines := config.getoption("--machines"):
        others = [item for item in items if on_the_pair(item) != (machines == "pair")]
        config.hook.pytest_deselected(items=others)
        items[:] = [item for item in items if item not in others]
    items.sort(key=lambda item: SHARED.index(item.path.stem) if item.path.stem in SHARED else len(SHARED))


def shares_the_pair(before: pytest.Item, after: pytest.Item) -> bool:
    """Whether a case finds the nodes as the case before it left them. Quick cases do so across files, to save time."""
    quick = all(item.get_closest_marker("quick") for item in (before, after))
    return before.path == after.path or (quick and not before.get_closest_marker("disruptive"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    late = call.excinfo is not None and isinstance(call.excinfo.value, LATE)
    if late and not item.stash.get(FAILED, False) and item.stash[PACE].starved():
        item.user_properties.append((STARVED, ""))  # tools/test/schedule.py runs its file once more, alone
        item.session.stash.setdefault(STARVED_FILES, set()).add(item.path)
    report = yield
    if report.failed:
        item.stash[FAILED] = True  # a late teardown must not excuse what the case itself has seen
    if report.failed and on_the_pair(item):
        item.session.stash[SPOILT] = True
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    """Note a promised time that a busy machine could not judge. The summary names the case."""
    pace.undecided()
    yield
    if unknown := pace.undecided():
        item.user_properties.append((UNJUDGED, unknown))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Before the fixtures of a module, which find the nodes as they are."""
    item.stash[PACE] = pace.Case()
    stash = item.session.stash
    if item.path in stash.get(STARVED_FILES, ()):
        pytest.skip("a case before it in this file had no CPU, and may have left anything")
    if on_the_pair(item):
        last, stash[LAST] = stash.get(LAST, item), item
        if PAIR in stash and (stash.get(SPOILT, False) or not shares_the_pair(last, item)):
            stash[SPOILT] = False
            stash[PAIR].anew()
    elif PAIR in stash:
        stash[SPOILT] = True
        stash[PAIR].switch_off()


@pytest.fixture(scope="session")
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Two nodes that enforce; their LUNs are free."""
    with Cluster(request.config.getoption("--kernel"), save=not request.config.getoption("--no-save")) as made:
        request.session.stash[PAIR] = made
        yield made


@pytest.fixture(scope="module", autouse=True)
def no_alarm(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fails the last case of a file if a daemon has raised an alarm since it started, or does not answer."""
    yield
    stash = request.session.stash
    used = PAIR in stash and stash[LAST].path == request.path
    if used and not stash.get(SPOILT, False) and not stash[LAST].get_closest_marker("disruptive"):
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
def spoils(request: pytest.FixtureRequest) -> None:
    """The case may leave anything on the pair. The next case, if there is one, begins with the saved state."""
    request.session.stash[SPOILT] = True


@pytest.fixture
def vg(cluster: Cluster, spoils: None) -> Group:
    """An empty volume group on two LUNs."""
    return volume_group(cluster)


@pytest.fixture
def promising(cluster: Cluster, one: Node) -> Node:
    """node-1, which promises a cut until the end of the file."""
    promise(one, cluster)
    return one


@pytest.fixture(scope="module")
def impatient(cluster: Cluster) -> Iterator[None]:
    """No rule lets a caller wait: for cases whose refusals are not about waiting."""
    with cluster.impatient():
        yield


@pytest.fixture
def held(story: Story, one: Node, cluster: Cluster) -> Iterator[str]:
    """node-1 has the xfs LUN mounted, whose rule lets callers wait 12 s for it; its name on node-2."""
    dev = one.device(cluster.xfs)
    story.works(one, f"mount -t xfs {dev} {ways.MOUNT_POINT}")
    yield cluster.nodes[1].device(cluster.xfs)
    story.works(one, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(one, dev)
