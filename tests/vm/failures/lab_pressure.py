# SPDX-License-Identifier: GPL-2.0-or-later
"""The host's side of a case under pressure: it starts pressure and work in the guest, and judges what comes of them."""

from __future__ import annotations

import contextlib
import re
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lab_pressed import Pressed

from tools.lab import pace
from tools.lab.cluster import CHECKOUT
from tools.lab.machines.disk import SharedDisk
from tools.lab.restarts import STARTS
from tools.lab.story import NotAsTold, RefusedOrLate

_DEADLINE_S = 20.0  # the default
_ANSWER_S = 1.0  # the daemon answers a little before the deadline, so that the caller gets its reason
_IN_GUEST = Path(__file__).with_name("lab_in_guest.py")


@dataclass(frozen=True, slots=True)
class Outcome:
    """One call of the guest. ``error`` is empty if it worked."""

    what: str
    error: str
    took_s: float


class Trial:
    """A node that has just come up, with the gate or without it."""

    def __init__(self, site: Pressed, *, gate: bool) -> None:
        self.site, self.node, self.gate = site, site.node, gate
        self.node.put(f"/run/lab-modules/{_IN_GUEST.name}", _IN_GUEST.read_bytes())
        self.node.ask({"import": _IN_GUEST.stem, "from": "/run/lab-modules"}, 120)
        wwids = self.node.ask({"texts": "/sys/block/sd*/device/wwid"}, 120)["texts"]
        names = {wwid: f"/dev/{Path(path).parts[3]}" for path, wwid in wwids.items()}
        self.luns = [names[disk.wwid] for disk in site.luns]
        self.slow, self.local, self.swap = (names[disk.wwid] for disk in (site.slow, site.local, site.swap))
        if gate:
            assert len(self.node.get(STARTS).splitlines()) == 3, "a daemon has been restarted, or notes no start"
            pace.until(60, lambda: site.ask(self.node, "status")["lost"]["guarantee"] == "cut", "no cut is promised")
        else:
            site.stop_daemon(self.node)
            self.node.run(f"cd {CHECKOUT}; {sys.executable} -m enforcer.daemon.main --detach", 120, check=True)

    def call(self, function: str, *arguments: object) -> Any:
        """Call a function of ``lab_in_guest``."""
        module = _IN_GUEST.stem
        return self.node.py(f"import {module}; result = {module}.{function}(*arguments)", 400, arguments=arguments)

    def number(self, path: str, pattern: str) -> int:
        """Read a number from a file of the guest."""
        found = re.search(pattern, self.node.ask({"texts": path}, 120)["texts"][path])
        assert found, f"{path} has no {pattern}"
        return int(found[1])

    # -- pressure

    @contextlib.contextmanager
    def beside(self, function: str, *arguments: object) -> Iterator[list[int]]:
        """Keep up a pressure of ``lab_in_guest``."""
        groups = self.call(function, *arguments)
        try:
            yield groups
        finally:
            self.call("end", groups)

    @contextlib.contextmanager
    def busy(self, count: int) -> Iterator[None]:
        """Keep so many processes busy, and check that the CPU was never idle."""
        idle = ("/proc/stat", r"cpu +\d+ \d+ \d+ (\d+)")
        with self.beside("compute", count):
            before = self.number(*idle)
            yield
            assert self.number("/proc/stat", r"procs_running (\d+)") > count
            assert self.number(*idle) - before <= 1  # it is rounded

    @contextlib.contextmanager
    def throttled(self, disk: SharedDisk, iops: int) -> Iterator[None]:
        def limit(iops: int) -> None:
            others = dict.fromkeys(("bps", "bps_rd", "bps_wr", "iops_rd", "iops_wr"), 0)
            self.node.qmp("block_set_io_throttle", {"id": self.node.scsi_disk(disk, 0)["id"], "iops": iops, **others})

        limit(iops)
        try:
            yield
        finally:
            limit(0)

    # -- work, and the claims

    def work(self, *rows: Sequence[tuple[str, str]]) -> list[list[Outcome]]:
        """Do the rows side by side. Raises NotAsTold after a kill, or a refusal before the deadline.

        Without the gate nothing may fail.
        """
        found = [[Outcome(*each) for each in row] for row in self.call("work", rows)]
        assert [len(row) for row in found] == [len(row) for row in rows], "an umount has failed"
        for row in found:
            seconds = " ".join(f"{each.took_s:.1f}{'!' * bool(each.error)}" for each in row)
            print(f"{'with' if self.gate else 'without'} the gate, {row[0].what}: {seconds} s")
        self._nobody_is_killed()
        failed = [each for row in found for each in row if each.error]
        if early := [each for each in failed if not self.gate or each.took_s < _DEADLINE_S - _ANSWER_S]:
            raise NotAsTold(f"refused before the deadline: {early}; {self._reasons()}")
        return found

    def all_works(self, *rows: Sequence[tuple[str, str]]) -> list[list[Outcome]]:
        """As ``work``, for a pressure that leaves enough time. Raises RefusedOrLate after a refusal at the deadline."""
        found = self.work(*rows)
        if failed := [each for row in found for each in row if each.error]:
            raise RefusedOrLate(f"{failed}; {self._reasons()}")
        return found

    def leases(self) -> int:
        """Count the leases in the store itself, so that the question costs the node nothing."""
        assert self.site.lab.etcd is not None
        return len(self.site.lab.etcd.leases())

    def leases_go_back(self, limit_s: float) -> None:
        """Wait until the store has no lease. Raises TooLate, and NotAsTold as soon as a daemon is killed."""

        def gone() -> bool:
            left = self.leases()
            self._nobody_is_killed()
            return not left

        began = time.monotonic()
        pace.until(limit_s, gone, lambda: f"{self.leases()} leases are kept: {self._log()}", every_s=3)
        print(f"no lease is left after {time.monotonic() - began:.0f} s")

    def _nobody_is_killed(self) -> None:
        self.site.restarts.check([self.node], "the pressure")
        if problems := self.site.restarts.problems:
            raise NotAsTold(f"{problems}; {self._log()}")

    def _reasons(self) -> list[str]:
        return [each["reason"] for each in self.site.records(self.node) if each.get("effect") == "refuse"][-3:]

    def _log(self) -> list[str]:
        return self.node.get("/run/enforcerd.log").decode().splitlines()[-5:]
