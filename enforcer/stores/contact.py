# SPDX-License-Identifier: GPL-2.0-or-later
"""Tracks how long this process has reached the lease store without a break.

A node that was disconnected has seen nothing. The others may have lost the store together with it, and may be about to
return. So it evicts nobody, and switches nobody off by itself, until it has had contact for as long as a session lasts.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, runtime_checkable

from enforcer.model.deadlines import ROUND_S, SECOND_NS
from enforcer.util.clock import boot_ns


@runtime_checkable
class TracksContact(Protocol):
    """A lease store in which a node can be absent for a while, and then return."""

    def has_steady_contact(self) -> bool:
        """Return True if contact has lasted long enough for any healthy node to have reappeared."""


class ContactTracker:
    """Duration of unbroken contact with the store, which reports each read.

    ``ttl_s``: for how long a holder may be silent.
    """

    def __init__(self, ttl_s: float, now_ns: Callable[[], int] = lambda: boot_ns()) -> None:
        self._ttl_ns = int(ttl_s * SECOND_NS)
        self._gap_ns = int(max(ttl_s, 2 * ROUND_S) * SECOND_NS)
        self._now_ns = now_ns
        self._since_ns: int | None = None
        self._asked_ns = self._read_ns = 0  # of the last read: its request and its answer
        self._session = 0

    def record_read(self, session: int = 0, *, age_ns: int) -> None:
        """Note the answer to a request that is ``age_ns`` old.

        ``session`` changes with this node's own: a paused machine sees its absence only by that.
        """
        now_ns = self._now_ns()
        if self._since_ns is None or now_ns - self._read_ns > self._gap_ns or session != self._session:
            self._since_ns = now_ns
        self._asked_ns, self._read_ns = now_ns - age_ns, now_ns
        self._session = session

    def record_failure(self) -> None:
        """Note a read that got no answer."""
        self._since_ns = None

    @property
    def is_steady(self) -> bool:
        """True if the last read began a whole ``ttl_s`` after the last break."""
        return self._since_ns is not None and self._asked_ns - self._since_ns >= self._ttl_ns
