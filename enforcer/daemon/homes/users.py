# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the services that a boot may order after a stack. Do not call this on the event loop."""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Collection, Iterable
from pathlib import Path

from enforcer.boot.fstab import essential
from enforcer.boot.fstab.homes import SERVICE
from enforcer.linux.distribution import read_text_or_empty
from enforcer.linux.systemd import SystemdBus

_SYSTEM_UNIT = re.compile(r"^(?:0:|[0-9]+:name=systemd):(?:/[^/\n]+\.slice)+/([^/\n]+)", re.MULTILINE)
_ANSWER_S = 3.0


class StackUsers:
    def __init__(self, root: Path) -> None:
        self._root = root

    def services(self, processes: Iterable[int]) -> set[str]:
        """Name the system's services to which these processes belong."""
        found = set()
        for pid in processes:
            with contextlib.suppress(OSError):  # it has ended
                found.update(_SYSTEM_UNIT.findall(read_text_or_empty(self._root / f"proc/{pid}/cgroup")))
        return set(filter(SERVICE.fullmatch, found))

    def deferrable(self, services: Collection[str]) -> set[str]:
        """Select the services that may wait for a stack. Raises OSError.

        It leaves out those that the network, the store, the cluster manager or a login needs.
        """
        if not services:
            return set()
        kubelet = essential.has_kubelet(self._root)
        with contextlib.closing(SystemdBus(_ANSWER_S, self._root)) as systemd:
            before = functools.cache(lambda unit: systemd.get(unit, "Before") or ())
            return {each for each in services if not essential.is_essential(each, before, kubelet=kubelet)}
