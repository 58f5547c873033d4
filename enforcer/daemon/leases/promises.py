# SPDX-License-Identifier: GPL-2.0-or-later
"""What this node promises with its leases, and what the revoker has to cut to keep it.

The promise goes into the store with the grant. Before the guard's table lets anything be written under it, the revoker
is told which disks lie below: whoever dies in between has promised too much and written nothing. Told are all disks
and multipath maps of the LUN, whatever stands on them: the cut is made at the bottom of the stack. A use that has
begun without a lease writes meanwhile, so its disks are told before the grant is sent.

The keeper, which feeds the watchdog, is told which resources may be in use under the promise of a reset: the guard's
table does not tell, once the daemon is started anew without the store, or the rule is gone that guarded the device.

The same file keeps the machine awake (``tools/shipped/systemd/sleep``), from before the grant until after the release.
It comes too late for a sleep that has begun, so no promise is made during one, and none becomes usable.

If the file cannot be written, it promises too much until it can. That holds up only a lease which the file lacks.

No cut is promised of a disk that cannot be cut, or that the system itself stands on. An NVMe namespace takes all others
of its controllers with it, so these must be guarded too.
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.guard.grips import Hold, most_specific
from enforcer.daemon.devices.known import Known
from enforcer.daemon.leases.holdings import Held
from enforcer.daemon.leases.ledger import Unpromised
from enforcer.daemon.leases.store_state import StoreState
from enforcer.linux import nvme_sysfs
from enforcer.linux.files import room
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.disks.volumes import METADATA, WISHES, inside, is_change
from enforcer.model.guarantee import Offer, Ready
from enforcer.model.lease import SELF_FENCING, Guarantee, Lease
from enforcer.model.lease_names import is_name
from enforcer.node.files import (
    Promise,
    _read_held,
    promise_text,
    read_armed,
    read_beat,
    read_deadline,
    read_promises,
    read_resets,
    revoker_trouble,
    write_promise_texts,
)
from enforcer.node.guarantee_offer import GOING_TO_SLEEP, is_withdrawn, offered, sleep_has_begun
from enforcer.node.identity import read_tiers
from enforcer.storage import sysfs
from enforcer.storage.identity.system import SWAP
from enforcer.util.clock import boot_ns
from enforcer.util.index import Index

log = logging.getLogger(__name__)
EVERY_S = 1.0
_ASKED_NS = 10_000_000_000
_QUIET_NS = 60_000_000_000  # between two warnings, because a caller that waits asks four times a second


class Promises:
    """One node's. Methods read a few small files of sysfs and the run directory, and never wait for a disk."""

    def __init__(
        self,
        devices: Catalogue,
        run_dir: Path,
        *,
        store: StoreState,
        root: Path = Path("/"),
        reserved: Callable[[frozenset[ResourceId]], bool],
        used: Callable[[ResourceId], bool],
        members: Callable[[Collection[ResourceId]], Iterable[ResourceId]],
    ) -> None:
        """``store``: until our leases are adopted, all that an earlier daemon has told stands.

        ``reserved``: whether the storage itself will be told whose these are before they are used.
        ``used``: whether something may write there already.
        ``members``: the other disks of the arrays and pools that run on these.
        """
        self._members = members
        self._devices, self._run_dir, self._store, self._root = devices, run_dir, store, root
        self._reserved = reserved
        self._used = used
        self._armed: dict[ResourceId, Guarantee] = {}  # in use, and the store may have a lease with this promise
        self._inherited = False
        self._held: Mapping[ResourceId, Held] = {}
        self._cut: set[ResourceId] = set()  # whose leases promise a cut
        self._fencing: set[ResourceId] = set()  # whose leases promise a cut or a reset, also during their release
        self._asked: dict[ResourceId, int] = {}  # until when a grant with such a promise is expected
        self._awake = False  # the file keeps the machine awake for one of these two
        self._resets: dict[ResourceId, str] = {}  # what may be in use under the promise of a reset, with its name
        self._promises: dict[DevNum, str] = {}  # as the file has them
        self._under = Index[ResourceId, DevNum]()  # the devices that are promised for the sake of each lease
        self._warned = False
        self._quiet_until_ns: dict[str, int] = {}  # by the LUNs of a lease
        self._told: tuple[object, ...] | None = None  # None: unknown what the file says
        with contextlib.suppress(OSError):  # tell and arm read again, and write nothing until that succeeds
            self._inherit()

    def offer(self, resources: frozenset[ResourceId]) -> Offer:
        """What leases of these, granted now, may promise. They are one set, so the weakest device decides."""
        if any(self._devices.watched(r.lun) for r in resources):
            return Offer(Guarantee.NONE, "a rule only audits what lies on it")
        if self._reserved(resources):
            return Offer(Guarantee.RESERVATION)
        ready = Ready(revoker_trouble(self._run_dir), self._uncuttable({r.lun for r in resources}))
        tiers = read_tiers(self._run_dir)
        found = offered(self._run_dir, ready)
        falls_short = found.guarantee is Guarantee.NONE and tiers is not None and tiers.cut_s and not tiers.pauses
        if falls_short and not is_withdrawn(self._run_dir, Guarantee.CUT):
            self._log_shortfall(", ".join(sorted({r.lun for r in resources})), found.reason)
        return found

    def _log_shortfall(self, luns: str, reason: str) -> None:
        """Log why a lease promises no cut. The status does not show past trouble, or trouble with a single disk."""
        if luns != WISHES and boot_ns() >= self._quiet_until_ns.get(luns, 0):
            log.warning("a lease of %s that is granted now promises no cut: %s", luns, reason)
            self._quiet_until_ns[luns] = boot_ns() + _QUIET_NS

    def guarantee(self, resources: frozenset[ResourceId]) -> Guarantee:
        """The promise of :meth:`offer` alone, as a store wants it."""
        return self.offer(resources).guarantee

    def arm(self, resources: Collection[ResourceId], promised: Guarantee) -> Guarantee:
        """Tell revoker or keeper of the disks in use, before a grant is sent. Returns what that grant may promise.

        Its answer may never come, and another node would then take over from a use that nobody ends. One member
        lets it start a whole mirror, so the other members are armed too, and the weakest decides.
        """
        if is_withdrawn(self._run_dir, promised):
            return Guarantee.NONE  # it was not offered, but comes from an older member of a pool
        if not self._keep_awake(resources):
            return Guarantee.NONE
        new = [r for r in resources if self._of_live(r) not in SELF_FENCING and self._used(r)]
        if not new:
            return promised
        try:
            deadline = read_deadline(self._run_dir)
            if deadline is None or deadline.stop_ns <= boot_ns():
                raise ValueError("the keeper has not renewed the session")  # the use would be ended at once
            self._inherit()
            if others := [r for r in self._members(new) if self._of_live(r) not in SELF_FENCING and self._reaches(r)]:
                new += others
                common = self.offer(frozenset(r for r in (*resources, *others) if not is_pool(r.lun)))
                if common.guarantee not in SELF_FENCING:
                    raise ValueError(common.reason)
                promised = common.guarantee if promised is Guarantee.CUT else promised
            if any(self._armed.get(r, self._of_live(r)) not in (None, promised) for r in new):
                raise ValueError("its use has begun under another promise")
            self._armed.update(dict.fromkeys(new, promised))
            self._update(new)
        except (OSError, ValueError, sysfs.Unreadable) as error:
            self._log_shortfall(", ".join(sorted({r.lun for r in new})), str(error))
            return Guarantee.NONE
        return promised

    def _keep_awake(self, resources: Collection[ResourceId]) -> bool:
        """Refuse every sleep while a grant is on its way. False if that fails, or comes too late."""
        if all(is_name(r.lun) or r.lun == WISHES for r in resources):
            return True  # a name has its own file, and nothing is written under a wish
        self._asked.update(dict.fromkeys(resources, boot_ns() + _ASKED_NS))
        if room.shortage(self._run_dir):
            self._told = None  # write in any case: a lease whose promise cannot be written would be of no use
        try:
            self._update(())
        except (OSError, ValueError) as error:
            self._log_shortfall(", ".join(sorted({r.lun for r in resources})), str(error))
            return False
        return not sleep_has_begun(self._run_dir)

    def _reaches(self, member: ResourceId) -> bool:
        """Tell whether a member is in use, and has a disk left."""
        return self._used(member) and any(self._is_there(disk.name) for disk in self._disks(member.lun))

    def _inherit(self) -> None:
        """Keep what an earlier daemon has armed, because its grant can still reach the store. Raises OSError."""
        if not self._inherited:
            self._armed = _armed_before(self._run_dir)
            self._inherited = True

    def _of_live(self, resource: ResourceId) -> Guarantee | None:
        """The guarantee of the live lease under which this node writes there, if it has one."""
        held = self._held.get(resource)
        return held.lease.guarantee if held and held.hold is Hold.LIVE and held.lease.mode is not Mode.PR else None

    def _disarm_unused(self) -> None:
        """Raises OSError, ValueError."""
        if unused := [resource for resource in self._armed if not self._used(resource)]:
            for resource in unused:
                del self._armed[resource]
            self._update(unused)

    def _give_up_waiting(self) -> None:
        """Let the machine sleep again after a grant that has not come. Raises OSError, ValueError."""
        if self._asked and max(self._asked.values()) <= boot_ns():
            self._asked.clear()
            self._update(())

    def lacking(
        self, held: Iterable[tuple[Lease, Hold]], reservable: Callable[[str], bool]
    ) -> dict[ResourceId, Guarantee]:
        """Map each lease that promises nothing to the guarantee that the next lease of its disk would have, if any.

        A lease keeps the guarantee of its grant. So it has none from mode audit, or from before [lost] was set.
        """
        grants: dict[object, list[Lease]] = {}  # by use, because the weakest disk of a grant decides for all
        for lease, hold in held:
            writes = hold is Hold.LIVE and lease.mode is not Mode.PR
            is_use = not is_pool(lease.resource.lun) and not is_change(lease.resource)
            if writes and is_use and lease.guarantee is Guarantee.NONE:
                grants.setdefault(lease.use, []).append(lease)
        luns = {use: frozenset(lease.resource.lun for lease in leases) for use, leases in grants.items()}
        timed = self._by_time(set(luns.values()))
        found: dict[ResourceId, Guarantee] = {}
        for use, leases in grants.items():
            reserved = all(lease.mode is Mode.EX for lease in leases) and all(map(reservable, luns[use]))
            if guarantee := Guarantee.RESERVATION if reserved else timed.get(luns[use]):
                found |= {lease.resource: guarantee for lease in leases}
        return found

    def _by_time(self, grants: Collection[frozenset[str]]) -> dict[frozenset[str], Guarantee]:
        """Select the sets of LUNs whose next lease would promise a cut or a reset. It logs nothing."""
        if not grants or offered(self._run_dir, Ready("")).guarantee is Guarantee.NONE:
            return {}
        revoker = revoker_trouble(self._run_dir)
        enforced = (luns for luns in grants if not any(map(self._devices.watched, luns)))
        offers = {luns: offered(self._run_dir, Ready(revoker, self._uncuttable(luns))).guarantee for luns in enforced}
        return {luns: guarantee for luns, guarantee in offers.items() if guarantee is not Guarantee.NONE}

    def tell(self, held: Mapping[ResourceId, Held], changed: Collection[ResourceId] | None = None) -> None:
        """Write down all that is held now, before anything is permitted under it.

        ``changed``: what is held anew, in another way, or no more; None if the devices may have changed, too.
        Raises Unpromised for the live ones whose promise the file lacks, or gets too late; OSError, ValueError.
        """
        fencing = [r for r in (held if changed is None else changed) if r in held and _relies_on_file(held[r])]
        self._held = held
        self._inherit()
        try:
            self._update(changed)
        except OSError as error:
            self._told = None  # so that run() writes it later, and logs the failure
            if fencing and (lacking := self._not_in_file(fencing)):
                raise Unpromised([*lacking, *self._too_late(fencing)], error) from None
        if late := self._too_late(fencing):
            raise Unpromised(late, OSError(errno.EBUSY, GOING_TO_SLEEP))

    def _too_late(self, resources: Iterable[ResourceId]) -> list[ResourceId]:
        """Select the writers' leases if a sleep has begun. Their grant has come very late."""
        writing = [resource for resource in resources if self._of_live(resource) is not None]
        return writing if writing and sleep_has_begun(self._run_dir) else []

    def _not_in_file(self, resources: Iterable[ResourceId]) -> list[ResourceId]:
        """Select the leases of which the file, as it is, lacks a promise. Raises OSError, ValueError."""
        texts, resets = set(map(promise_text, read_promises(self._run_dir))), read_resets(self._run_dir)
        keeps_awake = _read_held(self._run_dir)

        def has(resource: ResourceId) -> bool:
            if self._held[resource].lease.guarantee is Guarantee.WATCHDOG:
                return str(resource) in resets
            return resource in self._cut and all(self._promises[dev] in texts for dev in self._under.of(resource))

        return [resource for resource in resources if not (keeps_awake and has(resource))]

    def _update(self, changed: Collection[ResourceId] | None) -> None:
        """Bring the file into line with the leases. Raises OSError, ValueError."""
        held = self._held
        self._inherit()
        if self._told is None:
            changed = None  # an earlier call may have failed, so check every lease
        news = changed is None or bool(self._armed)
        devices = set[DevNum]()
        changed = held.keys() | self._cut | self._resets.keys() | self._fencing if changed is None else changed
        for resource in (*changed, *self._armed):
            now = held.get(resource)
            fences = now is not None and now.lease.guarantee in SELF_FENCING
            (self._fencing.add if fences else self._fencing.discard)(resource)
            if now is not None:
                self._asked.pop(resource, None)
            cut = now is not None and now.lease.guarantee is Guarantee.CUT
            # of what is being given back, only what the kernel counts may be in use
            reset = now is not None and now.lease.guarantee is Guarantee.WATCHDOG and now.hold is Hold.LIVE
            if resource in self._armed:
                if self._of_live(resource) is not None:
                    del self._armed[resource]
                cut |= self._armed.get(resource) is Guarantee.CUT
                reset |= self._armed.get(resource) is Guarantee.WATCHDOG
            if cut or resource in self._cut:
                devices.update(self._devices.meeting(resource), self._under.of(resource))
                (self._cut.add if cut else self._cut.discard)(resource)
            news |= reset != (self._resets.pop(resource, None) is not None)
            if reset:
                self._resets[resource] = str(resource)
        for dev in devices:
            self._promise(dev)
        if news or devices or self._awake != bool(self._fencing or self._asked):  # most leases promise nothing
            self._write()

    def _write(self) -> None:
        before, self._told = self._told, None  # if this fails, it is done again
        told = self._promises
        resets = set(self._resets.values())
        held = self._awake = bool(self._fencing or self._asked)
        if not self._store.adopted:
            held |= _read_held(self._run_dir)
            told = {DevNum.parse(promise.dev): promise_text(promise) for promise in read_promises(self._run_dir)} | told
            resets.update(read_resets(self._run_dir))
        armed = {str(resource): str(promised) for resource, promised in self._armed.items()}
        now = [told[dev] for dev in sorted(told)], tuple(sorted(resets)), armed
        if (*now, held) != before:
            write_promise_texts(self._run_dir, *now, held=held)
        self._told = (*now, held)

    async def run(self) -> None:
        """For ever: paths and maps come and go under a lease."""
        looked = None
        known = set[DevNum]()
        while True:
            await tick(EVERY_S)
            self._warn()
            now = self._devices.changes, self._store.adopted
            try:
                self._disarm_unused()
                self._give_up_waiting()
                if now != looked or self._told is None:
                    new = self._devices.known.keys() - known
                    # Each new device counts as one change. If there are no more, all other devices are as they were.
                    self._follow(new if looked == (now[0] - len(new), now[1]) else None)
                    looked = now
                    known = set(self._devices.known)
            except (OSError, ValueError) as error:
                log.critical("cannot send the revoker the list of devices to cut: %s", error)

    def _follow(self, new: Collection[DevNum] | None) -> None:
        """Tell of changed devices. ``new``: only these have come; None if more has happened."""
        if new is None or self._told is None or any(_is_way(self._devices.known[dev].device) for dev in new):
            self._update(None)
            return
        for dev in new:
            self._promise(dev)
        self._write()

    def _warn(self) -> None:
        """A promise stands in the store until its lease goes; who should keep it may be stopped meanwhile."""
        trouble = revoker_trouble(self._run_dir) if self._cut else ""
        if trouble and not self._warned:
            log.critical("leases of this node promise a cut, and nobody would make it: %s", trouble)
        self._warned = bool(trouble)

    def _promise(self, dev: DevNum) -> None:
        """Find out what is promised of a device, which may have gone."""
        known = self._devices.known.get(dev)
        resources = known.device.resources if known is not None else ()
        mine = {r: lease for r in resources if (lease := most_specific(self._cut, inside(r, METADATA))) is not None}
        self._under.put(dev, mine.values())
        if known is None or not mine:
            self._promises.pop(dev, None)
            return
        disks = dict.fromkeys(disk.name for lun in sorted({r.lun for r in mine}) for disk in self._disks(lun))
        self._promises[dev] = promise_text(Promise(str(dev), known.device.name, tuple(map(str, mine)), tuple(disks)))

    def _disks(self, lun: str) -> list[Device]:
        """The ways to a LUN: its devices that stand on nothing, and its multipath maps."""
        return [device for device in self._devices.beside_volumes(lun) if _is_way(device)]

    def _uncuttable(self, luns: Iterable[str]) -> str:
        """Why these LUNs cannot all be cut, in one clause, or ""."""
        for lun in sorted(luns):
            # a deleted disk is known until its last close
            disks = [disk for disk in self._disks(lun) if _is_map(disk) or self._is_there(disk.name)]
            if all(map(_is_map, disks)):
                return f"no disk of {lun} is known"
            for disk in disks:
                if why := self._against(disk):
                    return f"{disk.name} {why}"
        return ""

    def _against(self, disk: Device) -> str:
        """Why one way to a LUN cannot be cut, or ""."""
        if not _is_map(disk) and not nvme_sysfs.is_namespace(disk.name):
            return self._systems(disk) if self._is_scsi(disk.name) else "is not a SCSI disk, and cannot be cut"
        beat = read_beat(self._run_dir)
        if beat is None or not beat.removes:
            what = "a multipath map" if _is_map(disk) else "an NVMe namespace"
            return f"is {what}, which this older enforcer-revoker cannot cut"
        try:
            return self._systems(disk) or ("" if _is_map(disk) else self._against_controllers(disk.name))
        except (OSError, sysfs.Unreadable) as error:
            return f"has controllers that cannot be inspected: {error}"

    def _against_controllers(self, name: str) -> str:
        """Why the controllers of a namespace must not be deleted, or "". Raises OSError, Unreadable."""
        if not all(sysfs.exists(f"{each}/{nvme_sysfs.DELETE}") for each in nvme_sysfs.controllers(self._root, name)):
            return "is not attached by a fabric, and cannot be cut"
        for other in nvme_sysfs.neighbours(self._root, name):
            dev = sysfs.read_dev(self._root / "sys/block" / other)
            known = self._devices.known.get(dev) if dev is not None else None
            if known is not None and (why := self._systems(known.device)):
                return f"shares its controllers with {other}, which {why}"
            if known is None or not self._enforced(known):
                return f"shares its controllers with {other}, which no rule enforces"
        return ""

    def _enforced(self, known: Known) -> bool:
        """Swap under a lease counts as the system's, and so as unguarded."""
        guarded = known.guarding.guarded or known.device.system == SWAP
        return guarded and not any(self._devices.watched(r.lun) for r in known.device.resources)

    def _is_there(self, name: str) -> bool:
        try:
            return sysfs.exists(f"{self._root}/sys/block/{name}")
        except sysfs.Unreadable:
            return True

    def _is_scsi(self, name: str) -> bool:
        """True if its state can be set (drivers/scsi/scsi_sysfs.c, store_state_field)."""
        device = f"{self._root}/sys/block/{name}/device"
        try:
            return sysfs.real_path(f"{device}/subsystem").endswith("/scsi") and sysfs.exists(f"{device}/state")
        except sysfs.Unreadable:
            return False

    def _systems(self, disk: Device) -> str:
        """What of the system would be cut with a disk, or "". Swap under a lease of ours is not the system's."""
        stand = self._devices.of_system()
        below = {dev for device in stand for dev in device.below}
        for device in stand:
            if disk.dev not in (device.dev, *device.below) or device.dev in below:
                continue  # elsewhere, or named for the sake of what stands on it
            if device.system != SWAP or not self._leased(device):
                return device.system
        return ""

    def _leased(self, device: Device) -> bool:
        return bool(device.resources) and all(most_specific(self._held, r) is not None for r in device.resources)


def _armed_before(run_dir: Path) -> dict[ResourceId, Guarantee]:
    """Read what an earlier daemon has armed. Raises OSError, after which the next read may succeed."""
    try:
        return {ResourceId.parse(name): Guarantee(promised) for name, promised in read_armed(run_dir).items()}
    except ValueError as error:  # the daemon still has to serve local disks, and its status
        log.critical("cannot read the promises of the previous daemon: %s", error)
        return {}


def _relies_on_file(held: Held) -> bool:
    return held.hold is Hold.LIVE and held.lease.guarantee in SELF_FENCING


def _is_way(device: Device) -> bool:
    return not device.below or _is_map(device)


def _is_map(device: Device) -> bool:
    """A path of a multipath map is a carrier too."""
    return device.carrier and device.name.startswith("dm-")
