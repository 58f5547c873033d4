# SPDX-License-Identifier: GPL-2.0-or-later
"""Plans an umount: finds the blockers, and decides which of them can be asked to stop.

The others only the administrator can end.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.storage.mounts import Mount
from enforcer.umount import guests, protected_units, unit_facts
from enforcer.umount import target_mounts as places
from enforcer.umount.guests import Guest
from enforcer.umount.plan import ClusterResource, ResourceStop, UmountPlan, UmountStep, shown
from enforcer.umount.unit_facts import Unit
from enforcer.umount.units import USES, UnitStops, mount_unit
from enforcer.umount.users import kernel_uses, managers
from enforcer.umount.users import use_report as answers
from enforcer.umount.users.lookup import read, real_path
from enforcer.umount.users.owners import Owner, OwnerKind, owner
from enforcer.umount.users.processes import ProcessScanner, ScanTarget
from enforcer.umount.users.subject import NamespaceMounts, UseSubject, devices_of, expand
from enforcer.umount.users.use_report import OwnerUse, UseReport
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal, from_bytes

if TYPE_CHECKING:
    from enforcer.umount.pacemaker import PacemakerPlanner

_TIMEOUT_S = 30.0  # for all questions to systemd
_MAX_NAMED_PROCESSES = 5  # processes of one owner
_STOP_HINTS = {
    OwnerKind.VIRTUAL_MACHINE: "shut it down",
    OwnerKind.CONTAINER: "stop it (podman stop, docker stop)",
    OwnerKind.POD: "move it to another node (kubectl drain)",
}
_WITH_VOLUMES = (OwnerKind.CONTAINER, OwnerKind.UNIT)  # Quadlet keeps a container in the cgroup of its service
_NFS_SERVER_USES = (kernel_uses.KernelUseKind.NFS_CLIENT, kernel_uses.KernelUseKind.NFS_LOCKS)
_AGENTS = "pacemaker.service"  # Pacemaker's agents, and all that they have started


@dataclass(frozen=True, slots=True)
class MountSnapshot:
    """The mounts and processes of this node at one moment."""

    mounts: NamespaceMounts
    pids: tuple[int, ...]
    root: Path = Path("/")
    caller: str = "self"  # the process that wants it unmounted


@dataclass(frozen=True, slots=True)
class UmountOptions:
    """The options of one umount."""

    within_s: float  # for each step
    migrate: bool = False  # have the cluster run its resources elsewhere


def make(tops: tuple[Mount, ...], snapshot: MountSnapshot, umount_options: UmountOptions) -> UmountPlan:
    """Plan an umount.

    ``tops`` are all mounts of the filesystem that is to be unmounted. Raises EnforcerError.
    """
    ending = places.with_those_below(tops, snapshot.mounts.own)
    answer, users = _uses(ending, snapshot)
    caller_owners = protected_units.caller_owners(snapshot.root / "proc", snapshot.caller)
    found, unknown = _guests(users, ending, snapshot, caller_owners)
    blockers = [*_non_unit_blockers([use for use in users if use.owner not in found], caller_owners), *unknown]
    cluster = _ClusterResources(snapshot, ending)
    with unit_facts.open_units(snapshot.root, _TIMEOUT_S) as units:
        served, direct = _by_service(found.values(), units, cluster, snapshot.root / "proc")
    using = {
        use.owner.name: USES for use in users if use.owner.kind is OwnerKind.UNIT and use.owner not in caller_owners
    }
    using |= {each.unit: f"runs {each}, which uses it" for each in served}
    needs = managers.active_units(
        expand(answer.subject, snapshot.mounts, snapshot.root), snapshot.mounts, snapshot.root, _TIMEOUT_S
    )
    needing = {need.name: "needs it mounted" for need in needs}
    own_units = {each.name for each in caller_owners if each.kind is OwnerKind.UNIT}
    stop = ResourceStop()
    try:
        direct = cluster.take(direct)
        stop = cluster.stop({**needing, **using}, umount_options)
    except EnforcerError as error:
        blockers.append(f"{error}{f' ({error.hint})' if error.hint else ''}")
    blockers += [f"{each} uses it, but {each.problem}" for each in direct if each.problem]
    hosts = sorted(each.unit for each in stop.left if protected_units.hosts_guests(each.unit))
    blockers += [f"Pacemaker would stop {for_terminal(each)}, but {protected_units.TAKES_GUESTS}" for each in hosts]
    staying = {*_resources_of(users, snapshot.root / "proc")} - {each.id for each in stop.left}
    if not staying and any(not each.mounts and not each.unit for each in stop.left):
        using.pop(_AGENTS, None)
    gone = {mount_unit(mount.target) for mount in ending} | {each.unit for each in stop.left if each.unit}
    mounted = {mount_unit(mount.target) for mount in snapshot.mounts.own} - gone
    with unit_facts.open_units(snapshot.root, _TIMEOUT_S) as units:
        stops = UnitStops(
            units,
            lambda unit: "this command runs in it" if unit in own_units else cluster.protection_reason(unit),
            gone,
            mounted,
        )
        stops.add_all({**needing, **using})
        for unit in sorted(gone):
            stops.add_dependents_of(unit)
        stops.add_unneeded()
        stopping, afterwards = list(stops.steps(umount_options.within_s)), list(stops.side_effects())
    blockers += _kernel_blockers(answer, ending=_NFS_SERVER_USES if _stops_nfs_server(stops, stop) else ())
    before, after = _umounts(ending, snapshot.mounts.own, cluster.mounted, umount_options.within_s)
    first = [each.step(umount_options.within_s) for each in direct if not each.problem]
    steps = (*first, *stopping, *before, *stop.steps, *after)
    steps = (*steps[:-1], *(replace(last, affects=(*last.affects, *afterwards)) for last in steps[-1:]))
    return UmountPlan(
        tops[0].shown_target,
        steps,
        (*blockers, *stops.blockers),
        tuple(answer.unseen),
        tuple(mount.id for mount in ending),
    )


def find_blockers(tops: tuple[Mount, ...], snapshot: MountSnapshot) -> tuple[str, ...]:
    """List the blockers, in a few words each."""
    answer, users = _uses(places.with_those_below(tops, snapshot.mounts.own), snapshot)
    return (*map(describe_use, users), *_kernel_blockers(answer))


def still_alive(tops: tuple[Mount, ...], snapshot: MountSnapshot) -> tuple[str, ...]:
    """List what keeps the filesystem alive after its umount here, mostly other mount namespaces."""
    devices = frozenset(dev for mount in tops for dev in devices_of(snapshot.root, mount))
    filesystems = frozenset(mount.dev for mount in tops)
    answer = answers.find_uses(
        UseSubject(filesystems, devices), snapshot.mounts, snapshot.pids, snapshot.root, ask_managers=False
    )
    places = (f"{mount.path} in the mount namespace of {mount.within}" for mount in answer.mounts if mount.within)
    return (*dict.fromkeys(places), *answer.unnamed)


class _ClusterResources:
    """The resources of Pacemaker that an umount affects; none if it does not run."""

    def __init__(self, snapshot: MountSnapshot, ending: Collection[Mount]) -> None:
        runs = managers.CIB_SERVERS & managers.programs(snapshot.root / "proc", snapshot.pids)
        self._pacemaker: PacemakerPlanner | None = None
        if runs:
            from enforcer.umount.pacemaker import PacemakerPlanner  # a reader of XML takes its time to load

            self._pacemaker = PacemakerPlanner()
        self._units = {each.unit: each.id for each in self._pacemaker.all if each.unit} if self._pacemaker else {}
        self._leaving: list[ClusterResource] = []
        self._guests: list[ClusterResource] = []
        self.mounted: set[int] = set()  # ids of mounts that resources have made
        for resource in self._pacemaker.here if self._pacemaker else ():
            if resource.mounts and self._pacemaker:
                where = _resolve(os.fsencode(self._pacemaker.directory(resource)))
                if found := {mount.id for mount in ending if mount.target == where}:
                    self.mounted |= found
                    self._leaving.append(resource)

    def take(self, using: Collection[Guest]) -> list[Guest]:
        """Leave the guests that are resources to Pacemaker, and return the others.

        Raises EnforcerError.
        """
        found = {each: self._pacemaker.resource_of(each) if self._pacemaker else None for each in using}
        self._guests += dict.fromkeys(filter(None, found.values()))
        return [each for each, resource in found.items() if resource is None]

    def stop(self, units: Collection[str], umount_options: UmountOptions) -> ResourceStop:
        """Plan the stop of the resources that have mounted the filesystem, or are among these units.

        Raises EnforcerError.
        """
        if self._pacemaker is None:
            return ResourceStop()
        users = [*self._guests, *(each for each in self._pacemaker.here if each.unit in units)]
        return self._pacemaker.stop_in_order(
            users, self._leaving, umount_options.within_s, migrate=umount_options.migrate
        )

    def manages(self, unit: str) -> bool:
        """True if the unit is a resource."""
        return unit in self._units

    def protection_reason(self, unit: str) -> str:
        """Return why systemd must not be asked to stop a unit, or ""."""
        if unit in self._units:
            return f"Pacemaker manages it, as {from_bytes(os.fsencode(self._units[unit]))}"
        return protected_units.protection_reason(unit)


def _uses(ending: Collection[Mount], snapshot: MountSnapshot) -> tuple[UseReport, list[OwnerUse]]:
    """Find the uses of the filesystems that end here, and the users through a mount that ends.

    The latter is for a filesystem that stays mounted elsewhere, such as /proc below the root of a container.
    """
    ids = {mount.id for mount in ending}
    stay = {mount.dev for mount in snapshot.mounts.own if mount.id not in ids}
    subject = UseSubject(frozenset(mount.dev for mount in ending) - stay)
    answer = answers.find_uses(subject, snapshot.mounts, snapshot.pids, snapshot.root, ask_managers=False)
    users = answer.owners
    if partly := frozenset(str(mount.id).encode() for mount in ending if mount.dev in stay):
        known = frozenset(str(mount.id).encode() for mount in snapshot.mounts.all)
        more = ProcessScanner(ScanTarget(partly, known, frozenset()), snapshot.root / "proc").scan(snapshot.pids)
        named = {use.owner for use in users}
        users = users + [use for use in answers.by_owner(more.using) if use.owner not in named]
    return answer, users


def _guests(
    users: Collection[OwnerUse], ending: Collection[Mount], snapshot: MountSnapshot, caller_owners: Collection[Owner]
) -> tuple[dict[Owner, Guest], list[str]]:
    """Guests that have to stop, and a sentence for each one whose manager does not answer.

    A container that has a volume on the filesystem keeps it alive, and its lease with it, also with no file open.
    """
    proc, ids = snapshot.root / "proc", {mount.id for mount in ending}
    gone = {mount.dev for mount in ending} - {mount.dev for mount in snapshot.mounts.own if mount.id not in ids}
    using = {use.owner: [process.pid for process in use.processes] for use in users}
    seeing = dict[Owner, list[int]]()
    for namespace in snapshot.mounts.namespaces[1:]:
        if any(mount.dev in gone for mount in namespace.mounts):
            with contextlib.suppress(OSError):
                if (process_owner := owner(read(f"{proc}/{namespace.pid}/cgroup"), b"")).kind in _WITH_VOLUMES:
                    seeing.setdefault(process_owner, []).append(namespace.pid)
    found, unknown = dict[Owner, Guest](), list[str]()
    for process_owner, pids in (seeing | using).items():
        if process_owner in caller_owners or (process_owner.kind is OwnerKind.UNIT and process_owner in using):
            continue
        try:
            guest = next(filter(None, (guests.find(process_owner, proc / str(pid)) for pid in pids)), None)
        except EnforcerError as error:
            unknown.append(f"{process_owner}: {error}")
            continue
        if guest and (process_owner in using or any(snapshot.mounts.locate(path)[0] in gone for path in guest.volumes)):
            found[process_owner] = guest
    return found, unknown


def _by_service(
    found: Collection[Guest], units: Mapping[str, Unit], cluster: _ClusterResources, proc: Path
) -> tuple[list[Guest], list[Guest]]:
    """Guests that stop with their service, and the others."""
    states = {name: units.get(name, {}).get("ActiveState") for each in found for name in (each.unit, each.label)}
    active = {name for name, state in states.items() if state in ("active", "activating", "reloading", "refreshing")}
    served, direct = list[Guest](), list[Guest]()
    for each in sorted({*found}, key=str):
        if each.unit in active and (
            cluster.manages(each.unit) or guests.is_run_by_unit(each, units[each.unit].get("MainPID", "0"), proc)
        ):
            served.append(each)
        elif each.label in active:
            direct.append(replace(each, problem=f"its label names {each.label}, which has not started it"))
        else:
            direct.append(each)
    return served, direct


def _resources_of(users: Collection[OwnerUse], proc: Path) -> Iterator[str]:
    """Yield the resources whose agents have started these processes, as far as their environments show."""
    for process in (process for use in users if use.owner.name == _AGENTS for process in use.processes):
        with contextlib.suppress(OSError):
            if found := re.search(rb"\0OCF_RESOURCE_INSTANCE=([^\0:]+)", b"\0" + read(f"{proc}/{process.pid}/environ")):
                yield os.fsdecode(found[1])


def _non_unit_blockers(users: Collection[OwnerUse], caller_owners: Collection[Owner]) -> Iterator[str]:
    for use in users:
        if use.owner in caller_owners:
            yield (
                f"{describe_use(use)}: this command runs in it; leave the directory, or end what you have started there"
            )
        elif use.owner.kind is not OwnerKind.UNIT:
            yield f"{describe_use(use)}: {_STOP_HINTS.get(use.owner.kind, 'end it yourself')}"


def _stops_nfs_server(stops: UnitStops, stop: ResourceStop) -> bool:
    """Return True if the plan stops the NFS server, which then closes the files of its clients."""
    units = {*stops.reasons, *(each.unit for each in stop.left)}
    return "nfs-server.service" in units or any(each.agent.endswith(":nfsserver") for each in stop.left)


def _kernel_blockers(answer: UseReport, ending: Collection[kernel_uses.KernelUseKind] = ()) -> Iterator[str]:
    yield from (str(use) for use in answer.kernel if use.kind not in ending)
    yield from (f"{mount.path}: {mount.fstype} of {mount.source} stands on it" for mount in answer.stacked)
    yield from answer.unnamed


def describe_use(use: OwnerUse) -> str:
    """Describe an owner and its processes, as in ``login session 3 of user 1000 (4711 bash)``."""
    named = [f"{process.pid} {from_bytes(process.comm)}" for process in use.processes[:_MAX_NAMED_PROCESSES]]
    more = f" and {len(use.processes) - _MAX_NAMED_PROCESSES} more" if len(use.processes) > _MAX_NAMED_PROCESSES else ""
    return f"{use.owner} ({', '.join(named)}{more})"


def _umounts(
    ending: Collection[Mount], own: Collection[Mount], by_cluster: Collection[int], within_s: float
) -> tuple[list[UmountStep], list[UmountStep]]:
    """Return the umount steps before and after Pacemaker's own.

    Pacemaker unmounts what it has mounted.
    """
    parents = {mount.id: mount.parent for mount in ending}
    before: list[UmountStep] = []
    after: list[UmountStep] = []
    for mount in ending:
        if mount.id not in by_cluster:
            command = ("umount", "--no-canonicalize", "--", os.fsdecode(mount.target))
            step = UmountStep(command, within_s, automount_warning(mount, own), mount=mount.id)
            (before if _lies_on(mount.id, parents, by_cluster) else after).append(step)
    return before, after


def automount_warning(mount: Mount, own: Collection[Mount]) -> tuple[str, ...]:
    """A sentence if an automounter waits below the filesystem, at the same place."""
    if not any((each.fstype, each.id, each.target) == ("autofs", mount.parent, mount.target) for each in own):
        return ()
    unit = mount_unit(mount.target).removesuffix(".mount") + ".automount"
    return (f"the next access mounts it again; to prevent that: {shown(('systemctl', 'stop', unit))}",)


def _lies_on(mount: int, parents: dict[int, int], some: Collection[int]) -> bool:
    while mount in parents and parents[mount] != mount:
        mount = parents[mount]
        if mount in some:
            return True
    return False


def _resolve(path: bytes, follow: Callable[[bytes], bytes] = real_path) -> bytes:
    try:
        return follow(path)
    except (OSError, ValueError):
        return os.path.normpath(path)
