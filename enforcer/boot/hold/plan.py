# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes the list of the hold. It has the policy's masks, and before them all that the daemon has seen to differ.

A disk that is absent keeps its entries, because the daemon starts before the network brings its disks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

from enforcer.boot.fstab.layers import VOLUME
from enforcer.boot.hold import masks, udev
from enforcer.boot.hold.listing import LIST, Listing, Place, Verdict, dashed, parse, pattern
from enforcer.boot.hold.members import Kind
from enforcer.boot.hold.survey import Stack, Survey, as_device
from enforcer.linux.distribution import text_of
from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.policy.engine import Facts, guards
from enforcer.policy.rules import can_refuse
from enforcer.storage import sysfs
from enforcer.storage.pools import md

FREE, HOLD, HIDE = Verdict.FREE, Verdict.HOLD, Verdict.HIDE
_MOST_ABSENT = 256  # local disks that are remembered; the volumes of pods come and go for ever


@dataclass(frozen=True, slots=True)
class Disk:
    """The memory of one disk: how the rules see it, and its share of the list."""

    lun: str
    names: tuple[str, ...]
    volume_names: tuple[str, ...]  # of an enforced volume on it
    entries: Listing


class Memory(NamedTuple):
    """The shares of the list that outlast the absence of a device."""

    disks: Mapping[str, Disk]  # by the key of the whole disk, or else by its content name
    own: Mapping[str, Listing]  # by the path of a device that the system needs

    def held_luns(self) -> set[str]:
        return {disk.lun for disk in self.disks.values() if not _is_free(disk)}

    def as_json(self) -> dict[str, object]:
        def short(entries: Listing) -> dict[str, object]:
            return {name: value for name, value in asdict(entries).items() if value}

        disks = {key: {**asdict(disk), "entries": short(disk.entries)} for key, disk in self.disks.items()}
        return {"disks": disks, "own": {path: short(entries) for path, entries in self.own.items()}}


def memory_from(stored: Mapping[str, Any]) -> Memory:
    """Read what ``Memory.as_json`` has written. If that is damaged, the daemon learns anew what it can see."""

    def words(found: Iterable[object]) -> tuple[str, ...]:
        return tuple(map(str, found))

    def entries(found: Mapping[str, Any]) -> Listing:
        read = Listing(**{name: words(found.get(name, ())) for name in asdict(Listing())})
        return replace(read, rules=tuple(rule for rule in read.rules if rule.partition(":")[0] in (FREE, HOLD, HIDE)))

    try:
        disks = {
            key: Disk(str(each["lun"]), words(each["names"]), words(each["volume_names"]), entries(each["entries"]))
            for key, each in stored["disks"].items()
        }
        return Memory(disks, {path: entries(each) for path, each in stored["own"].items()})
    except (LookupError, TypeError, AttributeError):
        return Memory({}, {})


def joined(parts: Iterable[Listing]) -> Listing:
    parts = [*parts]
    return Listing(
        **{name: tuple(dict.fromkeys(x for each in parts for x in getattr(each, name))) for name in asdict(Listing())}
    )


