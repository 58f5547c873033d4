# SPDX-License-Identifier: GPL-2.0-or-later
"""One module for each verb, and what each of them must offer. Their arguments are in enforcer.cli.arguments."""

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
