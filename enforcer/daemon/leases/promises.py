# SPDX-License-Identifier: GPL-2.0-or-later
"""The promises of this node's leases, and the devices that the revoker must cut to keep them.

The promise goes into the store with the grant. Before the guard's table admits a write under it, the disks below are
published to the revoker: a daemon that dies in between has promised too much, but written nothing. All disks and
multipath maps of the LUN are published, whatever stands on them, because the cut is made at the bottom of the stack. A
use that has begun without a lease writes meanwhile, so its disks are published before the grant is requested.

The keeper, which feeds the watchdog, gets the resources that may be in use under the promise of a reset. The guard's
table does not show them once the daemon has restarted without the store, or the rule that guarded the device is gone.

The same file keeps the machine awake (``tools/shipped/systemd/sleep``), from before the grant until after the release.
It comes too late for a sleep that has begun, so no promise is made during one, and none becomes usable.

If the file cannot be written, it promises too much until it can. That delays only a lease which the file lacks.

``cut_checks.py`` decides for which disks a cut can be promised.
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.guard.guard_leases import GuardLeaseState, most_specific
from enforcer.daemon.leases.cut_checks import CutChecks, is_path_or_map
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.leases.ledger import PromiseNotWrittenError
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.linux.files import disk_space
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.disks.volumes import METADATA, WISHES, child_resource, is_change
from enforcer.model.guarantee import CutReadiness, GuaranteeOffer
from enforcer.model.lease import SELF_FENCING, Guarantee, Lease
from enforcer.model.lease_names import is_name
from enforcer.node.guarantee_offer import GOING_TO_SLEEP, current_offer, is_withdrawn, sleep_has_begun
from enforcer.node.identity import read_tiers
from enforcer.node.run_files import (
    Promise,
    _read_held,
    promise_text,
    read_armed,
    read_deadline,
    read_promises,
    read_resets,
    revoker_problem,
    write_promise_texts,
)
from enforcer.storage import sysfs
from enforcer.util.clock import boot_ns
from enforcer.util.index import GroupIndex

log = logging.getLogger(__name__)
EVERY_S = 1.0
_GRANT_EXPECTED_NS = 10_000_000_000
_QUIET_NS = 60_000_000_000  # between two warnings, because a caller that waits asks four times a second


class Promises:
    """Chooses the promises of this node's leases, and publishes them to the revoker and the keeper.

    Its methods read a few small files of sysfs and the run directory, and never wait for a disk.
    """

    def __init__(
        self,
        devices: Catalogue,
        run_dir: Path,
        *,
        store: StoreHealth,
        root: Path = Path("/"),
        reserved: Callable[[frozenset[ResourceId]], bool],
        used: Callable[[ResourceId], bool],
        members: Callable[[Collection[ResourceId]], Iterable[ResourceId]],
    ) -> None:
        """Start with the promises that an earlier daemon has armed.

        ``store``: until our leases are adopted, all that an earlier daemon has published stays valid. ``reserved``:
        whether these resources will be reserved at the storage before they are used. ``used``: whether something may
        write there already. ``members``: the other disks of the arrays and pools that run on these.
        """
        self._members = members
        self._devices, self._run_dir, self._store = devices, run_dir, store
        self._cut_checks = CutChecks(devices, run_dir, root, self._is_leased)
        self._reserved = reserved
        self._used = used
        self._armed: dict[ResourceId, Guarantee] = {}  # in use, and the store may have a lease with this promise
        self._inherited = False
        self._held: Mapping[ResourceId, OwnLease] = {}
        self._cut: set[ResourceId] = set()  # whose leases promise a cut
        self._fencing: set[ResourceId] = set()  # whose leases promise a cut or a reset, also during their release
        self._expected_until_ns: dict[ResourceId, int] = {}  # until when a grant with such a promise is expected
        self._keeps_awake = False  # the file keeps the machine awake for one of these two
        self._resets: dict[ResourceId, str] = {}  # what may be in use under the promise of a reset, with its name
        self._promises: dict[DevNum, str] = {}  # as the file has them
        # The devices that are promised for the sake of each lease.
        self._devices_by_lease = GroupIndex[ResourceId, DevNum]()
        self._warned = False
        self._quiet_until_ns: dict[str, int] = {}  # by the LUNs of a lease
        self._written: tuple[object, ...] | None = None  # None: unknown what the file says
        with contextlib.suppress(OSError):  # publish and arm read again, and write only once that succeeds
            self._inherit()

    def offer(self, resources: frozenset[ResourceId]) -> GuaranteeOffer:
        """Return what leases of these resources may promise if they are granted now.

        They are one set, so the weakest device decides.
        """
        if any(self._devices.is_audited(r.lun) for r in resources):
            return GuaranteeOffer(Guarantee.NONE, "a rule only audits what lies on it")
        if self._reserved(resources):
            return GuaranteeOffer(Guarantee.RESERVATION)
        ready = CutReadiness(
            revoker_problem(self._run_dir), self._cut_checks.uncuttable_reason({r.lun for r in resources})
        )
        tiers = read_tiers(self._run_dir)
        found = current_offer(self._run_dir, ready)
        falls_short = found.guarantee is Guarantee.NONE and tiers is not None and tiers.cut_s and not tiers.pauses
        if falls_short and not is_withdrawn(self._run_dir, Guarantee.CUT):
            self._log_shortfall(", ".join(sorted({r.lun for r in resources})), found.reason)
        return found

    def _log_shortfall(self, luns: str, reason: str) -> None:
        """Log why a lease promises no cut.

        The status shows neither past problems, nor those of a single disk.
        """
        if luns != WISHES and boot_ns() >= self._quiet_until_ns.get(luns, 0):
            log.warning("a lease of %s that is granted now promises no cut: %s", luns, reason)
            self._quiet_until_ns[luns] = boot_ns() + _QUIET_NS

    def guarantee(self, resources: frozenset[ResourceId]) -> Guarantee:
        """Return only the guarantee of :meth:`offer`, as a store needs it."""
        return self.offer(resources).guarantee

    def arm(self, resources: Collection[ResourceId], promised: Guarantee) -> Guarantee:
        """Publish the disks in use to the revoker or keeper, before a grant is requested.

        Returns what that grant may promise.

        Its answer may never come, and another node would then take over from a use that nobody ends. One member lets it
        start a whole mirror, so the other members are armed too, and the weakest decides.
        """
        if is_withdrawn(self._run_dir, promised):
            return Guarantee.NONE  # it was not offered, but comes from an older member of a pool
        if not self._keep_awake(resources):
            return Guarantee.NONE
        new = [r for r in resources if self._live_guarantee(r) not in SELF_FENCING and self._used(r)]
        if not new:
            return promised
        try:
            deadline = read_deadline(self._run_dir)
            if deadline is None or deadline.stop_ns <= boot_ns():
                raise ValueError("the keeper has not renewed the session")  # the use would be ended at once
            self._inherit()
            if others := [
                r
                for r in self._members(new)
                if self._live_guarantee(r) not in SELF_FENCING and self._is_active_member(r)
            ]:
                new += others
                common = self.offer(frozenset(r for r in (*resources, *others) if not is_pool(r.lun)))
                if common.guarantee not in SELF_FENCING:
                    raise ValueError(common.reason)
                promised = common.guarantee if promised is Guarantee.CUT else promised
            if any(self._armed.get(r, self._live_guarantee(r)) not in (None, promised) for r in new):
                raise ValueError("its use has begun under another promise")
            self._armed.update(dict.fromkeys(new, promised))
            self._update(new)
        except (OSError, ValueError, sysfs.Unreadable) as error:
            self._log_shortfall(", ".join(sorted({r.lun for r in new})), str(error))
            return Guarantee.NONE
        return promised

    def _keep_awake(self, resources: Collection[ResourceId]) -> bool:
        """Block every sleep while a grant is under way. Return False if that fails, or comes too late."""
        if all(is_name(r.lun) or r.lun == WISHES for r in resources):
            return True  # a name has its own file, and nothing is written under a wish
        self._expected_until_ns.update(dict.fromkeys(resources, boot_ns() + _GRANT_EXPECTED_NS))
        if disk_space.predict_space_error(self._run_dir):
            self._written = None  # write in any case: a lease whose promise cannot be written would be of no use
        try:
            self._update(())
        except (OSError, ValueError) as error:
            self._log_shortfall(", ".join(sorted({r.lun for r in resources})), str(error))
            return False
        return not sleep_has_begun(self._run_dir)

    def _is_active_member(self, member: ResourceId) -> bool:
        """Return True if a member is in use, and has a disk left."""
        return self._used(member) and any(
            self._cut_checks.disk_exists(disk.name) for disk in self._cut_checks.paths_and_maps(member.lun)
        )

    def _inherit(self) -> None:
        """Keep what an earlier daemon has armed, because its grant can still reach the store. Raises OSError."""
        if not self._inherited:
            self._armed = _read_armed_before(self._run_dir)
            self._inherited = True

    def _live_guarantee(self, resource: ResourceId) -> Guarantee | None:
        """Return the guarantee of the live lease under which this node writes to a resource, if any."""
        held = self._held.get(resource)
        return (
            held.lease.guarantee
            if held and held.guard_state is GuardLeaseState.LIVE and held.lease.mode is not Mode.PR
            else None
        )

    def _disarm_unused(self) -> None:
        """Disarm the resources that are no longer in use. Raises OSError, ValueError."""
        if unused := [resource for resource in self._armed if not self._used(resource)]:
            for resource in unused:
                del self._armed[resource]
            self._update(unused)

    def _expire_expected_grants(self) -> None:
        """Let the machine sleep again after a grant that has not come. Raises OSError, ValueError."""
        if self._expected_until_ns and max(self._expected_until_ns.values()) <= boot_ns():
            self._expected_until_ns.clear()
            self._update(())

    def missing_guarantees(
        self, held: Iterable[tuple[Lease, GuardLeaseState]], reservable: Callable[[str], bool]
    ) -> dict[ResourceId, Guarantee]:
        """Map each lease that promises nothing to the guarantee that the next lease of its disk would have, if any.

        A lease keeps the guarantee of its grant. So it has none from mode audit, or from before [lost] was set.
        """
        grants: dict[object, list[Lease]] = {}  # by use, because the weakest disk of a grant decides for all
        for lease, hold in held:
            writes = hold is GuardLeaseState.LIVE and lease.mode is not Mode.PR
            is_use = not is_pool(lease.resource.lun) and not is_change(lease.resource)
            if writes and is_use and lease.guarantee is Guarantee.NONE:
                grants.setdefault(lease.use, []).append(lease)
        luns = {use: frozenset(lease.resource.lun for lease in leases) for use, leases in grants.items()}
        timed = self._self_fencing_offers(set(luns.values()))
        found: dict[ResourceId, Guarantee] = {}
        for use, leases in grants.items():
            reserved = all(lease.mode is Mode.EX for lease in leases) and all(map(reservable, luns[use]))
            if guarantee := Guarantee.RESERVATION if reserved else timed.get(luns[use]):
                found |= {lease.resource: guarantee for lease in leases}
        return found

    def _self_fencing_offers(self, grants: Collection[frozenset[str]]) -> dict[frozenset[str], Guarantee]:
        """Select the sets of LUNs whose next lease would promise a cut or a reset. It logs nothing."""
        if not grants or current_offer(self._run_dir, CutReadiness("")).guarantee is Guarantee.NONE:
            return {}
        revoker = revoker_problem(self._run_dir)
        enforced = (luns for luns in grants if not any(map(self._devices.is_audited, luns)))
        offers = {
            luns: current_offer(
                self._run_dir, CutReadiness(revoker, self._cut_checks.uncuttable_reason(luns))
            ).guarantee
            for luns in enforced
        }
        return {luns: guarantee for luns, guarantee in offers.items() if guarantee is not Guarantee.NONE}

    def publish(self, held: Mapping[ResourceId, OwnLease], changed: Collection[ResourceId] | None = None) -> None:
        """Write the promises of all held leases, before anything is permitted under them.

        ``changed``: the leases that are new, changed or gone; None if the devices may have changed too. Raises
        PromiseNotWrittenError for the live leases whose promise the file lacks, or gets too late; also OSError,
        ValueError.
        """
        fencing = [r for r in (held if changed is None else changed) if r in held and _relies_on_file(held[r])]
        self._held = held
        self._inherit()
        try:
            self._update(changed)
        except OSError as error:
            self._written = None  # so that run() writes it later, and logs the failure
            if fencing and (lacking := self._not_in_file(fencing)):
                raise PromiseNotWrittenError([*lacking, *self._granted_during_sleep(fencing)], error) from None
        if late := self._granted_during_sleep(fencing):
            raise PromiseNotWrittenError(late, OSError(errno.EBUSY, GOING_TO_SLEEP))

    def _granted_during_sleep(self, resources: Iterable[ResourceId]) -> list[ResourceId]:
        """Select the writers' leases if a sleep has begun. Their grant has come very late."""
        writing = [resource for resource in resources if self._live_guarantee(resource) is not None]
        return writing if writing and sleep_has_begun(self._run_dir) else []

    def _not_in_file(self, resources: Iterable[ResourceId]) -> list[ResourceId]:
        """Select the leases of which the file, as it is, lacks a promise. Raises OSError, ValueError."""
        texts, resets = set(map(promise_text, read_promises(self._run_dir))), read_resets(self._run_dir)
        keeps_awake = _read_held(self._run_dir)

        def has(resource: ResourceId) -> bool:
            if self._held[resource].lease.guarantee is Guarantee.WATCHDOG:
                return str(resource) in resets
            return resource in self._cut and all(
                self._promises[dev] in texts for dev in self._devices_by_lease.items_in(resource)
            )

        return [resource for resource in resources if not (keeps_awake and has(resource))]

    def _update(self, changed: Collection[ResourceId] | None) -> None:
        """Bring the file into line with the leases. Raises OSError, ValueError."""
        held = self._held
        self._inherit()
        if self._written is None:
            changed = None  # an earlier call may have failed, so check every lease
        needs_write = changed is None or bool(self._armed)
        devices = set[DevNum]()
        changed = held.keys() | self._cut | self._resets.keys() | self._fencing if changed is None else changed
        for resource in (*changed, *self._armed):
            now = held.get(resource)
            fences = now is not None and now.lease.guarantee in SELF_FENCING
            (self._fencing.add if fences else self._fencing.discard)(resource)
            if now is not None:
                self._expected_until_ns.pop(resource, None)
            cut = now is not None and now.lease.guarantee is Guarantee.CUT
            # of what is being released, only what the kernel counts may be in use
            reset = (
                now is not None
                and now.lease.guarantee is Guarantee.WATCHDOG
                and now.guard_state is GuardLeaseState.LIVE
            )
            if resource in self._armed:
                if self._live_guarantee(resource) is not None:
                    del self._armed[resource]
                cut |= self._armed.get(resource) is Guarantee.CUT
                reset |= self._armed.get(resource) is Guarantee.WATCHDOG
            if cut or resource in self._cut:
                devices.update(self._devices.overlapping(resource), self._devices_by_lease.items_in(resource))
                (self._cut.add if cut else self._cut.discard)(resource)
            needs_write |= reset != (self._resets.pop(resource, None) is not None)
            if reset:
                self._resets[resource] = str(resource)
        for dev in devices:
            self._update_promise(dev)
        # Most leases promise nothing.
        if needs_write or devices or self._keeps_awake != bool(self._fencing or self._expected_until_ns):
            self._write()

    def _write(self) -> None:
        before, self._written = self._written, None  # if this fails, it is done again
        promises = self._promises
        resets = set(self._resets.values())
        held = self._keeps_awake = bool(self._fencing or self._expected_until_ns)
        if not self._store.adopted:
            held |= _read_held(self._run_dir)
            promises = {
                DevNum.parse(promise.dev): promise_text(promise) for promise in read_promises(self._run_dir)
            } | promises
            resets.update(read_resets(self._run_dir))
        armed = {str(resource): str(promised) for resource, promised in self._armed.items()}
        now = [promises[dev] for dev in sorted(promises)], tuple(sorted(resets)), armed
        if (*now, held) != before:
            write_promise_texts(self._run_dir, *now, held=held)
        self._written = (*now, held)

    async def run(self) -> None:
        """Keep the file current while paths and maps come and go under a lease. Runs until cancelled."""
        last_state = None
        known = set[DevNum]()
        while True:
            await tick(EVERY_S)
            self._warn_if_no_revoker()
            now = self._devices.changes, self._store.adopted
            try:
                self._disarm_unused()
                self._expire_expected_grants()
                if now != last_state or self._written is None:
                    new = self._devices.known.keys() - known
                    # Each new device counts as one change. If there are no more, all other devices are as they were.
                    self._update_devices(new if last_state == (now[0] - len(new), now[1]) else None)
                    last_state = now
                    known = set(self._devices.known)
            except (OSError, ValueError) as error:
                log.critical("cannot send the revoker the list of devices to cut: %s", error)

    def _update_devices(self, new: Collection[DevNum] | None) -> None:
        """Publish changed devices. ``new``: only these were added; None if more has happened."""
        if new is None or self._written is None or any(is_path_or_map(self._devices.known[dev].device) for dev in new):
            self._update(None)
            return
        for dev in new:
            self._update_promise(dev)
        self._write()

    def _warn_if_no_revoker(self) -> None:
        """Log once if leases promise a cut that the revoker could not make.

        A promise stays in the store until its lease goes, and the revoker may be stopped meanwhile.
        """
        problem = revoker_problem(self._run_dir) if self._cut else ""
        if problem and not self._warned:
            log.critical("leases of this node promise a cut, and nobody would make it: %s", problem)
        self._warned = bool(problem)

    def _update_promise(self, dev: DevNum) -> None:
        """Update the promise for a device, which may have gone."""
        known = self._devices.known.get(dev)
        resources = known.device.resources if known is not None else ()
        mine = {
            r: lease for r in resources if (lease := most_specific(self._cut, child_resource(r, METADATA))) is not None
        }
        self._devices_by_lease.put(dev, mine.values())
        if known is None or not mine:
            self._promises.pop(dev, None)
            return
        disks = dict.fromkeys(
            disk.name for lun in sorted({r.lun for r in mine}) for disk in self._cut_checks.paths_and_maps(lun)
        )
        self._promises[dev] = promise_text(Promise(str(dev), known.device.name, tuple(map(str, mine)), tuple(disks)))

    def _is_leased(self, device: Device) -> bool:
        return bool(device.resources) and all(most_specific(self._held, r) is not None for r in device.resources)


def _read_armed_before(run_dir: Path) -> dict[ResourceId, Guarantee]:
    """Read what an earlier daemon has armed. Raises OSError, after which the next read may succeed."""
    try:
        return {ResourceId.parse(name): Guarantee(promised) for name, promised in read_armed(run_dir).items()}
    except ValueError as error:  # the daemon still has to serve local disks, and its status
        log.critical("cannot read the promises of the previous daemon: %s", error)
        return {}


def _relies_on_file(held: OwnLease) -> bool:
    return held.guard_state is GuardLeaseState.LIVE and held.lease.guarantee in SELF_FENCING
