# SPDX-License-Identifier: GPL-2.0-or-later
"""The search for uses, for a caller that may bring the text of ``systemctl show``."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from enforcer._released.uses_managers import units as _units_shown
from enforcer.uses.answer import Answer, find_uses
from enforcer.uses.subject import Mounts, Subject, spread


def gather(
    subject: Subject, mounts: Mounts, pids: Sequence[int], root: Path = Path("/"), units: bytes | None = None
) -> Answer:
    """Look at mounts, processes and the kernel's own uses. Raises nothing: what cannot be seen is said.

    ``units``: what ``systemctl show`` has said to a caller that asks the managers itself. Then none is asked here.
    """
    answer = find_uses(subject, mounts, pids, root, ask_managers=units is None)
    if units is not None:
        answer.needs += _units_shown(spread(subject, mounts, root), mounts, root, lambda _: units)
    return answer