class Plan:
    """``listing`` and ``memory`` are the result."""

    def __init__(self, survey: Survey, before: Memory, facts: Callable[[str], Facts], new: Set[str]) -> None:
        """``facts(lun)``: what is known of an absent LUN. ``new``: LUNs that came after the store's last answer."""
        self._survey, self._facts = survey, facts
        self._masks = Listing(tuple(masks.rules_of(survey.policy)), unseen=("yes",) * can_refuse(survey.policy))
        own = {key: entries for key, entries in before.own.items() if survey.still_needs(key)}
        own |= {path: self._of_system({device.dev, *device.below}, path) for path, device in survey.own.items()}
        unheld = (f"{FREE}:uuid/{pattern(layer.uuid)}" for layer in survey.unheld if layer.kind != VOLUME)
        system = joined([*own.values(), self._of_system(survey.exempt), Listing(tuple(sorted(unheld)))])
        on_disk: dict[str, list[Device]] = {}
        for device in survey.on_disks:
            if key := self._key(device.dev):
                on_disk.setdefault(key, []).append(device)
        disks = {key: self._present(key, devices) for key, devices in on_disk.items()}
        # Another node may have had a new disk for long, so only the store can prove that it is local.
        self.unproven = {key for key, x in disks.items() if x.lun in new and key not in before.disks and _is_free(x)}
        self.unproven |= {key for key, x in disks.items() if _is_free(x) and any(map(self._awaits_claim, on_disk[key]))}
        disks = {key: disk for key, disk in disks.items() if key not in self.unproven}
        self._add_private(disks)
        self._by_disk = Listing(joined([system, *(disk.entries for disk in disks.values()), self._masks]).rules)
        of_stacks = self._add_stacks(disks)
        for key, disk in before.disks.items():
            if key not in disks:
                disks[key] = self._absent(key, disk) if disk.entries.rules else disk  # it may be damaged
            elif any(device.dev in survey.unread for device in on_disk[key]):
                disks[key] = _with(disks[key], _of_content(disk.entries), disk.volume_names)
        absent = {key for key, disk in disks.items() if key not in on_disk and _is_free(disk)}
        forgotten = absent if len(absent) > _MOST_ABSENT else set()
        disks = {key: disk for key, disk in sorted(disks.items()) if disk.entries.rules and key not in forgotten}
        self.memory = Memory(disks, dict(sorted(own.items())))
        of_disks = (disk.entries for disk in disks.values())
        self._without_key, private = self._judge_without_key()
        self.listing = joined([system, *of_disks, *of_stacks, private, self._masks])

    def is_free(self, dev: DevNum) -> bool | None:
        """Tell whether udev starts what lies on a device. Returns None until the daemon can judge its disks."""
        survey = self._survey
        if dev not in survey.devices:
            return None
        places = [survey.place(each) for each in (dev, *survey.devices[dev].device.below)]
        if survey.devices[dev].facts.uncompared or any(_whole(place.disk) in self.unproven for place in places):
            return None
        return self._without_key.get(dev, True) and all(self.listing.verdict(place) is FREE for place in places)

    def _key(self, dev: DevNum) -> str:
        """Name the memory of a device's disk. The script knows no content name, so only UUIDs hold such a disk."""
        survey = self._survey
        names = (each.lun for each in survey.devices[dev].device.resources if is_content_name(each.lun))
        return (_whole(survey.keys[dev]) or next(names, "")) if dev in survey.keys else ""

    def _awaits_claim(self, device: Device) -> bool:
        survey, facts = self._survey, self._survey.devices[device.dev].facts
        waits = facts.may_prove_private and device.dev not in survey.exempt
        return waits and survey.enforces(device, replace(facts, unproven=True))

    def _add_private(self, disks: dict[str, Disk]) -> None:
        """Give each local disk the UUIDs of all that lies on it."""
        survey, on_lun = self._survey, dict[str, list[DevNum]]()
        for dev, (device, facts) in survey.devices.items():
            for resource in () if facts.seen_by else device.resources:
                on_lun.setdefault(resource.lun, []).append(dev)
        for key, disk in disks.items():
            if self._masks.unseen and _is_free(disk):
                uuids = {*map(self._uuid, on_lun.get(disk.lun, ()))} - {""}
                disks[key] = _with(disk, Listing(private=tuple(sorted(uuids))), ())

    def _judge_without_key(self) -> tuple[dict[DevNum, bool | None], Listing]:
        """Tell which members of stacks are local on the disks that the script cannot name, and list those.

        The script holds all others there. A member gets None until its disk is compared, unless it is listed already.
        """
        survey = self._survey
        keyless = {dev for dev, key in survey.keys.items() if not key}
        keyless |= {dev for dev, (x, _) in survey.devices.items() if x.problem and x.unidentified}  # as on SAS
        if not (keyless and self._masks.unseen):
            return {}, Listing()
        before = {*parse(text_of(survey.root / LIST)).private}

        def is_local(device: Device, facts: Facts) -> bool | None:
            if device.dev in survey.exempt:
                return True
            if (guarding := guards(survey.policy, device, facts)).guarded and not guarding.audit:
                return None if facts.may_prove_private else False
            return None if self._awaits_claim(device) and self._uuid(device.dev) not in before else True

        above = (dev for dev, (x, _) in survey.devices.items() if not keyless.isdisjoint((dev, *x.below)))
        members = {dev: uuid for dev in above if udev.is_member(survey.root, dev) and (uuid := self._uuid(dev))}
        judged = {dev: is_local(*survey.devices[dev]) for dev in members}
        private = {uuid for dev, uuid in members.items() if judged[dev]}
        if not all(udev.record(survey.root, dev).properties for dev in keyless):  # a boot starts the daemon beside udev
            private |= before.difference(members.values())
        return judged, Listing(private=tuple(sorted(private)))

    def _uuid(self, dev: DevNum) -> str:
        return pattern(udev.record(self._survey.root, dev).properties.get("ID_FS_UUID_ENC", ""))

    def _masked(self, key: str) -> Verdict | None:
        """Return the verdict that a disk gets without an entry of its own, or None if it would count as unseen."""
        return self._masks.by_rule(Place(key)) or (None if self._masks.unseen else FREE)

    def _verdict(self, device: Device) -> Verdict:
        survey = self._survey
        return HOLD if device.dev not in survey.exempt and survey.enforces(*survey.devices[device.dev]) else FREE

    def _present(self, key: str, devices: list[Device]) -> Disk:
        """The verdict for a whole disk also covers the partitions that another node may add."""
        if is_content_name(key):
            return Disk(key, (), (), Listing())
        whole = min(devices, key=lambda device: device.start or 0)
        default = HOLD if self._survey.enforces(*self._survey.devices[whole.dev]) else FREE
        wanted = {self._survey.keys[device.dev]: HOLD for device in devices}
        # Disks may share one identity, and then the system's must win.
        wanted |= {self._survey.keys[device.dev]: FREE for device in devices if self._verdict(device) is FREE}
        rules = self._default(key, default)
        differing = (
            f"{verdict}:{_exactly(each)}"
            for each, verdict in sorted(wanted.items())
            if verdict is not (default if rules else self._masked(each))
        )
        rules = (*differing, *rules)
        names = tuple(name for name in whole.aliases if name != whole.name and not name.startswith("/dev/"))
        return Disk(whole.resources[0].lun if whole.resources else "", names, (), Listing(rules))

    def _default(self, key: str, verdict: Verdict) -> tuple[str, ...]:
        is_needed = verdict is not self._masked(key)
        return (f"{verdict}:{pattern(key.rsplit('/', 2)[0])}/*/*",) if is_needed else ()

    def _absent(self, key: str, disk: Disk) -> Disk:
        """Judge it by today's policy, so that it leaves the list with its rule."""
        transport, facts = key.rpartition("/")[2], self._facts(disk.lun)
        device = Device(DevNum(0, 0), "", (ResourceId(disk.lun),), disk.names, attached_by=transport)
        default = HOLD if self._survey.enforces(device, facts) else FREE
        is_unclaimed = default is HOLD and not self._survey.enforces(device, replace(facts, unproven=False))
        if is_content_name(key):
            return disk if default is HOLD and not self._is_back(disk) else replace(disk, entries=Listing())
        if is_unclaimed and (_is_free(disk) or not (disk.volume_names or _of_content(disk.entries).rules)):
            return replace(disk, entries=Listing())  # it returns as a new disk, which starts once it is private
        has_volumes = disk.volume_names and self._survey.enforces(replace(device, aliases=disk.volume_names), facts)
        if default is FREE and not has_volumes:
            return replace(disk, entries=Listing(self._default(key, FREE), private=disk.entries.private))
        kept = tuple(rule for rule in disk.entries.rules if not rule.endswith("/*/*"))
        return replace(disk, entries=replace(disk.entries, rules=(*kept, *self._default(key, default)), private=()))

    def _is_back(self, disk: Disk) -> bool:
        """Tell whether a disk is here without its content name. Its present verdict then decides."""
        survey = self._survey
        judged = (each for each in survey.on_disks if not survey.devices[each.dev].facts.may_prove_private)
        uuids = (udev.record(survey.root, each.dev).properties.get("ID_FS_UUID_ENC", "") for each in judged)
        return any(disk.entries.by_rule(Place(uuid=uuid)) for uuid in uuids)

    def _add_stacks(self, disks: dict[str, Disk]) -> list[Listing]:
        """Give the disks the entries of their stacks, and return all of those."""
        found = []
        for stack in self._survey.stacks:
            found.append(entries := self._of_stack(stack))
            for dev in stack.members:
                if (key := self._key(dev)) in disks and entries.rules:
                    device = self._survey.devices[dev].device
                    names = (as_device(device, stack.name, each).aliases for each in stack.enforced)
                    disks[key] = _with(disks[key], entries, next(names, ()))
        return found

    def _of_stack(self, stack: Stack) -> Listing:
        """A stack needs entries only if the verdicts of its disks do not say it all. md can start on any member."""
        survey = self._survey
        places = [survey.place(dev) for dev in stack.members if not survey.volume(dev)]
        uuids = {each.uuid for each in places}
        unseen = {*map(dashed, stack.metadata.group.disks)} - uuids if stack.metadata else set()
        is_covered = all(self._by_disk.verdict(each) is HOLD for each in places)
        if is_covered and not (stack.kind is Kind.MD or stack.exempt or unseen):
            return Listing()
        rules = tuple(f"{HIDE if stack.exempt else HOLD}:uuid/{pattern(uuid)}" for uuid in sorted(uuids | unseen))
        if stack.metadata is None:
            return Listing(rules)
        group = stack.metadata.group
        free = (f"{FREE}:lvm/{pattern(group.uuid + each.uuid)}*" for each in stack.exempt)
        own = {each.lv for each in survey.own_volumes}
        return Listing(
            (*rules, *free, f"{HOLD}:lvm/{pattern(group.uuid)}*"),
            exempt=tuple(dashed(each.uuid) for each in stack.exempt if each.uuid not in own),
            groups=(dashed(group.uuid),) if stack.exempt else (),
        )

    def _of_system(self, devices: Set[DevNum], *known: str) -> Listing:
        """Name the system's stacks by their UUIDs too, so that they start also with a disk that they get later."""
        survey = self._survey
        present = [dev for dev in devices if dev in survey.devices]
        volumes = sorted(filter(None, map(survey.volume, present)))
        patterns = {
            *(_exactly(key) for dev in present if (key := survey.keys.get(dev))),
            *(f"uuid/{uuid}" for dev in present if (uuid := array_uuid(survey, dev))),
            *(f"lvm/{pattern(each.vg + each.lv)}*" for each in volumes),
        }
        return Listing(
            tuple(f"{FREE}:{each}" for each in sorted(patterns)),
            system=tuple(dashed(each.lv) for each in volumes),
            groups=tuple(dashed(each.vg) for each in volumes),
            known=known,
        )


