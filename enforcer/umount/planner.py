# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes a plan: who is in the way, who can be asked to stop, and what only the administrator can end."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.storage.mounts import Mount
from enforcer.umount import guests, never, places, unit_facts
from enforcer.umount.guests import Guest
from enforcer.umount.plan import Plan, Resource, Step, Stop, shown
from enforcer.umount.unit_facts import Unit
from enforcer.umount.units import USES, Stops, mount_unit
from enforcer.umount.users import answer as answers
from enforcer.umount.users import kernel_uses, managers
from enforcer.umount.users.answer import Answer, OwnerUse
from enforcer.umount.users.lookup import read, real_path
from enforcer.umount.users.owners import Kind, Owner, owner
from enforcer.umount.users.processes import Scan, Wanted
from enforcer.umount.users.subject import Mounts, Subject, devices_of, spread
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal, from_bytes

if TYPE_CHECKING:
    from enforcer.umount.pacemaker import Pacemaker

_WITHIN_S = 30.0  # for all questions to systemd
_NAMED = 5  # processes of one owner
_HOW = {
    Kind.VIRTUAL_MACHINE: "shut it down",
    Kind.CONTAINER: "stop it (podman stop, docker stop)",
    Kind.POD: "move it to another node (kubectl drain)",
}
_WITH_VOLUMES = (Kind.CONTAINER, Kind.UNIT)  # Quadlet keeps a container in the cgroup of its service
_OF_NFS_SERVER = (kernel_uses.Kind.NFS_CLIENT, kernel_uses.Kind.NFS_LOCKS)
_AGENTS = "pacemaker.service"  # Pacemaker's agents, and all that they have started


@dataclass(frozen=True, slots=True)
class Scene:
    """This node as it is now."""

    mounts: Mounts
    pids: tuple[int, ...]
    root: Path = Path("/")
    caller: str = "self"  # the process that wants it unmounted


@dataclass(frozen=True, slots=True)
class Wish:
    """How it is to be done."""

    within_s: float  # for each step
    migrate: bool = False  # have the cluster run its resources elsewhere


def make(tops: tuple[Mount, ...], scene: Scene, wish: Wish) -> Plan:
    """``tops``: all places of the filesystem that is to be unmounted. Raises EnforcerError."""
    ending = places.with_those_below(tops, scene.mounts.own)
    answer, users = _uses(ending, scene)
    around = never.around_caller(scene.root / "proc", scene.caller)
    found, unknown = _guests(users, ending, scene, around)
    in_the_way = [*_not_units([use for use in users if use.owner not in found], around), *unknown]
    cluster = _Cluster(scene, ending)
    with unit_facts.of_node(scene.root, _WITHIN_S) as units:
        served, direct = _by_service(found.values(), units, cluster, scene.root / "proc")
    using = {use.owner.name: USES for use in users if use.owner.kind is Kind.UNIT and use.owner not in around}
    using |= {each.unit: f"runs {each}, which uses it" for each in served}
    needs = managers.active_units(spread(answer.subject, scene.mounts, scene.root), scene.mounts, scene.root, _WITHIN_S)
    needing = {need.name: "needs it mounted" for need in needs}
    own_units = {each.name for each in around if each.kind is Kind.UNIT}
    stop = Stop()
    try:
        direct = cluster.take(direct)
        stop = cluster.stop({**needing, **using}, wish)
    except EnforcerError as error:
        in_the_way.append(f"{error}{f' ({error.hint})' if error.hint else ''}")
    in_the_way += [f"{each} uses it, but {each.trouble}" for each in direct if each.trouble]
    hosts = sorted(each.unit for each in stop.left if never.hosts_guests(each.unit))
    in_the_way += [f"Pacemaker would stop {for_terminal(each)}, but {never.TAKES_GUESTS}" for each in hosts]
    staying = {*_resources_of(users, scene.root / "proc")} - {each.id for each in stop.left}
    if not staying and any(not each.mounts and not each.unit for each in stop.left):
        using.pop(_AGENTS, None)
    gone = {mount_unit(mount.target) for mount in ending} | {each.unit for each in stop.left if each.unit}
    mounted = {mount_unit(mount.target) for mount in scene.mounts.own} - gone
    with unit_facts.of_node(scene.root, _WITHIN_S) as units:
        stops = Stops(
            units,
            lambda unit: "this command runs in it" if unit in own_units else cluster.why_not(unit),
            gone,
            mounted,
        )
        stops.add_all({**needing, **using})
        for unit in sorted(gone):
            stops.with_gone(unit)
        stops.with_unneeded()
        stopping, afterwards = list(stops.steps(wish.within_s)), list(stops.afterwards())
    in_the_way += _by_the_kernel(answer, ending=_OF_NFS_SERVER if _stops_nfs_server(stops, stop) else ())
    before, after = _umounts(ending, scene.mounts.own, cluster.mounted, wish.within_s)
    first = [each.step(wish.within_s) for each in direct if not each.trouble]
    steps = (*first, *stopping, *before, *stop.steps, *after)
    steps = (*steps[:-1], *(replace(last, affects=(*last.affects, *afterwards)) for last in steps[-1:]))
    return Plan(
        tops[0].shown_target,
        steps,
        (*in_the_way, *stops.in_the_way),
        tuple(answer.unseen),
        tuple(mount.id for mount in ending),
    )


