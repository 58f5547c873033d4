# SPDX-License-Identifier: GPL-2.0-or-later
"""Each file of this folder boots a site of its own."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tools.lab.kubernetes.programs import NoKubernetes
from tools.lab.kubernetes.site import Site, site


@pytest.fixture(scope="module")
def new_site(request: pytest.FixtureRequest) -> Iterator[Site]:
    """The package is installed on both nodes, and not set up."""
    with ExitStack() as stack:
        try:
            made = stack.enter_context(site(request.config.getoption("--kernel")))
        except NoKubernetes as error:
            pytest.skip(str(error))
        yield made
