# SPDX-License-Identifier: GPL-2.0-or-later
"""Today's code has a version number of its own."""

from __future__ import annotations

from released_versions import VERSIONS

from enforcer import __version__


def test_the_version_is_not_that_of_a_recorded_release() -> None:
    """Otherwise pip keeps the old code, and ``enforcer status`` cannot name an old node."""
    assert __version__ not in {version.program.VERSION for version in VERSIONS}
