# SPDX-License-Identifier: GPL-2.0-or-later
"""One module for each command. It fetches the data, and prints JSON or a few lines.

``cli/arguments.py`` has the options, ``cli/views`` draws the larger tables, and ``cli/viewer`` the audit log.
"""

from __future__ import annotations

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from argparse import Namespace
    from typing import Protocol

    from enforcer.frontend.output import Output
else:
    Protocol = object


class Verb(Protocol):
    """A module of this package."""

    def run(self, options: Namespace, output: Output) -> int:
        """Do it; returns an exit code or raises EnforcerError."""
