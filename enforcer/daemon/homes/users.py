# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the services that a boot may put after a stack. Nothing here is for the loop."""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Collection, Iterable
from pathlib import Path

from enforcer.boot.fstab import essential
from enforcer.boot.fstab.homes import SERVICE
from enforcer.linux.distribution import text_of
from enforcer.linux.systemd import Systemd

_OF_SYSTEM = re.compile(r"^(?:0:|[0-9]+:name=systemd):(?:/[^/\n]+\.slice)+/([^/\n]+)", re.MULTILINE)
_ANSWER_S = 3.0


class Users:
    def __init__(self, root: Path) -> None:
        self._root = root

    def services(self, processes: Iterable[int]) -> set[str]:
        """Name the system's services to which these processes belong."""
        found = set()
        for pid in processes:
            with contextlib.suppress(OSError):  # it has ended
                found.update(_OF_SYSTEM.findall(text_of(self._root / f"proc/{pid}/cgroup")))
        return set(filter(SERVICE.fullmatch, found))

    def may_wait(self, services: Collection[str]) -> set[str]:
        """Leave out those that the network, the store, the cluster manager or a login needs. Raises OSError."""
        if not services:
            return set()
        kubelet = essential.has_kubelet(self._root)
        with contextlib.closing(Systemd(_ANSWER_S, self._root)) as systemd:
            before = functools.cache(lambda unit: systemd.get(unit, "Before") or ())
            return {each for each in services if not essential.is_essential(each, before, kubelet=kubelet)}
