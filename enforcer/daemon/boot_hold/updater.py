# SPDX-License-Identifier: GPL-2.0-or-later
"""Keep the boot note, the hold list and their findings up to date, and serve their verbs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.boot.fstab import layers, note
from enforcer.boot.fstab.boot import NextBoot
from enforcer.boot.hold import hold_list, switch, udev
from enforcer.boot.hold.exposure import CODE, HOLD_OFF
from enforcer.boot.hold.hold_list import COMMAND, LIST, SCRIPT, HoldList
from enforcer.boot.hold.survey import HoldSurvey, SurveyedDevice
from enforcer.cluster.pacemaker.pacemaker_configuration import read_stored
from enforcer.cluster.view import ClusterView, UseQuery
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.boot_hold import notes
from enforcer.daemon.boot_hold.labels import LabelCache
from enforcer.daemon.boot_hold.new_luns import NewLuns
from enforcer.daemon.boot_hold.note_file import BootNoteFile
from enforcer.daemon.boot_hold.snapshot import HoldClusterFacts, HoldSettings, HoldSnapshot
from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.reporting.check_results import CheckResults
from enforcer.linux.distribution import read_text_or_empty
from enforcer.linux.files import reserve
from enforcer.model.disks.disk_facts import HOME
from enforcer.model.disks.resource import UseKind
from enforcer.model.findings import Finding, finding, format_names
from enforcer.model.lease import NodeRecord
from enforcer.policy.rules import Policy, can_refuse
from enforcer.stores.interface import StoreReader
from enforcer.util.errors import EnforcerError

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource

log = logging.getLogger(__name__)
_EVERY_S = 9.0  # for a refresh of what may have changed; a multiple of the other loops' periods
_IDLE_REFRESH_S = 630.0  # for a refresh although nothing has changed here
_WAIT_S = 1.5  # a disk may hang
_FORCED_REFRESH_S = 30.0  # for the refresh before a start or a stop by hand, which fails with an older one
_NOTE_S = 5.0  # for a note at a reload or the stop
_STOP_S = 5.0
_MAX_DISKS = 1000  # in one record of the audit log
_FILES = ("boot", "etc/fstab", "etc/crypttab", "etc/mdadm/mdadm.conf", "etc/mdadm.conf", "etc/lvm/lvm.conf")
_OWN_FILES = (LIST, note.FILE, switch.DECLINED, udev.RUN)
Notice = Callable[[str, str, Mapping[str, object]], None]


class HoldUpdater:
    """Keeps the boot note and the hold list up to date.

    With ``audit_only``, the policy in force is not the site's, so the note and the list stay as they are.
    ``resources()`` returns Pacemaker's resources, or None if it has not reported them yet. ``read_nodes()`` reads the
    store.
    """

    def __init__(
        self,
        node: HoldSettings,
        devices: Devices,
        policy: CurrentPolicy,
        labels: LabelCache,
        note_file: BootNoteFile,
        new_luns: NewLuns,
        view: ClusterView,
        resources: Callable[[], Sequence[ManagedResource] | None],
        read_nodes: Callable[[], Awaitable[Sequence[NodeRecord]]],
        notice: Notice,
        *,
        audit_only: bool,
    ) -> None:
        self._node, self._root, self._devices, self._policy = node, node.root, devices, policy
        self._labels, self._view, self._notice, self._audit_only = labels, view, notice, audit_only
        self._note_file, self._new_luns, self._resources = note_file, new_luns, resources
        self._read_nodes = read_nodes
        self._records: Sequence[NodeRecord] = ()
        self._members: Mapping[str, Sequence[str]] = {}
        self._forced_refreshes = 0  # for a refresh although nothing has changed here
        self._listeners: list[Callable[[HoldSnapshot], Awaitable[None]]] = []
        self._is_standalone = node.site.local_store and not node.site.pacemaker
        self._write_lock = asyncio.Lock()
        self._wanted = asyncio.Event()
        self._done = asyncio.Event()  # of the next refresh that begins
        self._note_lock = asyncio.Lock()  # not the lock of a refresh, which may wait for a disk
        self._has_udev = False
        self._is_used = False  # udev runs on this node, or it has the generator
        self._is_on = False
        self._rest_until_s = 0.0
        self._reported: set[str] = set()
        self._lacks_space = False  # for the files of the last refresh, so the next one is due
        self._results = CheckResults(CODE, "which stacks the next boot starts")

    @property
    def found(self) -> list[Finding]:
        return self._results.found

    def add_listener(self, listener: Callable[[HoldSnapshot], Awaitable[None]]) -> None:
        """Add a listener that gets each snapshot while the hold is on."""
        self._listeners.append(listener)

    async def on_round(self, now: StoreReader) -> None:
        """Keep the records that the nodes have published, for the next refresh."""
        self._records = await now.nodes()

    async def start(self) -> None:
        """End the wait for the gate. That is done also without a list, so that a later one takes no disk away."""
        if udev.is_running(self._root) or switch.is_on(self._root):
            try:
                await asyncio.to_thread(udev.release, self._root)
            except OSError as error:
                log.error("cannot give the held disks to systemd: %s", error)
            self._has_udev = True
        self._is_used = self._has_udev or note.has_generator(self._root)

    async def run(self) -> None:
        """Refresh on request. While nothing changes here, that takes at most a tenth of the time."""
        clock, before = asyncio.get_running_loop().time, None
        while self._is_used:
            await self._wanted.wait()
            self._wanted.clear()
            done, self._done = self._done, asyncio.Event()
            if (now := await self._inputs()) != before or clock() >= self._rest_until_s:
                before, began_s = now, clock()
                await self._update()
                self._rest_until_s = began_s + 10 * (clock() - began_s)
            done.set()

    async def watch(self) -> None:
        """Request a refresh when something has changed, at a limited rate.

        During a boot things change all the time, and udev needs the CPU.
        """
        clock, before, again_s = asyncio.get_running_loop().time, None, 0.0
        while self._is_used:
            now = await self._inputs()
            if (now != before or clock() >= again_s or self._lacks_space) and clock() >= self._rest_until_s:
                before, again_s = now, clock() + _IDLE_REFRESH_S
                await self._request_refresh()
            if self._is_standalone:
                return
            await tick(_EVERY_S)

    async def _inputs(self) -> tuple[object, ...]:
        devices = self._devices
        files = await asyncio.to_thread(_change_times, self._root, self._node.policy_places)
        of_cluster = (
            devices.other_nodes.is_visibility_unknown(),
            self._new_luns.settled,
            self._resources(),
            self._forced_refreshes,
        )
        return (
            files,
            self._policy.now.generation,
            devices.catalogue.changes,
            devices.catalogue.guarding_changes,
            of_cluster,
        )

    async def refresh(self, within_s: float = _WAIT_S) -> None:
        """Bring the files and ``found`` up to date, unless that takes long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._request_refresh()

    async def stop(self) -> None:
        """Write the files once more, because fstab may have been edited just before a reboot."""
        await self.write_note()
        if self._is_on and not self._is_standalone:
            with contextlib.suppress(TimeoutError, OSError):
                async with asyncio.timeout(_STOP_S):
                    await self._write(is_last=True)

    async def write_note(self) -> None:
        """Write the note for the policy's files as they are now. This reads no disk, and asks no other program."""
        if not self._is_used or self._is_standalone or self._audit_only:
            return

        def write(survey: HoldSurvey, boot: NextBoot) -> None:
            file = self._note_file
            facts = notes.BootNoteFacts(
                file.policies(policy),
                file.last_services(boot),
                self._node.site.pacemaker,
                self._resources_or_stored(resources),
            )
            file.write(notes.build_note(survey, boot, layers.read(self._root), facts, file.read()))

        try:
            async with asyncio.timeout(_NOTE_S), self._note_lock:
                policy, resources = self._policy.now, self._resources()
                await asyncio.to_thread(write, *await self._survey())
        except OSError as error:  # the generator then sees that the note is of another policy
            log.error("cannot note which lines of fstab need a lease: %s", str(error) or "timed out")

    async def _request_refresh(self) -> None:
        if self._is_used:
            self._wanted.set()
            await self._done.wait()

    async def _update(self) -> None:
        self._lacks_space = False
        try:
            found = await self._findings()
        except OSError as error:
            self._lacks_space = error.errno in reserve.FULL
            message = f"cannot check or update the hold: {error.filename}: {error.strerror}"
            found = [finding(CODE, "", message, f"fix that, then: {COMMAND}")]
        except Exception as error:  # no file may end the daemon
            self._results.fail(error)
            return
        self._results.replace(found)

    async def _findings(self) -> list[Finding]:
        if self._is_standalone:
            await asyncio.to_thread(self._note_file.remove)
            if await asyncio.to_thread(switch.is_on, self._root):
                await asyncio.to_thread(switch.write, self._root, HoldList(), {})
            return []
        snapshot = await self._write()
        if self._devices.other_nodes.is_visibility_unknown() or not self._has_udev:
            return []
        return await asyncio.to_thread(
            lambda: snapshot.exposure.findings() + (snapshot.findings() if self._is_on else [])
        )

    async def _write(self, *, turn_on: bool = False, force: bool = False, is_last: bool = False) -> HoldSnapshot:
        """Write the note, and then the list. Until the store has answered once, every LUN would be held."""
        async with self._write_lock:
            self._is_on = await asyncio.to_thread(switch.is_on, self._root)
            writes_list = not (self._devices.other_nodes.is_visibility_unknown() or self._audit_only)
            turn_on = writes_list and (turn_on or await asyncio.to_thread(self._wants_hold, self._policy.now))
            snapshot = await self._take_snapshot(holds=self._is_on or turn_on, force=force, is_last=is_last)
            if writes_list and (self._is_on or turn_on):
                self._is_on = await asyncio.to_thread(
                    switch.write, self._root, snapshot.listing, snapshot.memory, turn_on=turn_on
                )
            self._members = snapshot.members()
            if not is_last:
                await asyncio.to_thread(self._note_file.reload_systemd)
            if writes_list and not is_last:
                await asyncio.to_thread(udev.start_new, self._root, snapshot.plan.is_free)
            if self._is_on and not self._devices.other_nodes.is_visibility_unknown():
                await self._report_held_disks(snapshot)
                for listener in self._listeners:
                    await listener(snapshot)
        return snapshot

    def _wants_hold(self, policy: Policy) -> bool:
        root = self._root
        can_hold = self._has_udev and (root / SCRIPT).exists() and note.has_generator(root)
        return can_hold and can_refuse(policy) and not switch.is_declined(root)

    def _resources_or_stored(self, resources: Sequence[ManagedResource] | None) -> Sequence[ManagedResource] | None:
        """Return the given resources, or else those of the stored CIB.

        A node is often upgraded and rebooted while its Pacemaker is stopped. Do not call it on the event loop.
        """
        if not self._node.site.pacemaker:
            return None
        return read_stored(self._root) if resources is None else resources

    async def _survey(self) -> tuple[HoldSurvey, NextBoot]:
        devices = {dev: SurveyedDevice(known.device, known.facts) for dev, known in self._devices.known.items()}
        return await asyncio.to_thread(self._node.survey, self._policy.now, devices)

    async def _take_snapshot(self, *, holds: bool, force: bool, is_last: bool) -> HoldSnapshot:
        """Take a snapshot, and write its note."""
        node, file, new = self._node, self._note_file, self._new_luns.current()
        survey, boot = await self._survey()
        if self._has_udev:
            wanted = await asyncio.to_thread(survey.devices_to_read)
            read = await self._labels.read(wanted, force=force)
            survey.unread = {device.dev for device in wanted} - read.keys()
            survey.members = {dev: member for dev, member in read.items() if member}
            survey.members |= await asyncio.to_thread(survey.members_on_volumes)
        managed = await self._managed_groups(survey) if node.site.pacemaker and holds else {}
        if is_last:
            services = await asyncio.to_thread(file.last_services, boot)
        else:
            services = await asyncio.to_thread(file.services, boot, force=force)

        private = claims.private if (claims := self._devices.other_nodes.claims) else None

        def build(seen_by: Mapping[str, frozenset[str]], resources: Sequence[ManagedResource] | None) -> HoldSnapshot:
            # The first list has only what udev has started before, so it takes no disk away while the store is down.
            is_first = not hold_list.parse(read_text_or_empty(self._root / LIST)).unseen
            entries = [entry for record in self._records for entry in record.luns if entry.startswith(HOME)]
            cluster = HoldClusterFacts(seen_by, frozenset() if is_first else new, managed, private, entries)
            facts = notes.BootNoteFacts(
                file.policies(survey.policy), services, node.site.pacemaker, self._resources_or_stored(resources)
            )
            made = HoldSnapshot(node, survey, boot, cluster, facts, file.read(), holds=holds)
            if not self._audit_only:
                file.write(made.note)
            return made

        async with self._note_lock:
            return await asyncio.to_thread(build, dict(self._devices.other_nodes.nodes_by_lun()), self._resources())

    async def _managed_groups(self, survey: HoldSurvey) -> dict[str, bool]:
        """Ask Pacemaker which groups it moves. Groups for which it has no answer now are left out."""
        groups = sorted({member.name for member in survey.members.values() if member.metadata})
        uses = (UseQuery(None, (), (f"vg:{name}",), UseKind.DM_LOAD) for name in groups)
        opinions = await asyncio.gather(*map(self._view.opinion, uses))
        return {name: bool(x.resource) for name, x in zip(groups, opinions, strict=True) if x.resource or not x.objects}

    async def _report_held_disks(self, snapshot: HoldSnapshot) -> None:
        """Name the held disks in the audit log: at each start, and when there are more."""
        held, switches = await asyncio.to_thread(
            lambda: (snapshot.held_disks(), read_text_or_empty(self._root / "proc/cmdline"))
        )
        new, self._reported = sorted(held - self._reported), held
        if new and HOLD_OFF not in switches.split():
            message = f"no stack starts by itself on {format_names(new)}"
            self._notice("hold", message, {"disks": new[:_MAX_DISKS], "count": len(new)})

    async def answer_hold(self, request: Mapping[str, object]) -> Answer:
        """Update the files, and report what is held.

        ``turn_on`` switches the hold on whatever the policy.
        """
        self._check_can_hold()
        turn_on = request.get("turn_on") is True
        try:
            if turn_on:
                await asyncio.to_thread(switch.accept, self._root)
            snapshot = await self._write(turn_on=turn_on, force=True)
            found = await asyncio.to_thread(
                lambda: snapshot.exposure.findings() + (snapshot.findings() if self._is_on else [])
            )
            stopped, disks = await asyncio.to_thread(lambda: (snapshot.describe_held_stacks(), snapshot.held_disks()))
        except OSError as error:
            raise EnforcerError(f"{error.filename}: {error.strerror}", hint=f"fix that, then: {COMMAND}") from None
        self._results.replace(found)
        return {
            "on": self._is_on,
            "stacks": stopped,
            "disks": sorted(disks),
            "findings": [x.as_json() for x in found],
            "needs_rebuild": any(x.fixed_by_rebuild for x in found),
        }

    async def answer_note_lines(self, _request: Mapping[str, object]) -> Answer:
        """Bring the note up to date."""
        await self.write_note()
        return {}

    def _check_can_hold(self) -> None:
        if self._is_standalone:
            message = "this node has no other node to keep a stack from, because its lease store is sqlite"
            raise EnforcerError(
                message, hint="if other nodes see its disks, choose a shared store with kind in [store]"
            )
        if not self._has_udev:
            raise EnforcerError("udev did not run when enforcerd started", hint="start udev, and restart enforcerd")
        if self._audit_only:
            raise EnforcerError("enforcerd only records, so it cannot tell the enforced disks", hint="enforcer status")
        if self._devices.other_nodes.is_visibility_unknown():
            raise EnforcerError("the lease store has never answered on this node", hint="enforcer doctor")

    async def answer_layers(self, request: Mapping[str, object]) -> Answer:
        """Return the layers to start below the device of a line.

        ``layers`` is null while they are unknown. ``unlocking`` has the layers from an encrypted one upwards, and
        ``members`` the disks of each by their labels. If the request has ``anew``, the labels and the other nodes'
        records are read first.
        """
        device = str(request.get("device"))

        def read() -> tuple[tuple[layers.HeldLayer, ...] | None, tuple[layers.HeldLayer, ...]]:
            return layers.read(self._root).get(device), layers.read(self._root, "starts").get(device, ())

        if request.get("anew") is True:
            with contextlib.suppress(EnforcerError, TimeoutError):  # the last round's records will do
                async with asyncio.timeout(_WAIT_S):
                    self._records = await self._read_nodes()
            self._forced_refreshes += 1
            await self.refresh(_FORCED_REFRESH_S)
        elif await asyncio.to_thread(read) == (None, ()):
            await self.refresh()
        if not await asyncio.to_thread(switch.is_on, self._root):
            return {"layers": ()}
        own, starts = await asyncio.to_thread(read)
        members = {x.uuid: self._members[x.uuid] for x in starts or own or () if x.uuid in self._members}
        if any(each.kind == layers.CRYPT for each in starts):
            return {"layers": own, "unlocking": starts, "members": members}
        return {"layers": starts or own, "members": members}


def _change_times(root: Path, places: Sequence[str]) -> list[int]:
    found = []
    for name in (*_FILES, *_OWN_FILES, *places):
        with contextlib.suppress(OSError):
            found.append((root / name).stat().st_ctime_ns)
    return found
