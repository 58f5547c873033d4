# SPDX-License-Identifier: GPL-2.0-or-later
"""Judges what each lease promises, and the proof for each lease that another node takes away.

A broken promise seldom ends in two writers, because somebody must want the disk at that very moment.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from urllib.parse import unquote

from enforcer.model.disks.pools import is_pool
from tools.simulation.etcd import Etcd, Json
from tools.simulation.machine.block import File
from tools.simulation.machine.kernel import Kernel
from tools.simulation.scheduler import world
from tools.simulation.storage import Lun

_MARGIN_S = 0.5  # the holder stops so much earlier than its session ends, and a taker waits so much longer


class Promises:
    """``ousted``: the boots that a cluster manager has asked to evict, although they live."""

    def __init__(self, etcd: Etcd, ttl_s: float, luns: Sequence[Lun]) -> None:
        self.ousted: set[str] = set()
        self._etcd = etcd
        self._ttl_s = ttl_s
        self._arrays = {lun.name: lun.array for lun in luns}
        self._cut: set[File] = set()
        self._leases: Mapping[str, Json] = {}
        self._writers: set[tuple[str, str]] = set()  # LUN and boot, by the rosters
        self._barred: set[tuple[str, str]] = set()  # former writers: their eviction frees all their leases of the LUN
        self._facts: dict[tuple[str, str], set[str]] = {}  # of all leases so far, by LUN and boot; they name the pools
        self._sessions: set[str] = set()
        self._ended_s: dict[str, float] = {}  # the last session of each boot
        self._began_s: dict[str, float] = {}  # the last session of each node
        self._over: set[str] = set()  # boots that were fenced, or whose machine has had a later session

    def of_file(self, kernel: Kernel, file: File) -> None:
        """A use that was cut has been told of failed writes. What it still has in memory must never be written."""
        device = file.device
        if not device.writable():
            self._cut |= {file} if any(each.cut for each in (device, *device.disks())) else set()
        elif file in self._cut and not file.dirty:  # such pages keep their lease until they are written
            world.wrong("broken-cut", f"{kernel.boot_id} has cut a use of {device.name} off, and it can write again")

    def of_writer(self, kernel: Kernel, file: File, leases: Sequence[Json]) -> None:
        """Judge a file that can write now, under these leases."""
        promised = {lease["guarantee"] for lease in leases}
        writes = f"{kernel.boot_id} can write to {file.device.name}"
        if promised == {"cut"} and self._etcd.session_end_s(kernel.boot_id) is None:
            world.wrong("broken-cut", f"{writes} after its session, and its lease promises a cut")
        if promised == {"reservation"} and file.device.lun and not file.device.lun.array_of(kernel.node).type:
            world.wrong("broken-reservation", f"{writes} without the reservation that its lease promises")

    def of_deadline(self, kernel: Kernel) -> None:
        """The guard must stop new uses before etcd can end the session."""
        end_s = self._etcd.session_end_s(kernel.boot_id)
        deadline_s = kernel.gate.deadline_ns() / 1e9 + kernel.host.booted_s
        if end_s is not None and deadline_s + _MARGIN_S > end_s:
            world.wrong("late-deadline", f"{kernel.boot_id} permits uses until {deadline_s:.3f} s, not {end_s:.3f} s")

    def forget_leases(self) -> None:
        self._leases = {}

    def changed(self, who: str) -> None:
        """Judge a revision of etcd that this process has written."""
        leases = self._etcd.records("res/")
        rosters = self._etcd.records("roster/").items()
        roles = {(lun, each["boot_id"]): each["role"] for lun, roster in rosters for each in roster["members"]}
        for key, lease in self._leases.items():
            boot = lease["boot_id"]
            if who.partition(" ")[0] == key.rpartition("/")[2] or key.startswith("wishes/") or boot in self.ousted:
                continue
            member = key.partition("/")[0], boot
            if member in self._writers and roles.get(member, "writer") != "writer" and boot not in self._over:
                self._of_eviction(who, *member)
                self._barred.add(member)
            is_evicted = member in self._barred and roles.get(member) == "evicted" and self._is_shut_out(*member)
            if key in leases or is_evicted or self._is_empty_pool(unquote(member[0]), boot, leases, roles):
                continue
            if why := self._unproven(boot, lease["guarantee"]):
                world.wrong("no-proof", f"{who} takes {key} from {boot}, {why}")
        self._leases = leases
        for key, lease in leases.items():
            self._facts.setdefault((key.partition("/")[0], lease["boot_id"]), set()).update(lease.get("facts", ()))
        self._barred = {member for member in self._barred if roles.get(member) == "barred"}
        self._writers = {member for member, role in roles.items() if role == "writer"}
        self._follow_boots()

    def _is_empty_pool(
        self, name: str, boot: str, leases: Mapping[str, Json], roles: Mapping[tuple[str, str], str]
    ) -> bool:
        """Tell whether it is a pool whose holder was evicted from a member, and has no lease of a member left."""
        evicted = (x for x, role in roles.items() if x[1] == boot and role == "evicted" and self._is_shut_out(*x))
        is_evicted = any(name in self._facts.get(member, ()) for member in evicted)
        has_member = any(each["boot_id"] == boot and name in each["facts"] for each in leases.values())
        return is_pool(name) and is_evicted and not has_member

    def _of_eviction(self, who: str, lun: str, boot: str) -> None:
        if boot in self._sessions:
            world.wrong("no-proof", f"{who} bars {boot} from {lun}, although it has a session")
        if world.now < self._began_s.get(who.partition(" ")[0], 0) + self._ttl_s:
            world.wrong("no-proof", f"{who} bars {boot} from {lun}, and has itself only just come back")

    def _is_shut_out(self, lun: str, boot: str) -> bool:
        """Tell whether the storage array refuses each write of this node."""
        array = self._arrays[lun]
        return bool(array.type) and not any(login.startswith(f"{_node(boot)},") for login in array.keys)

    def _unproven(self, boot: str, guarantee: str) -> str:
        """Say why nobody else may take such a lease now. For a reservation, the storage array is the proof."""
        if boot in self._over or guarantee == "reservation":
            return ""
        if boot in self._sessions:
            return "which has a session"
        if guarantee == "none":
            return "which has promised nothing, and is not fenced"
        return "whose session has only just ended" if world.now < self._ended_s.get(boot, 0) + _MARGIN_S else ""

    def _follow_boots(self) -> None:
        sessions = {each["boot_id"] for each in self._etcd.records("node/").values()}
        self._ended_s |= dict.fromkeys(self._sessions - sessions, world.now)
        fences = self._etcd.records("fenced/")
        for new in sessions - self._sessions:
            self._began_s[_node(new)] = world.now
            self._over |= {boot for boot in self._ended_s if boot != new and _node(boot) == _node(new)}
        self._over |= {key.partition("/")[2] for key, fence in fences.items() if not fence.get("promised")}
        self._sessions = sessions

    def of_fences(self, running: Sequence[Kernel]) -> None:
        """A boot that is fenced has no session, and one that an agent has fenced does not run."""
        fences = {key.partition("/")[2]: fence for key, fence in self._etcd.records("fenced/").items()}
        for boot in (kernel.boot_id for kernel in running if kernel.boot_id in fences):
            by_agent = fences[boot]["by"].startswith("fence_")
            if by_agent or boot in self._sessions:
                world.wrong("no-proof", f"{boot} runs, and etcd says that it is fenced")


def _node(boot: str) -> str:
    return boot.rpartition(".")[0]
