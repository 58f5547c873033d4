# SPDX-License-Identifier: GPL-2.0-or-later
"""One step at work. The holder has a new disk that the rival wants, and all machines compete for three more."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

from tools.chaos.kubernetes.faults import FAULTS
from tools.chaos.kubernetes.judge import Broken
from tools.chaos.kubernetes.site import Machine, Site
from tools.chaos.kubernetes.step import Step
from tools.lab import pace
from tools.lab.kubernetes.node import NoAnswer

COMMON = (1, 2, 3)  # the disks that all machines compete for
DUE_S = 60  # a ttl of silence, the wait of a node that has just joined, and a sweep of 30 s


class Scene:
    """The events are written in its terms. Its methods raise Broken."""

    def __init__(self, site: Site, step: Step, threads: ThreadPoolExecutor, say: Callable[[str], None]) -> None:
        self.site = site
        self.step = step
        self.holder = site.machines[step.holder]
        self.rival = site.machines[step.rival]
        self.disk = max(COMMON) + step.number
        self.dice = random.Random(step.seed)
        self._threads = threads
        self._say = say
        self._rests = threading.Event()
        self._competitors: dict[Machine, Future[None]] = {}

    def begin(self) -> None:
        """Give the holder its disk, and start the competition."""
        self._due(self.holder, self.disk, pace.Limit(DUE_S))
        for machine in self.site.machines.values():
            self._competitors[machine] = self._threads.submit(self._compete, machine, self.dice.getrandbits(32))

    def _compete(self, machine: Machine, seed: int) -> None:
        dice, boot, judge = random.Random(seed), machine.boot, self.site.judge
        try:
            while not self._rests.wait(dice.uniform(0.1, 1)) and not self.site.over.is_set():
                if (disk := dice.choice(COMMON)) not in judge.disks_of(boot):
                    machine.mount(disk)
                    continue
                machine.umount(disk)
                if dice.random() < 0.5:
                    machine.node.detach(disk)
        except NoAnswer:
            if not judge.is_off(boot):
                raise

    def power_off(self, machine: Machine) -> None:
        machine.power_off()
        if competitor := self._competitors.pop(machine, None):
            competitor.result()  # so that it cannot meet the next boot

    def rest(self) -> None:
        """End the competition. The machines that run unmount and detach its disks."""
        self._rests.set()
        while self._competitors:
            machine, competitor = self._competitors.popitem()
            competitor.result()
            for disk in COMMON:
                machine.umount(disk)
                machine.node.detach(disk)

    @contextmanager
    def fault(self, *, rival_tries: bool = True) -> Iterator[None]:
        """Begin the step's fault, and enter at the event's moment. The fault ends on time, whatever the event does."""
        begun = threading.Event()

        def last() -> None:
            try:
                with FAULTS[self.step.fault](self.site, self.step):
                    begun.set()
                    self.site.over.wait(self.step.lasts_s)
            finally:
                begun.set()
            for server in () if self.site.over.is_set() else self.site.servers:
                server.start()  # it waits until the server is ready

        lasting = self._threads.submit(last)
        begun.wait()
        time.sleep(self.step.after_s)
        yield
        self._until(lasting.done, rival_tries=rival_tries)
        lasting.result()

    def wait(self, seconds: float, *, rival_tries: bool = True) -> None:
        """Let time pass. A busy machine does not stretch it, or a brief taint would become a long one."""
        end = time.monotonic() + seconds
        self._until(lambda: time.monotonic() >= end, rival_tries=rival_tries)

    def _until(self, is_over: Callable[[], bool], *, rival_tries: bool) -> None:
        while not is_over():
            if rival_tries and not self.rival.mount(self.disk):
                self.rival.umount(self.disk)  # the next grant may meet the fault too
            self.site.judge.check()
            time.sleep(0.5)

    def await_renewals(self, machine: Machine) -> None:
        """Wait for a renewal that has begun after this call, and so has seen the Node as it is now."""
        name = machine.node.name
        before = self.site.renewals(name)
        try:
            pace.until(DUE_S, lambda: self.site.renewals(name) >= before + 2, f"{machine.boot} does not renew")
        except pace.TooLate as late:
            raise Broken(f"overdue: {late}") from None

    def move(self) -> None:
        """Let the holder unmount, after which its disks are due."""
        self.holder.umount(self.disk)
        self.failover()

    def failover(self) -> None:
        """Check that the rival gets all disks in time. No fault is at work, and nothing more is done to free them."""
        self.rest()
        limit, began = pace.Limit(DUE_S), time.monotonic()
        for disk in (self.disk, *COMMON):
            self._due(self.rival, disk, limit)
            self.rival.umount(disk)
        self._say(f"  {self.step.rival} has had all disks after {time.monotonic() - began:.0f} s")

    def end(self) -> None:
        """Check that every machine works: the disk moves through all of them, and no program has ended."""
        for machine in self.site.machines.values():
            self._due(machine, self.disk, pace.Limit(DUE_S))
            machine.umount(self.disk)
            machine.node.detach(self.disk)
            if why := machine.node.ended("daemon") or machine.node.ended("keeper"):
                raise Broken(f"a program of {machine.boot} has ended: {why}")
        self.await_renewals(self.site.machines[self.step.holder])

    def _due(self, machine: Machine, disk: int, limit: pace.Limit) -> None:
        while refusal := machine.mount(disk):
            self.site.judge.check()
            if limit.over():
                raise Broken(f"overdue: {machine.boot} is still refused disk {disk} after {DUE_S} s: {refusal}")
            time.sleep(0.5)
        self.site.judge.check()
