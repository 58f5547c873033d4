# SPDX-License-Identifier: GPL-2.0-or-later
"""Brings the hold into each initramfs. Set-up, ``promote``, ``policy reload`` and the packages all end with that.

The daemon decides whether the hold is on, but never builds an image.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from enforcer.boot.hold import switch, system_stacks
from enforcer.boot.hold.exposure import CODE
from enforcer.boot.hold.rebuilding import ImageRebuilder, RebuildResult
from enforcer.frontend.control_client import ControlClient, Refused
from enforcer.health import answers
from enforcer.model.findings import Finding, rank_findings
from enforcer.util.errors import EnforcerError, NotListening

TIMEOUT_S = 300.0  # the daemon reads every guarded disk, and each initramfs


@dataclass(frozen=True, slots=True)
class SafeBootResult:
    """The result of securing the next boot.

    ``findings`` are those about the next boot that are left, and are not accepted.
    """

    rebuilt: Sequence[str]
    failures: Sequence[str]
    findings: Sequence[Finding]

    @property
    def warnings(self) -> list[str]:
        stacks = [f"{each.message}; {each.remedy}" for each in self.findings if each.code == CODE]
        more = [f"{len(stacks) - 3} more findings {CODE}; see enforcer status"] if len(stacks) > 3 else []
        return [*self.failures, *stacks[:3], *more]


def secure(socket: Path | str, rebuilder: ImageRebuilder, accept: Sequence[str], *, asked: bool) -> SafeBootResult:
    """Let the daemon write its files, and if the hold is on, rebuild each image that lacks it. Raises nothing.

    ``asked``: the administrator has asked for the hold, so an image of an unknown kind is replaced too.
    """
    root, result, failures = rebuilder.root, RebuildResult(), list[str]()
    if not (root / system_stacks.SCRIPT).exists():  # as on a node of the chart, whose status has the findings
        return SafeBootResult((), (), ())

    def ask() -> Mapping[str, object]:
        try:
            with contextlib.suppress(NotListening, Refused):  # no daemon, or one that can have no hold
                answer = ControlClient(socket, timeout=TIMEOUT_S).ask("hold")
                return answer if "on" in answer else {}  # the daemon of 0.6.0 does not know this version's images
        except EnforcerError as error:
            failures.append(f"the next boot is not checked: {error}; later, run: enforcer policy reload")
        return {}

    answer = ask()
    found = answers.findings(answer) if answer else []
    # The daemon remembers what it has read of each image. Here, each would take a second.
    is_due = asked or not answer or answer.get("needs_rebuild") is True
    if is_due and switch.is_on(root):
        result = rebuilder.rebuild(with_hold=True, asked=asked)
        if answer:
            found = answers.findings(again) if (again := ask()) else []
    left = [each for each in rank_findings(found, accept) if not each.accepted]
    return SafeBootResult(result.rebuilt, [*result.failures, *failures], left)