def who(tops: tuple[Mount, ...], scene: Scene) -> tuple[str, ...]:
    """Who is in the way, in a few words each."""
    answer, users = _uses(places.with_those_below(tops, scene.mounts.own), scene)
    return (*map(described, users), *_by_the_kernel(answer))


def still_alive(tops: tuple[Mount, ...], scene: Scene) -> tuple[str, ...]:
    """What keeps the filesystem alive after it was unmounted here: other mount namespaces, most of all."""
    devices = frozenset(dev for mount in tops for dev in devices_of(scene.root, mount))
    filesystems = frozenset(mount.dev for mount in tops)
    answer = answers.find_uses(Subject(filesystems, devices), scene.mounts, scene.pids, scene.root, ask_managers=False)
    places = (f"{mount.path} in the mount namespace of {mount.within}" for mount in answer.mounts if mount.within)
    return (*dict.fromkeys(places), *answer.unnamed)


class _Cluster:
    """What Pacemaker has to do with it; nothing if it does not run."""

    def __init__(self, scene: Scene, ending: Collection[Mount]) -> None:
        runs = managers.CIB_SERVERS & managers.programs(scene.root / "proc", scene.pids)
        self._pacemaker: Pacemaker | None = None
        if runs:
            from enforcer.umount.pacemaker import Pacemaker  # a reader of XML takes its time to load

            self._pacemaker = Pacemaker()
        self._units = {each.unit: each.id for each in self._pacemaker.all if each.unit} if self._pacemaker else {}
        self._leaving: list[Resource] = []
        self._guests: list[Resource] = []
        self.mounted: set[int] = set()  # ids of mounts that resources have made
        for resource in self._pacemaker.here if self._pacemaker else ():
            if resource.mounts and self._pacemaker:
                where = _followed(os.fsencode(self._pacemaker.directory(resource)))
                if found := {mount.id for mount in ending if mount.target == where}:
                    self.mounted |= found
                    self._leaving.append(resource)

    def take(self, using: Collection[Guest]) -> list[Guest]:
        """Guests that are resources will be stopped by Pacemaker; returns the others. Raises EnforcerError."""
        found = {each: self._pacemaker.running(each) if self._pacemaker else None for each in using}
        self._guests += dict.fromkeys(filter(None, found.values()))
        return [each for each, resource in found.items() if resource is None]

    def stop(self, units: Collection[str], wish: Wish) -> Stop:
        """Resources that have mounted it, and those that are units which have to stop. Raises EnforcerError."""
        if self._pacemaker is None:
            return Stop()
        users = [*self._guests, *(each for each in self._pacemaker.here if each.unit in units)]
        return self._pacemaker.stop_in_turn(users, self._leaving, wish.within_s, migrate=wish.migrate)

    def manages(self, unit: str) -> bool:
        """True if the unit is a resource."""
        return unit in self._units

    def why_not(self, unit: str) -> str:
        """Why systemd may not be asked to stop a unit."""
        if unit in self._units:
            return f"Pacemaker manages it, as {from_bytes(os.fsencode(self._units[unit]))}"
        return never.why_not(unit)


def _uses(ending: Collection[Mount], scene: Scene) -> tuple[Answer, list[OwnerUse]]:
    """What uses the filesystems that end here, and who uses one through a mount that ends.

    The latter is for a filesystem that stays mounted elsewhere, such as /proc below the root of a container.
    """
    ids = {mount.id for mount in ending}
    stay = {mount.dev for mount in scene.mounts.own if mount.id not in ids}
    subject = Subject(frozenset(mount.dev for mount in ending) - stay)
    answer = answers.find_uses(subject, scene.mounts, scene.pids, scene.root, ask_managers=False)
    users = answer.owners
    if partly := frozenset(str(mount.id).encode() for mount in ending if mount.dev in stay):
        known = frozenset(str(mount.id).encode() for mount in scene.mounts.all)
        more = Scan(Wanted(partly, known, frozenset()), scene.root / "proc").look(scene.pids)
        named = {use.owner for use in users}
        users = users + [use for use in answers.by_owner(more.using) if use.owner not in named]
    return answer, users


