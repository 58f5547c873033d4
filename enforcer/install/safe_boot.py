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
from enforcer.boot.hold.rebuilding import Rebuilder, Result
from enforcer.frontend.control_client import Client, Refused
from enforcer.health import answers
from enforcer.model.findings import Finding, ranked
from enforcer.util.errors import EnforcerError, NotListening

WAIT_S = 300.0  # the daemon reads every guarded disk, and each initramfs


@dataclass(frozen=True, slots=True)
class Outcome:
    """``findings``: those about the next boot that are left, and are not accepted."""

    rebuilt: Sequence[str]
    failures: Sequence[str]
    findings: Sequence[Finding]

    @property
    def warnings(self) -> list[str]:
        stacks = [f"{each.message}; {each.remedy}" for each in self.findings if each.code == CODE]
        more = [f"{len(stacks) - 3} more findings {CODE}; see enforcer status"] if len(stacks) > 3 else []
        return [*self.failures, *stacks[:3], *more]


def secure(socket: Path | str, rebuilder: Rebuilder, accept: Sequence[str], *, asked: bool) -> Outcome:
    """Let the daemon write its files, and if the hold is on, rebuild each image that lacks it. Raises nothing.

    ``asked``: the administrator has asked for the hold, so an image of an unknown kind is replaced too.
    """
    root, result, failures = rebuilder.root, Result(), list[str]()
    if not (root / system_stacks.SCRIPT).exists():  # as on a node of the chart, whose status has the findings
        return Outcome((), (), ())

    def ask() -> Mapping[str, object]:
        try:
            with contextlib.suppress(NotListening, Refused):  # no daemon, or one that can have no hold
                answer = Client(socket, timeout=WAIT_S).ask("hold")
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
    left = [each for each in ranked(found, accept) if not each.accepted]
    return Outcome(result.rebuilt, [*result.failures, *failures], left)
