# SPDX-License-Identifier: GPL-2.0-or-later
"""Records for the next keeper and daemon whether a lease depends on the terms of this boot."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sized
from pathlib import Path

from enforcer.daemon.leases.store_health import StoreHealth


class TermsBinding:
    """Maintains the file ``marker``, which exists only while no lease is held or requested.

    Request a lease inside ``with``, which raises OSError.
    """

    def __init__(self, marker: Path, store: StoreHealth, session: Callable[[], object]) -> None:
        self._session = session
        self._marker = str(marker)
        self._store = store
        self._is_free = self._was_free_at_start = marker.exists()
        self._held: Sized = ()
        self._requests_in_flight = 0
        self._uncertain_rounds = 0

    def __enter__(self) -> None:
        self._bind()
        self._requests_in_flight += 1

    def __exit__(self, error: object, *_: object) -> None:
        if error is not None:
            self.mark_uncertain()
        self._requests_in_flight -= 1
        self.on_leases_changed(self._held)

    def mark_uncertain(self) -> None:
        """Record a request that got no answer.

        The next whole round shows whether it has left a lease. A store that has never admitted this node may never do
        so, and then a new name may be the remedy.
        """
        if self._store.adopted or self._session() is not None:
            self._uncertain_rounds = 2

    def on_leases_changed(self, held: Sized, _changed: object = None) -> None:
        """Update the marker from this node's leases.

        Until they are adopted, an earlier daemon may have left more.
        """
        self._held = held
        if held and self._is_free:  # a late grant, which nothing uses
            with contextlib.suppress(OSError):
                self._bind()
        elif held or self._requests_in_flight or self._uncertain_rounds or self._is_free:
            return
        elif self._was_free_at_start or self._store.adopted:
            with contextlib.suppress(OSError):
                os.close(os.open(self._marker, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
                self._is_free = True

    async def after_round(self, _leases: object) -> None:
        self._uncertain_rounds = max(0, self._uncertain_rounds - 1)
        self.on_leases_changed(self._held)

    def _bind(self) -> None:
        if self._is_free:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._marker)  # noqa: PTH108, a Path takes longer than the call
            self._is_free = False
