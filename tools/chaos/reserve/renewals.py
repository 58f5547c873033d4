# SPDX-License-Identifier: GPL-2.0-or-later
"""Asks etcd again and again when each session was renewed. A renewal makes no revision, so no watch hears of it."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from tools.chaos.reserve.judge import SESSIONS
from tools.lab.servers.etcd import EtcdError, EtcdServer

_EVERY_S = 1.0


@contextlib.contextmanager
def sampled(etcd: EtcdServer) -> Iterator[list[tuple[str, float]]]:
    """Yield a list that grows. Each entry is a node, and a time at or after which it has renewed its session."""
    found: list[tuple[str, float]] = []
    stopping = threading.Event()

    def sample() -> None:
        while not stopping.wait(_EVERY_S):
            with contextlib.suppress(OSError, EtcdError):
                for key, record in etcd.records(SESSIONS, wait_s=_EVERY_S).items():
                    asked_s = time.time()
                    if (age_s := etcd.lease_age_s(record.lease)) is not None:
                        found.append((key.removeprefix(SESSIONS), asked_s - age_s))

    thread = threading.Thread(target=sample, daemon=True)
    thread.start()
    try:
        yield found
    finally:
        stopping.set()
        thread.join()
