# SPDX-License-Identifier: GPL-2.0-or-later
"""The spelling of hardware identities and device-mapper names in resource names and globs.

A LUN name is a key in the cluster's store and must come out the same, byte for byte, on every node, whatever kernel and
locale it runs. Hence one alphabet, ``[A-Za-z0-9._:-]``, everything else ``%XX``, no slash (a slash parts the LUN from
what lies in it), at most ``LIMIT`` characters. The prefix says which kind of identity it is, so that a serial number
which somebody chose can never spell another kind's name.
"""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache
from typing import NamedTuple

#: Longest LUN name in characters; longer ones are cut and end in a digest of the whole.
LIMIT = 128

#: Prefix of names that say "on this node only"; no hardware identity is ever spelt so.
NODE_PREFIX = "node-"

_ALPHABET = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._:-")
_LVM_UUID = re.compile(r"LVM-(?P<vg>.{32})(?P<lv>.{32})(?:-(?P<layer>.+))?", re.DOTALL)
# LVM reserves these names (lvm(8), "valid names"). lvconvert puts the old legs below a "tmp" one while it adds a leg.
_LEG = re.compile(r"(?!pvmove).*_(rimage|mimage|mimagetmp)_\d+")
_PART_UUID = re.compile(r"part(?P<number>[0-9]{1,4})-(?P<rest>.+)", re.DOTALL)


def sanitise(text: str) -> str:
    """Convert one component to the alphabet of names.

    ``%XX`` that ``sysfs.escape`` made stays as it is.

    Runs of blanks become one underscore, as in udev's ``ID_SERIAL``.
    """
    text = "_".join(text.split())
    if _ALPHABET.issuperset(text):
        return text
    out = []
    for char in text:
        if char in _ALPHABET or char == "%":
            out.append(char)
        else:
            out.extend(f"%{byte:02X}" for byte in char.encode("utf-8", "surrogateescape"))
    return "".join(out)


def lun_name(kind: str, *parts: str) -> str:
    """Build the name ``kind-part_part``, sanitised and limited in length.

    >>> lun_name("scsi", "QEMU", "QEMU HARDDISK", "a/b") 'scsi-QEMU_QEMU_HARDDISK_a%2Fb'
    """
    name = f"{kind}-" + "_".join(part for part in map(sanitise, parts) if part)
    if len(name) <= LIMIT:
        return name
    digest = hashlib.sha256(name.encode()).hexdigest()[:32]
    return f"{name[: LIMIT - 33]}:{digest}"


def node_name(node: str, device: str) -> str:
    """Return the name of a disk that reports no identity: ``node-<node>:<kernel name>``."""
    return lun_name("node", f"{node}:{device}")


def is_node_only(lun: str) -> bool:
    """Return True if the name means nothing beyond this node.

    Never publish such a name, and never count it as multi-attached.
    """
    return lun.startswith(NODE_PREFIX)


def usable_serial(serial: str | None) -> str:
    """Return the serial number, or "" if it is absent, blank, or all zeros or dashes."""
    serial = (serial or "").strip()
    return "" if not serial.strip("0-_. ") else serial


class LvmUuid(NamedTuple):
    """The parts of a device-mapper uuid of LVM: ``LVM-`` + 32 of the VG + 32 of the LV (+ ``-layer``)."""

    vg: str
    lv: str
    layer: str  # "", or e.g. "real", "cow", "tpool", "tdata": lib/activate/dev_manager.c of LVM2


def lvm_uuid(uuid: str) -> LvmUuid | None:
    """Split a dm uuid of LVM2's, or None if it is none."""
    return _lvm_uuid(uuid)


@lru_cache(maxsize=256)  # each read of a volume asks several times
def _lvm_uuid(uuid: str) -> LvmUuid | None:
    match = _LVM_UUID.fullmatch(uuid)
    return LvmUuid(match["vg"], match["lv"], match["layer"] or "") if match else None


def lvm_names(name: str) -> tuple[str, str, str] | None:
    """Split a dm name into VG, LV and layer, or return None.

    LVM2 doubles the dashes inside a name and parts the names with single ones (dm_split_lvm_name in libdm).

    >>> lvm_names("vg--a-lv--b-real") ('vg-a', 'lv-b', 'real')
    """
    parts = [part.replace("\0", "-") for part in name.replace("--", "\0").split("-")]
    if len(parts) < 2 or not parts[0] or not parts[1]:
        return None
    return parts[0], parts[1], "-".join(parts[2:])


def is_leg(volume: str) -> bool:
    """Return True for the name of a leg of LVM's RAID or of its old type mirror.

    Those of pvmove do not count.
    """
    return _LEG.fullmatch(volume) is not None


def map_aliases(name: str, uuid: str) -> list[str]:
    """List the names by which a rule can refer to a device-mapper map."""
    found = [f"dm:{name}", f"/dev/mapper/{name}"]
    if lvm_uuid(uuid) and (lvm := lvm_names(name)):
        vg, lv, hidden = lvm
        found += [f"vg:{vg}", f"lv:{vg}/{lv}"]
        if not hidden:
            found.append(f"/dev/{vg}/{lv}")
    return found


def is_multipath(uuid: str) -> bool:
    """Return True for a uuid that multipath-tools give their maps.

    See UUID_PREFIX in libmultipath/devmapper.c.
    """
    return uuid.startswith("mpath-")


def kpartx_part(uuid: str) -> tuple[int, str] | None:
    """Return the partition number and the whole disk's uuid for a map of kpartx, or None.

    Its uuid is like ``part1-mpath-...``.
    """
    match = _PART_UUID.fullmatch(uuid)
    return (int(match["number"]), match["rest"]) if match else None
