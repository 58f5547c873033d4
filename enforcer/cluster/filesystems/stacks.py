# SPDX-License-Identifier: GPL-2.0-or-later
"""The interface for checking that the stack of a cluster filesystem is up, and may act.

Each stack is queried from outside, by reads alone and within a time limit, never through the filesystem: there a
stopped lock space hangs whoever touches it. Any answer that is not exactly that of a healthy stack is a problem, and a
problem denies.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

TIMEOUT_S = 3.0  # for an answer of a stack, where no caller waits


@dataclass(frozen=True, slots=True)
class ClusterStackState:
    """The health of a cluster stack.

    ``problem``: one clause why nothing may be mounted under the stack now; empty if something may.
    """

    problem: str = ""
    remedy: str = ""
    is_transient: bool = False  # it may be over in a moment


class ClusterStack(Protocol):
    """One kind of stack on this node."""

    async def state(self, cluster: str) -> ClusterStackState:
        """Return the state for a filesystem of that cluster ("": of any). Raises nothing."""
