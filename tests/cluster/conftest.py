# SPDX-License-Identifier: GPL-2.0-or-later
"""One cluster of three nodes for the tests of a file, because it takes its time to come up; figures at the end.

The cluster starts again for each file, so no result depends on the order of the files. It also starts again after a
test that failed or spoilt it.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from lab_pacemaker import Lab, loop_device

from tools.lab import debian_programs
from tools.lab.debian import RELEASES
from tools.test.at_end import pytest_sessionfinish as pytest_sessionfinish
from tools.test.at_end import pytest_terminal_summary as pytest_terminal_summary
from tools.test.at_end import pytest_testnodedown as pytest_testnodedown
from tools.test.at_end import taken as taken

THREE = pytest.StashKey[Lab]()
LAST_FILE = pytest.StashKey[Path]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--release", choices=list(RELEASES), help="whose corosync and Pacemaker to run; else this machine's"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "ci: runs in make test ALL=1, with this machine's release")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """With the programs of a release, only what uses them runs."""
    if config.getoption("--release"):
        others = [item for item in items if not {"root", "manager"} & set(getattr(item, "fixturenames", ()))]
        config.hook.pytest_deselected(items=others)
        items[:] = [item for item in items if item not in others]


@pytest.fixture(scope="session")
def root(request: pytest.FixtureRequest) -> Path | None:
    """Where the programs of the clusters are; None for this machine's own."""
    release: str | None = request.config.getoption("--release")
    return debian_programs.root(release) if release else None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and THREE in item.session.stash:
        item.session.stash[THREE].spoilt = True
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    lab = item.session.stash.get(THREE, None)
    if lab is not None and item.path != item.session.stash[LAST_FILE]:
        lab.spoilt = True
    item.session.stash[LAST_FILE] = item.path
    if lab is not None and lab.spoilt and {"three_nodes", "manager"} & set(getattr(item, "fixturenames", ())):
        lab.close()
        lab.__enter__()


@pytest.fixture(scope="session")
def three_nodes(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, root: Path | None
) -> Iterator[Lab]:
    """Whole at the beginning. Who spoils it for others closes it."""
    place = tmp_path_factory.mktemp("cluster")
    with loop_device(place) as device, Lab(place, device, root=root) as lab:
        request.session.stash[THREE] = lab
        yield lab
