# SPDX-License-Identifier: GPL-2.0-or-later
"""Lists the names that a disk's hardware offers for it, best first, for each driver.

Each driver has one fixed order of preference and no configuration, because every node must choose alike.
``factory_ids`` decides whether a value identifies anything.

A hypervisor gives one disk to two machines as whatever each is set to, virtio-blk or SCSI. Both show the serial number
that the administrator chose, but virtio-blk only its first 20 bytes. So these bytes name the disk, whatever its driver.
If the disk also has a WWN, that names it. virtio-blk does not show the WWN, so other nodes may know it by the serial.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from enforcer.storage.identity import names, vpd
from enforcer.storage.identity.factory_ids import shipped_with
from enforcer.storage.sysfs import exists, read_bytes, read_text

LOCAL = "local"

#: VIRTIO_BLK_ID_BYTES in include/uapi/linux/virtio_blk.h.
VIRTIO_SERIAL = 20
_FROM_HYPERVISOR = "the serial number that the hypervisor gives"


@dataclass(frozen=True, slots=True)
class NameCandidate:
    """One name that a disk could have."""

    name: str
    source: str  # for people: "page 83h"
    value: str  # the part of it that distinguishes this disk from others of its make

    @property
    def shipped_with(self) -> str:
        """The kind of disks that all have this value, or ""."""
        return shipped_with(self.value)


@dataclass(frozen=True, slots=True)
class IdentityReport:
    """The identities that a disk reports."""

    candidates: tuple[NameCandidate, ...] = ()
    serial: str = ""  # escaped, as reported; "" if none
    older_name: str = ""  # its name by older rules, if not that of the first candidate
    transport: str = ""  # the transport, where only the driver knows it
    virtio_name: str = ""  # what a node calls it that has it as virtio-blk, which shows less

    @property
    def former(self) -> str:
        """Its name by older rules, or "". A node that was not yet upgraded uses it."""
        return self.older_name or (self.candidates[0].name if self.candidates else "")


def read(disk: Path, attached_by: str) -> IdentityReport:
    """Read the identities of the disk with this sysfs directory. Raises Unreadable and VpdError."""
    if disk.name.startswith("nvme"):
        return _read_nvme(disk)
    device = f"{disk}/device"
    if exists(f"{device}/vpd_pg83") or (exists(f"{device}/vendor") and exists(f"{device}/model")):
        return _read_scsi(disk, attached_by)
    if (fsid := read_text(f"{device}/cluster_fsid")) is not None:  # drivers/block/rbd.c
        parts = [read_text(f"{device}/{each}") or "" for each in ("pool_id", "image_id", "current_snap")]
        name = names.lun_name("rbd", fsid, *parts)
        return IdentityReport((NameCandidate(name, "the image in its Ceph cluster", name),), transport="rbd")
    if uid := names.usable_serial(read_text(f"{device}/uid")):  # drivers/s390/block/dasd_devmap.c
        return IdentityReport((NameCandidate(names.lun_name("dasd", uid), "the UID of the volume", uid),), uid)
    if serial := names.usable_serial(read_text(f"{disk}/serial")):  # drivers/block/virtio_blk.c
        return IdentityReport((NameCandidate(names.lun_name("virtio", serial), _FROM_HYPERVISOR, serial),), serial)
    if serial := names.usable_serial(read_text(f"{device}/serial")):  # e.g. drivers/mmc/core/mmc.c
        model = read_text(f"{device}/model") or read_text(f"{device}/name") or ""
        return IdentityReport(
            (NameCandidate(names.lun_name("disk", model, serial), "model and serial number", serial),), serial
        )
    return IdentityReport()


def _read_scsi(disk: Path, attached_by: str) -> IdentityReport:
    device = f"{disk}/device"
    return from_vpd_pages(disk, attached_by, read_bytes(f"{device}/vpd_pg80"), read_bytes(f"{device}/vpd_pg83"))


def from_vpd_pages(disk: Path, attached_by: str, page80: bytes | None, page83: bytes | None) -> IdentityReport:
    """Name a SCSI disk that has these pages of vital product data. Raises Unreadable and VpdError."""
    device = f"{disk}/device"
    try:
        serial = names.usable_serial(vpd.parse_page80(page80)) if page80 else ""
    except vpd.VpdError:
        serial = ""
    designators: tuple[vpd.Designator, ...] = ()
    if page83:
        designators = vpd.parse_page83(page83)
    elif (wwid := read_text(f"{device}/wwid")) and (one := vpd.parse_wwid(wwid)):
        designators = (one,)
    found = list(dict.fromkeys(NameCandidate(each.lun_name, "page 83h", each.value) for each in designators))
    vendor, model = (read_text(f"{device}/{each}") or "" for each in ("vendor", "model"))
    weak = all(each.shipped_with for each in found)
    before = found[0].name if found else ""
    if weak and (page83 or found or attached_by == LOCAL):
        serial = serial or names.usable_serial(read_text(f"{device}/serial"))
        if serial:
            name = names.lun_name("scsi", vendor, model, serial)
            before = before or name
            found.append(NameCandidate(name, "vendor, model and serial number", serial))
        if vendor == "IET" and attached_by == "iscsi":
            found.extend(_target_and_lun(disk))
    as_virtio = ""
    if model == "QEMU HARDDISK" and page80 and (cut := names.usable_serial(vpd.parse_page80(page80, VIRTIO_SERIAL))):
        virtio = NameCandidate(names.lun_name("virtio", cut), _FROM_HYPERVISOR, cut)
        if not any(map(_is_world_wide, found)):
            found.insert(0, virtio)
        elif not virtio.shipped_with:
            as_virtio = virtio.name
    return IdentityReport(tuple(found), serial, before, virtio_name=as_virtio)


def _is_world_wide(candidate: NameCandidate) -> bool:
    return candidate.name.startswith(("wwn-", "eui-")) and not candidate.shipped_with


def _target_and_lun(disk: Path) -> list[NameCandidate]:
    """Name a disk by its iSCSI target and LUN number.

    The name of a target is unique in the world (RFC 7143), and tgt numbers its LUNs alike for everybody.
    """
    real = disk.resolve()
    for above in real.parents:
        if re.fullmatch(r"session\d+", above.name):
            target = read_text(above / "iscsi_session" / above.name / "targetname")
            lun = (disk / "device").resolve().name.rpartition(":")[2]
            if target and lun.isdecimal():
                return [
                    NameCandidate(names.lun_name("iscsi", target, lun), "the name of the target and the LUN", target)
                ]
    return []


def _read_nvme(disk: Path) -> IdentityReport:
    """Read the identities of an NVMe namespace from its attributes.

    They are ``wwid``, ``nguid``, ``eui``, ``uuid`` and ``nsid`` in drivers/nvme/host/sysfs.c.

    The order is NGUID, EUI-64, UUID, then vendor, serial, model and namespace number. The number alone says nothing:
    where the serial number is a constant, each machine counts the disks that it was given.
    """
    serial = names.usable_serial(read_text(f"{disk}/device/serial"))
    found: list[NameCandidate] = []
    for attribute in ("nguid", "eui", "eui64"):
        text = re.sub(r"[\s-]", "", read_text(disk / attribute) or "").lower()
        if _is_eui(text):
            found.append(NameCandidate(f"eui-{text}", "NGUID" if len(text) == 32 else "EUI-64", text))
    if uuid := names.usable_serial(read_text(f"{disk}/uuid")):
        found.append(_uuid_candidate(uuid))
    kind, _, value = (read_text(f"{disk}/wwid") or "").partition(".")
    if kind == "eui" and _is_eui(value.lower()):
        found.append(NameCandidate(f"eui-{value.lower()}", "wwid", value))
    elif kind == "uuid" and names.usable_serial(value):
        found.append(_uuid_candidate(value))
    elif kind == "nvme" and value:
        found.append(NameCandidate(names.lun_name("nvme", value), "serial number and namespace", _serial_in(value)))
    if all(each.shipped_with for each in found) and serial and (nsid := read_text(f"{disk}/nsid")):
        name = names.lun_name("nvme", read_text(f"{disk}/device/model") or "", serial, nsid)
        found.append(NameCandidate(name, "serial number and namespace", serial))
    unique = {each.name: each for each in reversed(found)}
    return IdentityReport(tuple(unique[name] for name in dict.fromkeys(each.name for each in found)), serial)


def _is_eui(text: str) -> bool:
    return bool(re.fullmatch(r"[0-9a-f]{16}|[0-9a-f]{32}", text) and text.strip("0"))


def _uuid_candidate(text: str) -> NameCandidate:
    return NameCandidate(names.lun_name("nvme", f"uuid.{text.lower()}"), "UUID", text)


def _serial_in(wwid: str) -> str:
    """Extract the serial number from a ``wwid`` that the kernel made.

    That has the vendor, the serial and the model in hex, and the namespace number.
    """
    parts = wwid.split("-")
    try:
        return bytes.fromhex(parts[1]).decode("ascii", "replace").strip() if len(parts) == 4 else wwid
    except ValueError:
        return wwid
