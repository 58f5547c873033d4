# SPDX-License-Identifier: GPL-2.0-or-later
"""Looks at block devices in sysfs, and hands what it finds to the classifier.

A device is looked at when the kernel tells of it, or when somebody wants to use it. Many devices are looked at in a
thread. Looks are numbered, so that a slow one never replaces what a later one has found.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.classifier import Classifier
from enforcer.daemon.devices.guard.guarded_swap import GuardedSwap
from enforcer.daemon.devices.known import Known
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage.dmtable import DmTable
from enforcer.storage.identity.resolve import Generation, Identities
from enforcer.storage.identity.system import SystemDevices

log = logging.getLogger(__name__)
LOOKS = 20  # devices that a thread looks at before they are judged
TRIES = 3  # looks at a device that changes meanwhile
_MD_MAJOR = 9
Describe = Callable[[Sequence[DevNum]], list[tuple[Generation, Device]]]


class Scanner:
    """Finds out what devices are now. ``system(guarded=...)`` finds what the node itself lives on."""

    def __init__(
        self,
        catalogue: Catalogue,
        classifier: Classifier,
        tables: Tables,
        identities: Identities,
        system: Callable[..., SystemDevices],
        swap: GuardedSwap,
    ) -> None:
        self._catalogue = catalogue
        self._classifier = classifier
        self._tables = tables
        self._identities = identities
        self._find_system = system
        self._swap = swap
        self._looks = 0
        self._renamed = False  # a disk has another name than when it was classified

    @property
    def looks(self) -> int:
        """The number of the latest look that has begun."""
        return self._looks

    def has_found_since(self, dev: DevNum, look: int) -> bool:
        """Tell whether a look that began after this one has found the device guarded, and without a problem."""
        known = self._catalogue.known.get(dev)
        if known is None or known.device.problem or not known.guarding.guarded or self._classifier.is_loading(dev):
            return False
        return self._catalogue.last_look.get(dev, 0) > look

    def find_system(self) -> set[DevNum]:
        """Find out anew what the system lives on. Devices of which that has changed: they are to be looked at.

        It may wait for an automount: not for the loop.
        """
        found = self._find_system(guarded=self._swap.was_guarded)
        self._swap.looked(at_everything=not found.unresolved)
        before, now = dict(self._identities.system), dict(found.reasons)
        if before == now:
            return set()
        for sentence in found.unresolved:
            log.warning("system devices: %s", sentence)
        self._identities.system = found.reasons
        return {dev for dev in before.keys() | now.keys() if before.get(dev) != now.get(dev)}

    def rescan(self) -> None:
        """At start: system devices, given names, every block device, the whole table."""
        self.find_system()
        self._identities.learn_all()
        self.reclassify()

    def learn_names(self) -> None:
        """Read disks that may have a given name. It takes as long as they do, so it is not for the loop."""
        if self._identities.learn():
            self._renamed = True

    async def apply_names(self) -> None:
        """Look at everything anew if a name has changed since."""
        if self._renamed:
            self._renamed = False
            await self.look_again()

    def reclassify(self) -> None:
        """Look at every block device anew, and write the whole table. It takes long: not for the loop."""
        there = self._identities.devices()
        for dev in there:
            self.classify(dev)
        self._only(there)

    async def look_again(self, lun: str | None = None) -> None:
        """The same beside other work. ``lun``: only at what lies on this LUN, and at devices that are new."""
        there = await asyncio.to_thread(self._identities.devices)
        self._only(there)
        if lun is not None:
            on_it = {device.dev for device in self._catalogue.on_lun(lun)}
            there = tuple(dev for dev in there if dev in on_it or dev not in self._catalogue.known)
        await self.look_at(there)

    async def look_at(self, devices: Collection[DevNum]) -> None:
        """Look at these devices anew, in a thread. One that changes meanwhile is left out: an event tells of it."""
        wanted = list(devices)
        for begin in range(0, len(wanted), LOOKS):
            some = wanted[begin : begin + LOOKS]
            found = await self._look(some, self._identities.together)
            # The first open of a started array changes its sequence number, and no event tells of that
            # (md_check_events in drivers/md/md.c).
            if arrays := [dev for dev in some if dev not in found and dev.major == _MD_MAJOR]:
                await self._look(arrays, self._identities.together)

    async def find(self, devices: Sequence[DevNum]) -> tuple[Device, ...]:
        """What these devices are now, for somebody who wants to use them.

        It may wait for a new disk, or for a lock of its driver. A device may be there only once it is opened.
        """
        found = dict[DevNum, Device]()
        for _ in range(TRIES):
            if left := [dev for dev in devices if dev not in found]:
                found.update(await self._look(left, self._for_use, opened=True))
        await self.look_at({dev for device in found.values() for dev in device.below if self._outdated(dev, device)})
        return tuple(
            found.get(dev) or Device(dev, str(dev), (), (), problem=f"{dev} kept changing during the scan")
            for dev in devices
        )

    def _outdated(self, dev: DevNum, above: Device) -> bool:
        """True if a device is known under other LUNs than one above it has now. A rescan renames without an event."""
        known = self._catalogue.known.get(dev)
        found = known.found if known is not None else None
        luns = {r.lun for r in above.resources}
        return found is not None and bool(luns) and not luns.issuperset(r.lun for r in found.resources)

    async def _look(
        self, devices: Sequence[DevNum], describe: Describe, *, opened: bool = False
    ) -> dict[DevNum, Device]:
        """Without those that have changed meanwhile: such a number may stand for another device now."""
        withheld = self._classifier.withheld
        for dev in withheld.keys() & devices:
            if not any(loading() for loading in withheld[dev]):
                del withheld[dev]
                self.expect_table(self._catalogue.known[dev].device)
                self._void_looks(dev)
        self._looks += 1
        look, generation = self._looks, self._identities.generation
        looked = await asyncio.to_thread(describe, devices)
        found = dict[DevNum, Device]()
        for before, device in looked:
            dev = device.dev
            if generation(dev) != before or (before is None and not opened):
                continue
            if before is None and dev in self._classifier.gone:
                # It was deleted. To classify it would bring it back for good, because no further event tells of that.
                known = self._catalogue.known.get(dev)
                found[dev] = replace(known.device, problem=device.problem) if known else device
            elif look > self._catalogue.last_look.get(dev, 0):
                self._catalogue.last_look[dev] = look
                found[dev] = self.classify(dev, device).device
            elif dev in self._catalogue.known and not self._classifier.is_loading(dev):
                found[dev] = self._catalogue.known[dev].device  # from a look that began later and was faster
        return found

    def _only(self, there: Collection[DevNum]) -> None:
        """Forget what is not there any more. ``there``: what was a moment ago; more may have come since."""
        for dev in (self._catalogue.known.keys() | self._tables.devices()) - set(there):
            if dev.major and self._identities.generation(dev) is None:  # the others are entries of outdated btrfs
                self._classifier.forget(dev)

    def resolve(self, dev: DevNum) -> Device:
        """What a device is now; may wait for a new disk or for a lock of its driver, so not for the loop."""
        device = self._identities.resolve(dev)
        if not device.problem or not device.unidentified:
            return device
        self.learn_names()  # a caller that comes just after its disk is not refused for that
        return self._identities.resolve(dev)

    def _for_use(self, devices: Sequence[DevNum]) -> list[tuple[Generation, Device]]:
        """The same for several devices."""
        looked = self._identities.together(devices)
        if not any(device.problem and device.unidentified for _, device in looked):
            return looked
        self.learn_names()
        return self._identities.together(devices)

    def classify(self, dev: DevNum, resolved: Device | None = None) -> Known:
        """Resolve one device now and write its entry. What cannot be resolved is guarded, never free."""
        return self._classifier.classify(dev, resolved or self._identities.resolve(dev))

    def map_of(self, table: DmTable) -> Device | None:
        """The map that a table is for, or None if it is not there before its first table. Not for the loop."""
        dev = table.dev or self._identities.dm_device(name=table.name, uuid=table.uuid)
        if dev is None:
            return None
        known = self._catalogue.known.get(dev)
        if known is not None:
            return known.device
        return self._identities.resolve(dev) if self._identities.generation(dev) is not None else None

    def expect_table(self, device: Device | None) -> None:
        """A table is about to be loaded: what its map was says nothing of what it will be."""
        known = self._catalogue.known.get(device.dev) if device is not None else None
        if known is not None and not known.guarding.guarded and not known.device.system:
            self._void_looks(known.device.dev)
            self._classifier.begin_loading(known.device.dev)

    def withhold(self, dev: DevNum, loading: Callable[[], bool]) -> None:
        """Give a known device no unguarded entry until a look that begins when ``loading()`` is false."""
        self._classifier.withheld.setdefault(dev, []).append(loading)
        self._classifier.judge_anew(dev)

    def _void_looks(self, dev: DevNum) -> None:
        """A running look may see the table of before."""
        self._looks += 1
        self._catalogue.last_look[dev] = self._looks
