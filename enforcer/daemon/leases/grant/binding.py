# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells the next keeper and the next daemon whether a lease depends on the terms of this boot."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sized
from pathlib import Path

from enforcer.daemon.leases.store_state import StoreState


class Binding:
    """``marker`` exists only while no lease is held or asked for. Ask for one inside ``with``, which raises OSError."""

    def __init__(self, marker: Path, store: StoreState, session: Callable[[], object]) -> None:
        self._session = session
        self._marker = str(marker)
        self._store = store
        self._is_free = self._began_free = marker.exists()
        self._held: Sized = ()
        self._asking = 0
        self._rounds_in_doubt = 0

    def __enter__(self) -> None:
        self._bind()
        self._asking += 1

    def __exit__(self, error: object, *_: object) -> None:
        if error is not None:
            self.doubt()
        self._asking -= 1
        self.hear(self._held)

    def doubt(self) -> None:
        """Note a request without an answer. The next whole round shows whether it has left a lease.

        A store that has never let this node in may never do so, and then a new name may be the remedy.
        """
        if self._store.adopted or self._session() is not None:
            self._rounds_in_doubt = 2

    def hear(self, held: Sized, _changed: object = None) -> None:
        """Follow the leases of this node. Until they are adopted, an earlier daemon may have left more."""
        self._held = held
        if held and self._is_free:  # a late grant, which nothing uses
            with contextlib.suppress(OSError):
                self._bind()
        elif held or self._asking or self._rounds_in_doubt or self._is_free:
            return
        elif self._began_free or self._store.adopted:
            with contextlib.suppress(OSError):
                os.close(os.open(self._marker, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
                self._is_free = True

    async def after_round(self, _leases: object) -> None:
        self._rounds_in_doubt = max(0, self._rounds_in_doubt - 1)
        self.hear(self._held)

    def _bind(self) -> None:
        if self._is_free:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._marker)  # noqa: PTH108, a Path takes longer than the call
            self._is_free = False
