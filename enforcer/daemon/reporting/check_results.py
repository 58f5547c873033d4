# SPDX-License-Identifier: GPL-2.0-or-later
"""Keep the findings of a repeated check, and log each of them once."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from enforcer.model.findings import Finding, finding
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)


class CheckResults:
    """The findings of a repeated check.

    ``subject`` names what is checked. A failed check gives a finding with ``code``.
    """

    def __init__(self, code: str, subject: str) -> None:
        self._failure = finding(code, "", f"cannot check {subject}", "journalctl -u enforcerd has the cause")
        self.found: list[Finding] = []

    def replace(self, found: Sequence[Finding]) -> None:
        for each in sorted({*found} - {*self.found}, key=str):
            log.warning("%s", for_terminal(f"{each.message}; {each.remedy}", 2048))
        self.found = [*found]

    def fail(self, error: Exception) -> None:
        """Keep the earlier findings, and add that they may be out of date."""
        if self._failure not in self.found:
            log.error("%s", self._failure.message, exc_info=error)
            self.found = [*self.found, self._failure]
