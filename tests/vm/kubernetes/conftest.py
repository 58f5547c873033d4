# SPDX-License-Identifier: GPL-2.0-or-later
"""The cases of this folder share one site, so each claim needs a name of its own.

Two sites never run at once: the files with a ``new_site`` go first, and the shared site ends with its last case.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tools.lab.kubernetes import site as sites
from tools.lab.kubernetes.programs import NoKubernetes
from tools.lab.kubernetes.site import Site

pytest.register_assert_rewrite("lab_pods")
from lab_pods import conflicts, tidy  # noqa: E402, its asserts are rewritten only if it is imported now

_SHARED = pytest.StashKey[ExitStack]()


def _shares(item: pytest.Item) -> bool:
    return item.path.parent == Path(__file__).parent and "enforcing" in getattr(item, "fixturenames", ())


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    places = [place for place, item in enumerate(items) if item.path.parent == Path(__file__).parent]
    for place, item in zip(places, sorted((items[place] for place in places), key=_shares), strict=True):
        items[place] = item


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, None, None]:
    try:
        yield
    finally:
        if _SHARED in item.session.stash and item is [*filter(_shares, item.session.items)][-1]:
            item.session.stash[_SHARED].close()


def _boot(request: pytest.FixtureRequest, stack: ExitStack) -> Site:
    try:
        return stack.enter_context(sites.site(request.config.getoption("--kernel")))
    except NoKubernetes as error:
        pytest.skip(str(error))


@pytest.fixture(scope="module")
def new_site(request: pytest.FixtureRequest) -> Iterator[Site]:
    """A site for one file. The package is installed on both nodes, and not set up."""
    with ExitStack() as stack:
        yield _boot(request, stack)


@pytest.fixture(scope="session")
def enforcing(request: pytest.FixtureRequest) -> Iterator[Site]:
    """The shared site. A case that takes it without ``site`` calls ``tidy`` itself."""
    with ExitStack() as stack:
        request.session.stash[_SHARED] = stack
        made = _boot(request, stack)
        made.enforce()
        yield made


@pytest.fixture
def site(enforcing: Site) -> Iterator[Site]:
    """The shared site, tidied afterwards. Fails a case in which a daemon has told of a conflict."""
    before = conflicts(enforcing)
    yield enforcing
    tidy(enforcing)
    assert conflicts(enforcing) == before
