# SPDX-License-Identifier: GPL-2.0-or-later
"""The promises that must hold. The judges look at open files, the array and etcd's keys, and never into a daemon."""

from __future__ import annotations

import itertools
import re
import time
from collections import Counter
from collections.abc import Mapping
from functools import partial

from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.model.disks.disk_facts import claims_in
from enforcer.model.disks.resource import DevNum
from tools.simulation.etcd import Etcd, Json
from tools.simulation.judges import messages
from tools.simulation.judges.lease_checks import Beliefs
from tools.simulation.judges.promises import Promises
from tools.simulation.judges.stops import Stops
from tools.simulation.machine.block import Device, File
from tools.simulation.machine.full_filesystems import STATE
from tools.simulation.machine.kernel import Kernel
from tools.simulation.scheduler import world
from tools.simulation.storage import STRANGER, Lun, Setup

_OF_RENEWALS = ("kill-keeper", "stop-keeper", "slow-state", messages.RESTORED)


class Judges:
    """``boots``: the kernel of each boot so far. ``counts``: of what has happened, for the report."""

    def __init__(self, setup: Setup, luns: list[Lun], etcd: Etcd) -> None:
        self.counts = Counter[str]()
        self.boots: list[Kernel] = []
        self.unrecorded: set[str] = set()  # the boots that have warned that boots.json lacks them
        self._setup = setup
        self._luns = luns
        self._etcd = etcd
        self._lapsed: set[str] = set()  # see messages.LAPSE
        self._sessions: set[str] = set()
        self._ever_in_session: set[str] = set()
        self._unreserved: set[tuple[str, str, str]] = set()  # such leases, if a warning came before them
        self._hidden_paths: set[tuple[str, str]] = set()  # boot and LUN: the daemon warns once, and remembers them
        self._promises = Promises(etcd, setup.ttl_s, luns)
        self._beliefs = Beliefs()
        self.stops = Stops(etcd)
        self.switched_off: set[str] = set()  # the boots that a fence agent has ended

    @property
    def kernels(self) -> list[Kernel]:
        return [kernel for kernel in self.boots if kernel.host.on]

    @property
    def _trusted(self) -> list[Kernel]:
        return [kernel for kernel in self.kernels if kernel.boot_id not in self.stops.given_up]

    def watch(self, kernel: Kernel) -> None:
        """Begin to judge a new boot."""
        self.boots.append(kernel)
        kernel.gate.on_entry = partial(self._of_entry, kernel)
        kernel.on_command = partial(self._of_command, kernel)

    def on_power_off(self, kernel: Kernel) -> None:
        """A boot must have recorded itself by its end, unless the disk was full until shortly before."""
        if not kernel.conditions.had((STATE,), messages.AFTER_S):
            self.unrecorded.discard(kernel.boot_id)

    def _of_command(self, kernel: Kernel, device: Device, command: str) -> None:
        if command == "read-only":
            self.stops.make_read_only(kernel, device)
        else:
            self._beliefs.command(kernel, device, command)

    def _of_entry(self, kernel: Kernel, dev: DevNum) -> None:
        device = kernel.block.devices.get(dev)
        if device and kernel.gate.entry(device).state == GuardState.LIVE:
            self._beliefs.of_usable(kernel, device)

    def changed(self, who: str) -> None:
        """Judge a revision of etcd that this process has written."""
        self._promises.changed(who)
        self._promises.of_fences(self._trusted)
        self.check()

    def oust(self, node: str) -> None:
        """Permit the eviction of a node that has a session, because a cluster manager asks for it."""
        boots = {kernel.boot_id for kernel in self.kernels if kernel.node == node}
        self._promises.ousted |= boots
        self._lapsed |= boots

    def end_ousting(self) -> None:
        """Demand proof again from the boots that were ousted. Call it when they have no lease left."""
        self._promises.ousted.clear()

    def lose_leases(self) -> None:
        """Note that etcd is about to forget all leases. Each writer needs one again from its next one on."""
        self._promises.forget_leases()
        for file in (file for kernel in self.kernels for file in kernel.block.files):
            file.unprotected = True

    def check(self) -> None:
        """Judge the present moment. Call it when a use begins or ends, and when store, array or paths change."""
        leases = self._etcd.records("res/")
        self._follow_sessions(leases)
        self._beliefs.follow(leases, self.kernels)
        self.stops.follow(leases, self.kernels)
        for kernel in self.kernels:
            self._promises.of_deadline(kernel)
        files = [(kernel, file) for kernel in self._trusted for file in kernel.block.files if file.writes]
        writers = [(kernel, file) for kernel, file in files if file.device.writable()]
        for (kernel, file), (other, theirs) in itertools.product(writers, files):
            if file.is_ungated or theirs.is_ungated:
                continue
            if other is not kernel and (file.device.overlaps(theirs.device) or (file.mirror and theirs.mirror)):
                theirs.overtaken = kernel.boot_id
        events = next(world.numbers)
        for kernel, file in writers:
            self._of_writer(kernel, file, {key: x for key, x in leases.items() if x["boot_id"] == kernel.boot_id})
            if file.mirror and file.device.lun:
                file.device.lun.events = events
        for kernel, file in files:
            self._promises.of_file(kernel, file)
            for path in file.device.active_paths() if file.device.lun else ():
                if path.lun and not path.lun.array_of(path.login).admits_all(path.login):
                    self.evicted(kernel, f"the array refuses its writes by {path.name}")

    def _follow_sessions(self, leases: Mapping[str, Json]) -> None:
        before = self._sessions
        self._sessions = {each["boot_id"] for each in self._etcd.records("node/").values()}
        self._ever_in_session |= self._sessions
        members = (member for roster in self._etcd.records("roster/").values() for member in roster["members"])
        holders = {each["boot_id"] for each in (*leases.values(), *members)}
        self._lapsed |= holders - self._sessions
        warned = {kernel.boot_id for kernel in self.kernels if self._had(kernel, "unreserved")}
        if warned or self._unreserved:
            self._unreserved = {x for x in self._unreserved_leases(leases) if x in self._unreserved or x[2] in warned}
        for kernel in self.kernels:
            boot = kernel.boot_id
            if boot not in self._sessions & before:
                kernel.conditions.note(messages.NO_SESSION)
            if boot in before - self._sessions and not kernel.conditions.had(("expire",), 0):
                self.not_renewed(kernel, "has lost its session")
            early = {x.device.lun.name for x in kernel.block.files if x.is_ungated and x.device.lun}
            if early and any(key.partition("/")[0] in early and x["boot_id"] != boot for key, x in leases.items()):
                kernel.conditions.note(messages.OUSTED)
            if boot in self.stops.given_up:
                kernel.conditions.note(messages.GIVEN_UP)
            if boot in self._lapsed:
                kernel.conditions.note(messages.LAPSE)
                files = (x for x in kernel.block.files if not (x.reads or x.holder.startswith("dm-")))
                used = {x.device.lun.name for x in files if x.device.lun}
                if any(key.partition("/")[0] in used and each["boot_id"] != boot for key, each in leases.items()):
                    kernel.conditions.note(messages.OUSTED)
                if boot in self._sessions and boot not in holders and not used:
                    self._lapsed.remove(boot)

    def _of_writer(self, kernel: Kernel, file: File, leases: Mapping[str, Json]) -> None:
        device = file.device
        if device.lun is None:
            return
        if file.overtaken:
            world.wrong("two-writers", f"{kernel.boot_id} can write to {device.name}, beside or after {file.overtaken}")
        if file.unprotected:
            kernel.conditions.note(messages.UNLEASED)
        if device.has_strayed():
            kernel.conditions.note(messages.RESIZED)
        covering = f"{device.lun.name}//", f"{device.lun.name}/{device.part * (not device.has_strayed())}/"
        if own := [lease for key, lease in leases.items() if key.startswith(covering)]:
            file.unprotected = False
            self._promises.of_writer(kernel, file, own)
        elif self.has_claimed(kernel, device.lun):
            kernel.conditions.note(messages.CLAIMED)
        elif not (file.unprotected or device.is_virtio):  # only the daemons know the name of such a lease
            world.wrong("no-lease", f"{kernel.boot_id} can write to {device.name}, and etcd has no lease for that")
        if file.is_ungated:
            return
        if not device.is_virtio and f"{device.lun.name}/{device.part}" in self._etcd.records("clean/"):
            world.wrong("false-record", f"{kernel.boot_id} writes to {device.name}, and etcd calls it released cleanly")
        for other in self.kernels if not file.direct else ():
            for cached in other.block.devices.values() if other is not kernel else ():
                cached.outdated |= cached.overlaps(device)

    def has_claimed(self, kernel: Kernel, lun: Lun) -> bool:
        """No claim stands in for the lease of a LUN that has a rule."""
        record = self._etcd.records("seen/").get(kernel.node, {})
        return not (self._setup.ruled and lun in self._luns) and lun.name in claims_in(record.get("luns", ()))

    def begins(self, kernel: Kernel, file: File) -> None:
        """Judge a file that has just become a writer."""
        self._beliefs.of_new_writer(kernel, file)
        device = file.device
        if file.stopped and device.writable():
            world.wrong("no-stop", f"{kernel.boot_id} takes up its stopped use of {device.name} again")
        inside = {str(boot_id) for _, boot_id in device.lun.array.inside} if device.lun else set()
        for boot_id in inside - {kernel.boot_id}:
            world.wrong("two-writers", f"{kernel.boot_id} uses {device.name}, and a write of {boot_id} can still land")
        if device.outdated and device.writable() and not (file.direct or file.is_ungated):
            world.wrong("old-cache", f"{kernel.boot_id} uses {device.name} with blocks from before another's writes")

    def first_use(self, kernel: Kernel, lun: Lun) -> None:
        """Judge a use of a LUN that no node had open or leased when the caller came."""
        excused = self._had(kernel, "unreserved", messages.LAPSE)  # the warning has been judged
        excused |= self.has_claimed(kernel, lun) or (kernel.boot_id, lun.name) in self._hidden_paths
        if self._setup.takeover == "reserve" and not (lun.array_of(kernel.node).type or excused):
            world.wrong("unreserved", f"{kernel.boot_id} uses the free {lun.name} without a reservation")

    def is_free(self, lun: Lun) -> bool:
        files = (file for kernel in self.kernels for file in kernel.block.files if not file.holder.startswith("dm-"))
        is_used = any(file.device.lun is lun and not file.reads for file in files)
        return not (is_used or self._etcd.records(f"res/{lun.name}/"))

    def starts_mirror(self, kernel: Kernel, members: list[Device], refused: list[Device]) -> None:
        """Without the product, the mirror would have got the ``refused`` disks too."""
        newest = max(each.lun.events for each in members if each.lun)
        for disk in (each for each in refused if each.lun and each.lun.events > newest):
            world.wrong("old-half", f"{kernel.boot_id} starts an outdated half, because it was refused {disk.name}")

    def has_had_session(self, boot_id: str) -> bool:
        return boot_id in self._ever_in_session

    def evicted(self, kernel: Kernel, how: str) -> None:
        if kernel.boot_id not in self._lapsed:
            world.wrong("evicted", f"{kernel.boot_id} has kept its session, and {how}")

    def not_renewed(self, kernel: Kernel, result: str) -> None:
        """A keeper must ride out a few lost requests. A boot that was taken over gets no session any more."""
        ttl_s = self._setup.ttl_s
        disturbed = (
            kernel.conditions.had(_OF_RENEWALS, ttl_s) or kernel.conditions.lost_s("keeper", ttl_s + 1) >= ttl_s / 4
        )
        if not (disturbed or f"{kernel.node}/{kernel.boot_id}" in self._etcd.records("fenced/")):
            world.wrong("evicted", f"{kernel.boot_id} {result}, and hardly anything has disturbed its renewals")

    def void_permit(self, kernel: Kernel, device: Device) -> None:
        if kernel.gate.entry(device).flags & GuardFlag.CLUSTER and kernel.conditions.had(("guest",), messages.AFTER_S):
            return  # its guest has been offered to another node meanwhile, so no further writer may begin
        in_time = time.monotonic_ns() < kernel.gate.deadline_ns()
        if in_time and not device.gone and not self._had(kernel, "slow-callers", "repartition", messages.LAPSE):
            world.wrong("void-permit", f"{kernel.boot_id} has permitted a use of {device.name}, and its guard refuses")

    def refused_own_disk(self, kernel: Kernel, device: Device) -> None:
        """A node that promises no silence may open again what it writes to, unless it is in use on two nodes."""
        excused = self._had(kernel, "kill-daemon", "restart", "older-use", messages.CONFLICT)
        excused |= self._anywhere("migrate")
        excused |= kernel.boot_id in self.stops.given_up
        if self._setup.takeover == "none" and not (excused or device.gone):
            world.wrong("own-disk", f"{kernel.boot_id} writes to {device.name}, and cannot open it again")

    def refusal(self, kernel: Kernel, reason: str) -> None:
        """A veto may blame only the stranger's mark, and never that of the node's own running use."""
        marks = {mark.host for lun in self._luns for mark in lun.marks.values()}
        self.counts["vetoes"] += f"mounted on {STRANGER}" in reason
        is_own = kernel.node in marks and f"mounted on {kernel.node}" in reason
        is_own &= "for a scan of all processes" not in reason  # until that ends, the mark may be a clone's
        remapped = "the array has put" in reason and not self._had(kernel, messages.REMAPPED)
        if is_own or remapped or any(words in reason for words in messages.FALSE_REFUSALS):
            world.wrong("false-veto", f"{kernel.boot_id}: {reason}")

    def warning(self, kernel: Kernel, text: str) -> None:
        """A warning or an alarm needs a cause."""
        self._follow_sessions(self._etcd.records("res/"))
        if text.endswith("a crash would strand this boot's leases"):
            self.unrecorded.add(kernel.boot_id)
        causes = messages.causes(text)
        anywhere = {each.removeprefix(messages.ANYWHERE) for each in causes if each.startswith(messages.ANYWHERE)}
        there = {each.removeprefix(messages.THERE) for each in causes if each.startswith(messages.THERE)}
        named = (each for each in self.boots if text.startswith(f"{each.node} "))
        caused = self._had(kernel, *causes) or self._anywhere(*anywhere) or any(self._had(x, *there) for x in named)
        if not (caused or self._is_still_unreserved(kernel, text)) or messages.is_untrue(text, kernel, self.boots):
            world.wrong("warning", f"{kernel.boot_id}: {text}")
        if "no reservation is used" in text:
            kernel.conditions.note("unreserved")
        if messages.HIDDEN_PATHS in causes:
            self._hidden_paths.add((kernel.boot_id, text.partition(":")[0]))
        if text.startswith("IN USE ON TWO NODES"):
            kernel.conditions.note(messages.CONFLICT)

    def _is_still_unreserved(self, kernel: Kernel, text: str) -> bool:
        """Tell whether a warning repeats one that was judged, about a lease that has lasted ever since."""
        said = re.match(r"(\S+): no reservation is used: (?:it was in use here|(\S+) uses it without)", text)
        return said is not None and any(
            (lun, node) == (said[1], said[2] or kernel.node) for lun, node, _ in self._unreserved
        )

    def _unreserved_leases(self, leases: Mapping[str, Json]) -> set[tuple[str, str, str]]:
        """List LUN, node and boot of the writers' leases that promise nothing, and whose boot is not proven over."""
        sessions, fenced = self._etcd.records("node/"), self._etcd.records("fenced/")
        found = set()
        for key, lease in leases.items():
            node, boot = key.rpartition("/")[2], lease["boot_id"]
            is_over = f"{node}/{boot}" in fenced or sessions.get(node, lease)["boot_id"] != boot
            if lease["guarantee"] == "none" and lease["mode"] != "PR" and not is_over:
                found.add((key.partition("/")[0], node, boot))
        return found

    def _anywhere(self, *causes: str) -> bool:
        return any(self._had(kernel, *causes) for kernel in self.boots)

    def _had(self, kernel: Kernel, *causes: str) -> bool:
        return kernel.conditions.had(causes, messages.AFTER_S)

    def left_over(self, *kinds: str) -> list[str]:
        """List the array's keys, and etcd's records of these kinds. A node's list of mounts keeps its head.

        The leases of an unrecorded boot are free once it is confirmed, but only their next taker removes them.
        """
        over = self.unrecorded.intersection(key.partition("/")[2] for key in self._etcd.records("fenced/"))
        free = {f"res/{key}" for key, lease in self._etcd.records("res/").items() if lease["boot_id"] in over}
        records = [f"{kind}/{key}" for kind in kinds for key in self._etcd.records(f"{kind}/") if key[-1] != "/"]
        records = [each for each in records if each not in free]
        arrays = ((lun.name, array) for lun in self._luns for array in (lun.array, *lun.gateways.values()))
        return records + [f"key/{name}/{login}" for name, array in arrays for login in array.keys]