def array_uuid(survey: Survey, dev: DevNum) -> str:
    """Return the UUID of a running md array as blkid prints it for the members, or ""."""
    with contextlib.suppress(sysfs.Unreadable, ValueError):
        if survey.devices[dev].device.name.startswith("md") and (
            array := md.array_in(survey.root / f"sys/dev/block/{dev}/md")
        ):
            return "-".join((array.id[:8], array.id[8:12], array.id[12:16], array.id[16:20], array.id[20:]))
    return ""


def _is_free(disk: Disk) -> bool:
    return bool(disk.entries.rules) and all(rule.startswith(FREE) for rule in disk.entries.rules)


def _exactly(key: str) -> str:
    name, partition, _ = key.rsplit("/", 2)
    return f"{pattern(name)}/{partition}/*"


def _whole(key: str) -> str:
    return "{0}/0/{2}".format(*key.rsplit("/", 2)) if key else ""


def _of_content(entries: Listing) -> Listing:
    return replace(entries, rules=tuple(rule for rule in entries.rules if rule[5:].startswith(("uuid/", "lvm/"))))


def _with(disk: Disk, entries: Listing, volume_names: tuple[str, ...]) -> Disk:
    return replace(disk, volume_names=disk.volume_names or volume_names, entries=joined([disk.entries, entries]))
