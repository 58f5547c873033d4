# SPDX-License-Identifier: GPL-2.0-or-later
"""Computes the list of the hold.

It has the policy's masks, and before them the exceptions that the daemon has found.

A disk that is absent keeps its entries, because the daemon starts before the network brings its disks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

from enforcer.boot.fstab.layers import VOLUME
from enforcer.boot.hold import masks, udev
from enforcer.boot.hold.hold_list import LIST, DeviceKeys, HoldList, HoldVerdict, dashed, parse, pattern
from enforcer.boot.hold.members import MemberKind
from enforcer.boot.hold.survey import EnforcedStack, HoldSurvey, as_device
from enforcer.linux.distribution import read_text_or_empty
from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.policy.rules import can_refuse
from enforcer.storage import sysfs
from enforcer.storage.pools import md

FREE, HOLD, HIDE = HoldVerdict.FREE, HoldVerdict.HOLD, HoldVerdict.HIDE
_MAX_ABSENT = 256  # local disks that are remembered; the volumes of pods come and go for ever


@dataclass(frozen=True, slots=True)
class RememberedDisk:
    """One remembered disk: its names as the rules see them, and its entries in the list."""

    lun: str
    names: tuple[str, ...]
    volume_names: tuple[str, ...]  # of an enforced volume on it
    entries: HoldList


class HoldMemory(NamedTuple):
    """The entries of the list that are kept while a device is absent."""

    disks: Mapping[str, RememberedDisk]  # by the key of the whole disk, or else by its content name
    own: Mapping[str, HoldList]  # by the path of a device that the system needs

    def held_luns(self) -> set[str]:
        return {disk.lun for disk in self.disks.values() if not _is_free(disk)}

    def as_json(self) -> dict[str, object]:
        def short(entries: HoldList) -> dict[str, object]:
            return {name: value for name, value in asdict(entries).items() if value}

        disks = {key: {**asdict(disk), "entries": short(disk.entries)} for key, disk in self.disks.items()}
        return {"disks": disks, "own": {path: short(entries) for path, entries in self.own.items()}}


def parse_memory(stored: Mapping[str, Any]) -> HoldMemory:
    """Read what ``HoldMemory.as_json`` has written. If that is damaged, the daemon relearns what it can see."""

    def words(found: Iterable[object]) -> tuple[str, ...]:
        return tuple(map(str, found))

    def entries(found: Mapping[str, Any]) -> HoldList:
        read = HoldList(**{name: words(found.get(name, ())) for name in asdict(HoldList())})
        return replace(read, rules=tuple(rule for rule in read.rules if rule.partition(":")[0] in (FREE, HOLD, HIDE)))

    try:
        disks = {
            key: RememberedDisk(
                str(each["lun"]), words(each["names"]), words(each["volume_names"]), entries(each["entries"])
            )
            for key, each in stored["disks"].items()
        }
        return HoldMemory(disks, {path: entries(each) for path, each in stored["own"].items()})
    except (LookupError, TypeError, AttributeError):
        return HoldMemory({}, {})


def merge(parts: Iterable[HoldList]) -> HoldList:
    parts = [*parts]
    return HoldList(
        **{name: tuple(dict.fromkeys(x for each in parts for x in getattr(each, name))) for name in asdict(HoldList())}
    )


class HoldPlan:
    """Computes the list of the hold from a survey.

    The results are ``listing`` and ``memory``.
    """

    def __init__(
        self, survey: HoldSurvey, before: HoldMemory, facts: Callable[[str], PolicyFacts], new: Set[str]
    ) -> None:
        """Compute the list.

        ``facts(lun)`` returns what is known of an absent LUN. ``new`` has the LUNs that appeared after the store's last
        answer.
        """
        self._survey, self._facts = survey, facts
        self._masks = HoldList(tuple(masks.rules_of(survey.policy)), unseen=("yes",) * can_refuse(survey.policy))
        own = {key: entries for key, entries in before.own.items() if survey.still_needs(key)}
        own |= {path: self._system_entries({device.dev, *device.below}, path) for path, device in survey.own.items()}
        unheld = (f"{FREE}:uuid/{pattern(layer.uuid)}" for layer in survey.unheld if layer.kind != VOLUME)
        system = merge([*own.values(), self._system_entries(survey.exempt), HoldList(tuple(sorted(unheld)))])
        on_disk: dict[str, list[Device]] = {}
        for device in survey.on_disks:
            if key := self._key(device.dev):
                on_disk.setdefault(key, []).append(device)
        disks = {key: self._present_disk(key, devices) for key, devices in on_disk.items()}
        # Another node may have had a new disk for long, so only the store can prove that it is local.
        self.unproven = {key for key, x in disks.items() if x.lun in new and key not in before.disks and _is_free(x)}
        self.unproven |= {key for key, x in disks.items() if _is_free(x) and any(map(self._awaits_claim, on_disk[key]))}
        disks = {key: disk for key, disk in disks.items() if key not in self.unproven}
        self._add_private(disks)
        self._by_disk = HoldList(merge([system, *(disk.entries for disk in disks.values()), self._masks]).rules)
        of_stacks = self._add_stacks(disks)
        for key, disk in before.disks.items():
            if key not in disks:
                disks[key] = self._absent_disk(key, disk) if disk.entries.rules else disk  # it may be damaged
            elif any(device.dev in survey.unread for device in on_disk[key]):
                disks[key] = _with_entries(disks[key], _content_entries(disk.entries), disk.volume_names)
        absent = {key for key, disk in disks.items() if key not in on_disk and _is_free(disk)}
        forgotten = absent if len(absent) > _MAX_ABSENT else set()
        disks = {key: disk for key, disk in sorted(disks.items()) if disk.entries.rules and key not in forgotten}
        self.memory = HoldMemory(disks, dict(sorted(own.items())))
        of_disks = (disk.entries for disk in disks.values())
        self._without_key, private = self._judge_without_key()
        self.listing = merge([system, *of_disks, *of_stacks, private, self._masks])

    def is_free(self, dev: DevNum) -> bool | None:
        """Return True if udev starts what lies on a device.

        Returns None until the daemon can judge its disks.
        """
        survey = self._survey
        if dev not in survey.devices:
            return None
        places = [survey.device_keys(each) for each in (dev, *survey.devices[dev].device.below)]
        if survey.devices[dev].facts.uncompared or any(
            _whole_disk_key(place.disk) in self.unproven for place in places
        ):
            return None
        return self._without_key.get(dev, True) and all(self.listing.verdict(place) is FREE for place in places)

    def _key(self, dev: DevNum) -> str:
        """Return the key under which a device's disk is remembered.

        The script knows no content name, so only UUIDs hold such a disk.
        """
        survey = self._survey
        names = (each.lun for each in survey.devices[dev].device.resources if is_content_name(each.lun))
        return (_whole_disk_key(survey.keys[dev]) or next(names, "")) if dev in survey.keys else ""

    def _awaits_claim(self, device: Device) -> bool:
        survey, facts = self._survey, self._survey.devices[device.dev].facts
        waits = facts.may_prove_private and device.dev not in survey.exempt
        return waits and survey.enforces(device, replace(facts, unproven=True))

    def _add_private(self, disks: dict[str, RememberedDisk]) -> None:
        """Give each local disk the UUIDs of all that lies on it."""
        survey, on_lun = self._survey, dict[str, list[DevNum]]()
        for dev, (device, facts) in survey.devices.items():
            for resource in () if facts.seen_by else device.resources:
                on_lun.setdefault(resource.lun, []).append(dev)
        for key, disk in disks.items():
            if self._masks.unseen and _is_free(disk):
                uuids = {*map(self._uuid, on_lun.get(disk.lun, ()))} - {""}
                disks[key] = _with_entries(disk, HoldList(private=tuple(sorted(uuids))), ())

    def _judge_without_key(self) -> tuple[dict[DevNum, bool | None], HoldList]:
        """Find and list the local members of stacks on the disks that the script cannot name.

        The script holds all others there. A member gets None until its disk is compared, unless it is listed already.
        """
        survey = self._survey
        keyless = {dev for dev, key in survey.keys.items() if not key}
        keyless |= {dev for dev, (x, _) in survey.devices.items() if x.problem and x.unidentified}  # as on SAS
        if not (keyless and self._masks.unseen):
            return {}, HoldList()
        before = {*parse(read_text_or_empty(survey.root / LIST)).private}

        def is_local(device: Device, facts: PolicyFacts) -> bool | None:
            if device.dev in survey.exempt:
                return True
            if (guarding := decide_guard(survey.policy, device, facts)).guarded and not guarding.audit:
                return None if facts.may_prove_private else False
            return None if self._awaits_claim(device) and self._uuid(device.dev) not in before else True

        above = (dev for dev, (x, _) in survey.devices.items() if not keyless.isdisjoint((dev, *x.below)))
        members = {dev: uuid for dev in above if udev.is_member(survey.root, dev) and (uuid := self._uuid(dev))}
        judged = {dev: is_local(*survey.devices[dev]) for dev in members}
        private = {uuid for dev, uuid in members.items() if judged[dev]}
        # A boot starts the daemon beside udev.
        if not all(udev.read_record(survey.root, dev).properties for dev in keyless):
            private |= before.difference(members.values())
        return judged, HoldList(private=tuple(sorted(private)))

    def _uuid(self, dev: DevNum) -> str:
        return pattern(udev.read_record(self._survey.root, dev).properties.get("ID_FS_UUID_ENC", ""))

    def _default_verdict(self, key: str) -> HoldVerdict | None:
        """Return the verdict that a disk gets without an entry of its own, or None if it would count as unseen."""
        return self._masks.by_rule(DeviceKeys(key)) or (None if self._masks.unseen else FREE)

    def _verdict(self, device: Device) -> HoldVerdict:
        survey = self._survey
        return HOLD if device.dev not in survey.exempt and survey.enforces(*survey.devices[device.dev]) else FREE

    def _present_disk(self, key: str, devices: list[Device]) -> RememberedDisk:
        """Compute the entries of a disk that is present.

        The verdict for a whole disk also covers the partitions that another node may add.
        """
        if is_content_name(key):
            return RememberedDisk(key, (), (), HoldList())
        whole = min(devices, key=lambda device: device.start or 0)
        default = HOLD if self._survey.enforces(*self._survey.devices[whole.dev]) else FREE
        wanted = {self._survey.keys[device.dev]: HOLD for device in devices}
        # Disks may share one identity, and then the system's must win.
        wanted |= {self._survey.keys[device.dev]: FREE for device in devices if self._verdict(device) is FREE}
        rules = self._default_rules(key, default)
        differing = (
            f"{verdict}:{_exact_pattern(each)}"
            for each, verdict in sorted(wanted.items())
            if verdict is not (default if rules else self._default_verdict(each))
        )
        rules = (*differing, *rules)
        names = tuple(name for name in whole.aliases if name != whole.name and not name.startswith("/dev/"))
        return RememberedDisk(whole.resources[0].lun if whole.resources else "", names, (), HoldList(rules))

    def _default_rules(self, key: str, verdict: HoldVerdict) -> tuple[str, ...]:
        is_needed = verdict is not self._default_verdict(key)
        return (f"{verdict}:{pattern(key.rsplit('/', 2)[0])}/*/*",) if is_needed else ()

    def _absent_disk(self, key: str, disk: RememberedDisk) -> RememberedDisk:
        """Judge an absent disk by the current policy, so that it leaves the list with its rule."""
        transport, facts = key.rpartition("/")[2], self._facts(disk.lun)
        device = Device(DevNum(0, 0), "", (ResourceId(disk.lun),), disk.names, attached_by=transport)
        default = HOLD if self._survey.enforces(device, facts) else FREE
        is_unclaimed = default is HOLD and not self._survey.enforces(device, replace(facts, unproven=False))
        if is_content_name(key):
            return disk if default is HOLD and not self._has_returned(disk) else replace(disk, entries=HoldList())
        if is_unclaimed and (_is_free(disk) or not (disk.volume_names or _content_entries(disk.entries).rules)):
            return replace(disk, entries=HoldList())  # it returns as a new disk, which starts once it is private
        has_volumes = disk.volume_names and self._survey.enforces(replace(device, aliases=disk.volume_names), facts)
        if default is FREE and not has_volumes:
            return replace(disk, entries=HoldList(self._default_rules(key, FREE), private=disk.entries.private))
        kept = tuple(rule for rule in disk.entries.rules if not rule.endswith("/*/*"))
        return replace(
            disk, entries=replace(disk.entries, rules=(*kept, *self._default_rules(key, default)), private=())
        )

    def _has_returned(self, disk: RememberedDisk) -> bool:
        """Return True if a disk is here without its content name.

        Its present verdict then decides.
        """
        survey = self._survey
        judged = (each for each in survey.on_disks if not survey.devices[each.dev].facts.may_prove_private)
        uuids = (udev.read_record(survey.root, each.dev).properties.get("ID_FS_UUID_ENC", "") for each in judged)
        return any(disk.entries.by_rule(DeviceKeys(uuid=uuid)) for uuid in uuids)

    def _add_stacks(self, disks: dict[str, RememberedDisk]) -> list[HoldList]:
        """Give the disks the entries of their stacks, and return all of those."""
        found = []
        for stack in self._survey.stacks:
            found.append(entries := self._stack_entries(stack))
            for dev in stack.members:
                if (key := self._key(dev)) in disks and entries.rules:
                    device = self._survey.devices[dev].device
                    names = (as_device(device, stack.name, each).aliases for each in stack.enforced)
                    disks[key] = _with_entries(disks[key], entries, next(names, ()))
        return found

    def _stack_entries(self, stack: EnforcedStack) -> HoldList:
        """Return the entries of a stack.

        It needs some only if the verdicts of its disks do not suffice. md can start on any member.
        """
        survey = self._survey
        places = [survey.device_keys(dev) for dev in stack.members if not survey.volume(dev)]
        uuids = {each.uuid for each in places}
        unseen = {*map(dashed, stack.metadata.group.disks)} - uuids if stack.metadata else set()
        is_covered = all(self._by_disk.verdict(each) is HOLD for each in places)
        if is_covered and not (stack.kind is MemberKind.MD or stack.exempt or unseen):
            return HoldList()
        rules = tuple(f"{HIDE if stack.exempt else HOLD}:uuid/{pattern(uuid)}" for uuid in sorted(uuids | unseen))
        if stack.metadata is None:
            return HoldList(rules)
        group = stack.metadata.group
        free = (f"{FREE}:lvm/{pattern(group.uuid + each.uuid)}*" for each in stack.exempt)
        own = {each.lv for each in survey.own_volumes}
        return HoldList(
            (*rules, *free, f"{HOLD}:lvm/{pattern(group.uuid)}*"),
            exempt=tuple(dashed(each.uuid) for each in stack.exempt if each.uuid not in own),
            groups=(dashed(group.uuid),) if stack.exempt else (),
        )

    def _system_entries(self, devices: Set[DevNum], *known: str) -> HoldList:
        """Return the entries that free the system's devices.

        Its stacks are named by their UUIDs too, so that they also start with a disk that they get later.
        """
        survey = self._survey
        present = [dev for dev in devices if dev in survey.devices]
        volumes = sorted(filter(None, map(survey.volume, present)))
        patterns = {
            *(_exact_pattern(key) for dev in present if (key := survey.keys.get(dev))),
            *(f"uuid/{uuid}" for dev in present if (uuid := array_uuid(survey, dev))),
            *(f"lvm/{pattern(each.vg + each.lv)}*" for each in volumes),
        }
        return HoldList(
            tuple(f"{FREE}:{each}" for each in sorted(patterns)),
            system=tuple(dashed(each.lv) for each in volumes),
            groups=tuple(dashed(each.vg) for each in volumes),
            known=known,
        )


def array_uuid(survey: HoldSurvey, dev: DevNum) -> str:
    """Return the UUID of a running md array as blkid prints it for the members, or ""."""
    with contextlib.suppress(sysfs.Unreadable, ValueError):
        if survey.devices[dev].device.name.startswith("md") and (
            array := md.array_in(survey.root / f"sys/dev/block/{dev}/md")
        ):
            return "-".join((array.id[:8], array.id[8:12], array.id[12:16], array.id[16:20], array.id[20:]))
    return ""


def _is_free(disk: RememberedDisk) -> bool:
    return bool(disk.entries.rules) and all(rule.startswith(FREE) for rule in disk.entries.rules)


def _exact_pattern(key: str) -> str:
    name, partition, _ = key.rsplit("/", 2)
    return f"{pattern(name)}/{partition}/*"


def _whole_disk_key(key: str) -> str:
    return "{0}/0/{2}".format(*key.rsplit("/", 2)) if key else ""


def _content_entries(entries: HoldList) -> HoldList:
    return replace(entries, rules=tuple(rule for rule in entries.rules if rule[5:].startswith(("uuid/", "lvm/"))))


def _with_entries(disk: RememberedDisk, entries: HoldList, volume_names: tuple[str, ...]) -> RememberedDisk:
    return replace(disk, volume_names=disk.volume_names or volume_names, entries=merge([disk.entries, entries]))