def _guests(
    users: Collection[OwnerUse], ending: Collection[Mount], scene: Scene, around: Collection[Owner]
) -> tuple[dict[Owner, Guest], list[str]]:
    """Guests that have to stop, and a sentence for each one whose manager does not answer.

    A container that has a volume on the filesystem keeps it alive, and its lease with it, also with no file open.
    """
    proc, ids = scene.root / "proc", {mount.id for mount in ending}
    gone = {mount.dev for mount in ending} - {mount.dev for mount in scene.mounts.own if mount.id not in ids}
    using = {use.owner: [process.pid for process in use.processes] for use in users}
    seeing = dict[Owner, list[int]]()
    for namespace in scene.mounts.namespaces[1:]:
        if any(mount.dev in gone for mount in namespace.mounts):
            with contextlib.suppress(OSError):
                if (whose := owner(read(f"{proc}/{namespace.pid}/cgroup"), b"")).kind in _WITH_VOLUMES:
                    seeing.setdefault(whose, []).append(namespace.pid)
    found, unknown = dict[Owner, Guest](), list[str]()
    for whose, pids in (seeing | using).items():
        if whose in around or (whose.kind is Kind.UNIT and whose in using):
            continue
        try:
            guest = next(filter(None, (guests.find(whose, proc / str(pid)) for pid in pids)), None)
        except EnforcerError as error:
            unknown.append(f"{whose}: {error}")
            continue
        if guest and (whose in using or any(scene.mounts.where(path)[0] in gone for path in guest.volumes)):
            found[whose] = guest
    return found, unknown


def _by_service(
    found: Collection[Guest], units: Mapping[str, Unit], cluster: _Cluster, proc: Path
) -> tuple[list[Guest], list[Guest]]:
    """Guests that stop with their service, and the others."""
    states = {name: units.get(name, {}).get("ActiveState") for each in found for name in (each.unit, each.label)}
    active = {name for name, state in states.items() if state in ("active", "activating", "reloading", "refreshing")}
    served, direct = list[Guest](), list[Guest]()
    for each in sorted({*found}, key=str):
        if each.unit in active and (
            cluster.manages(each.unit) or guests.is_served(each, units[each.unit].get("MainPID", "0"), proc)
        ):
            served.append(each)
        elif each.label in active:
            direct.append(replace(each, trouble=f"its label names {each.label}, which has not started it"))
        else:
            direct.append(each)
    return served, direct


def _resources_of(users: Collection[OwnerUse], proc: Path) -> Iterator[str]:
    """The resources whose agents have started these processes, as far as their environments still tell it."""
    for process in (process for use in users if use.owner.name == _AGENTS for process in use.processes):
        with contextlib.suppress(OSError):
            if found := re.search(rb"\0OCF_RESOURCE_INSTANCE=([^\0:]+)", b"\0" + read(f"{proc}/{process.pid}/environ")):
                yield os.fsdecode(found[1])


def _not_units(users: Collection[OwnerUse], around: Collection[Owner]) -> Iterator[str]:
    for use in users:
        if use.owner in around:
            yield f"{described(use)}: this command runs in it; leave the directory, or end what you have started there"
        elif use.owner.kind is not Kind.UNIT:
            yield f"{described(use)}: {_HOW.get(use.owner.kind, 'end it yourself')}"


def _stops_nfs_server(stops: Stops, stop: Stop) -> bool:
    """The server closes the files of its clients when it stops."""
    units = {*stops.reasons, *(each.unit for each in stop.left)}
    return "nfs-server.service" in units or any(each.agent.endswith(":nfsserver") for each in stop.left)


def _by_the_kernel(answer: Answer, ending: Collection[kernel_uses.Kind] = ()) -> Iterator[str]:
    yield from (str(use) for use in answer.kernel if use.kind not in ending)
    yield from (f"{mount.path}: {mount.fstype} of {mount.source} stands on it" for mount in answer.stacked)
    yield from answer.unnamed


def described(use: OwnerUse) -> str:
    """``login session 3 of user 1000 (4711 bash)``."""
    named = [f"{process.pid} {from_bytes(process.comm)}" for process in use.processes[:_NAMED]]
    more = f" and {len(use.processes) - _NAMED} more" if len(use.processes) > _NAMED else ""
    return f"{use.owner} ({', '.join(named)}{more})"


def _umounts(
    ending: Collection[Mount], own: Collection[Mount], by_cluster: Collection[int], within_s: float
) -> tuple[list[Step], list[Step]]:
    """Steps before and after Pacemaker's own. What it has mounted, it unmounts."""
    parents = {mount.id: mount.parent for mount in ending}
    before: list[Step] = []
    after: list[Step] = []
    for mount in ending:
        if mount.id not in by_cluster:
            command = ("umount", "--no-canonicalize", "--", os.fsdecode(mount.target))
            step = Step(command, within_s, mounted_again(mount, own), mount=mount.id)
            (before if _lies_on(mount.id, parents, by_cluster) else after).append(step)
    return before, after


def mounted_again(mount: Mount, own: Collection[Mount]) -> tuple[str, ...]:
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


def _followed(path: bytes, follow: Callable[[bytes], bytes] = real_path) -> bytes:
    try:
        return follow(path)
    except (OSError, ValueError):
        return os.path.normpath(path)
