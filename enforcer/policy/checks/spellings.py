# SPDX-License-Identifier: GPL-2.0-or-later
"""Translate the spellings of a device in a rule into masks for the names that devices have here.

Each program writes the name of one LUN in its own way: lsblk ``0x5000c500a``, multipath ``35000c500a``, udev
``wwn-0x5000c500a``, ESXi ``naa.5000c500a``, a storage array ``50:00:C5:00:A...``. A form with one meaning means that
LUN. A form with several (``vg_db`` may be a volume group or a map) matches each of them *perhaps*. Then the strictest
rule decides, so such a mask protects, and never lets anybody past another rule.

The mask as it is written always counts too, so no mask means less than it says.

Sources of the forms: ``rules.d/60-persistent-storage.rules`` and ``scsi_id`` of systemd (the digit before a SCSI
identifier is its type in page 83h), ``misc-utils/lsblk-properties.c`` of util-linux, ``libmultipath/devmapper.c``. A
link of DRBD leaves out the number of a resource's only volume (``udev-always-use-vnr`` in drbd.conf(5)).
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import NamedTuple

WILDCARD = re.compile(r"[*?\[]")

#: How the names of LUNs begin.
LUNS = (
    "wwn-",
    "eui-",
    "nvme-",
    "scsi-",
    "virtio-",
    "disk-",
    "iscsi-",
    "rbd-",
    "dasd-",
    "drbd-",
    "node-",
    "given-",
    "content-",
)
#: How the names begin that a device can have (``Device.aliases``), but for names of the kernel.
KINDS = (*LUNS, "dm:", "vg:", "lv:", "serial:", "partuuid:", "partlabel:", "/dev/")

# Names that the kernel gives disks (Documentation/admin-guide/devices.txt), with letters or with numbers behind.
_LETTERED = ("sd", "vd", "xvd", "dasd")
_NUMBERED = (
    *("dm-", "nvme", "nbd", "md", "loop", "zd", "rbd", "drbd", "ublkb", "zram", "ram", "sr", "pmem", "mmcblk"),
    *("bcache", "nullb", "zloop", "fd", "cciss!c", "mtdblock", "rnbd", "etherd!e"),
)
_KERNEL_NAME = re.compile(rf"(?:{'|'.join(_LETTERED)})(?:[a-z]{{1,2}}[0-9]*)|(?:{'|'.join(_NUMBERED)})[0-9][^/]*")

_HEX = r"(?:[0-9A-Fa-f*?]|\[[^\]]+\])+"  # a number in which wildcards may stand
_TAIL = re.compile(r"(-part[0-9*?]+|/p[0-9*?]+(?:/.*)?|/lv-.+)$")
_PAIRS = re.compile(r"[0-9A-Fa-f?]{2}([:-])(?:[0-9A-Fa-f?]{2}\1)+[0-9A-Fa-f*?]+")
_FOURS = re.compile(r"(?:[0-9A-Fa-f?]{4}-){2,}[0-9A-Fa-f*?]+")
_WORD = re.compile(r"[A-Za-z0-9+_.](?:[A-Za-z0-9+_.*?-]|\[[^\]]+\])*")
_UUID = re.compile(r"[0-9A-Fa-f]{8}(?:-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}")


_OTHER_LINKS = ("lvm-pv-uuid-", "dm-uuid-", "md-uuid-", "md-name-")  # in /dev/disk/by-id, for what lies on a disk


_CACHE_SIZE = 1 << 15  # masks: more than a policy has, for each is looked up several times while it is read and checked


class MaskMeaning(NamedTuple):
    """The meaning of a mask, as masks for the names of devices."""

    surely: tuple[str, ...]
    perhaps: tuple[str, ...] = ()
    problem: str = ""  # why its meaning is not clear
    remedy: str = ""


@lru_cache(maxsize=_CACHE_SIZE)
def interpret_mask(mask: str) -> MaskMeaning:
    """Return the meaning of a rule's device mask."""
    text = re.sub(r"^(/dev/disk/by-id/|[Ii][Dd]=)", "", mask)
    found = _lun_names(text) or _mapped_names(text)
    if found:
        return MaskMeaning(tuple(dict.fromkeys((mask, *found))))
    return _interpret_ambiguous(mask, text)


@lru_cache(maxsize=_CACHE_SIZE)
def expand_masks(written: tuple[str, ...]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Expand a rule's masks into those that surely match and those that perhaps match."""
    meanings = [interpret_mask(mask) for mask in written]
    return tuple(m for each in meanings for m in each.surely), tuple(m for each in meanings for m in each.perhaps)


def lun_masks_of(mask: str) -> tuple[str, ...]:
    """Expand a mask that can only mean LUNs. There, the name of a map counts if it is a WWID."""
    surely, perhaps = expand_masks((mask,))
    maps = (found[1] for name in (*surely, *perhaps) if (found := re.fullmatch(r"(?:dm:|/dev/mapper/)(.+)", name)))
    wwids = (lun for name in maps for lun in _wwid_names(name))
    return tuple(dict.fromkeys((*surely, *(name for name in perhaps if name.startswith(LUNS)), *wwids)))


def implied_names(mask: str) -> tuple[str, ...]:
    """Return names that every device has which ``mask`` can match.

    A volume has the name of its group, a partition that of its LUN.
    """
    found: list[str] = []
    for name in interpret_mask(mask).surely:
        text = name
        if mapped := re.fullmatch(r"(?:dm:|/dev/mapper/)(.+)", text):
            group, dash, volume = mapped[1].replace("--", "\0").partition("-")
            text = f"lv:{group}/{volume}".replace("\0", "-") if dash and group and volume else text
        elif node := re.fullmatch(r"/dev/(?!mapper/|disk/|block/)([^/]+/[^/]+)", text):
            text = f"lv:{node[1]}"
        if volume_of := re.fullmatch(r"lv:([^/]+)/.+", text):
            found += [text, f"vg:{volume_of[1]}"]
        elif (tail := _TAIL.search(text)) and text.startswith(LUNS):
            found.append(text[: tail.start()])
        found.append(name)
    return tuple(dict.fromkeys(found))


def _lun_names(text: str) -> tuple[str, ...]:
    """Return the names of a LUN or a partition, if ``text`` is one in any program's spelling."""
    part = re.fullmatch(r"dm-uuid-(?:part([0-9]+)-)?mpath-(.+)", text)
    if part:
        names = _scsi_id_names(part[2][0], part[2][1:]) or _identifier_names(part[2])
        return tuple(name + (f"-part{part[1]}" if part[1] else "") for name in names)
    tail = _TAIL.search(text)
    end = tail.start() if tail else len(text)
    return tuple(name + text[end:] for name in _identifier_names(text[:end]))


def _wwid_names(text: str) -> tuple[str, ...]:
    """Return the names of a LUN, if ``text`` may be its multipath WWID."""
    return (
        _scsi_id_names(text[0], text[1:]) if text[0] in "23" else _identifier_names(f"scsi-{text}")
    ) or _identifier_names(text)


def _identifier_names(text: str) -> tuple[str, ...]:
    """Return the names that a LUN with this identifier can have here."""
    if found := re.fullmatch(rf"\[?(?:(?:wwn|naa)[-.:=]?)?0x({_HEX}?)\]?", text, re.IGNORECASE):
        return (f"wwn-0x{found[1].lower()}",)
    if found := re.fullmatch(rf"(?:wwn|naa)[-.:=]([2356]{_HEX}|[2356])", text, re.IGNORECASE):
        return (f"wwn-0x{found[1].lower()}",)
    if found := re.fullmatch(rf"(?:wwn-|nvme-)?eui[.-]({_HEX})", text, re.IGNORECASE):
        return (f"eui-{found[1].lower()}",)
    if found := re.fullmatch(r"(?:wwn-|nvme-)?uuid\.(.+)", text, re.IGNORECASE):
        return (f"nvme-uuid.{found[1].lower()}",)
    if found := re.fullmatch(r"(?:wwn-|nvme-)?nvme\.(.+)", text):
        return (f"nvme-{found[1]}",)
    if found := re.fullmatch(r"scsi-([0-9S])([^*?\[]{3}.*)", text):
        return _scsi_id_names(found[1], found[2])
    if found := re.fullmatch(r"t10\.(.+)", text):
        return ("scsi-" + re.sub(r"[ _]+", "_", found[1]),)
    if found := re.fullmatch(r"(ata|mmc)-(.+)", text):
        return (("scsi-ATA_" if found[1] == "ata" else "disk-") + found[2],)
    if found := re.fullmatch(r"/dev/drbd/by-res/([^/]+)(?:/([0-9*?]+))?", text):
        return (f"drbd-{found[1]}_{found[2] or 0}",)
    return _bare_wwn_names(text)


def _scsi_id_names(kind: str, value: str) -> tuple[str, ...]:
    """Return the names for a SCSI identifier after its type, as scsi_id and multipath write it."""
    if kind == "3" and re.fullmatch(rf"[2356]{_HEX}", value):
        return (f"wwn-0x{value.lower()}",)
    if kind == "2" and re.fullmatch(_HEX, value):
        return (f"eui-{value.lower()}",)
    return (f"scsi-{value}",) if kind in "018S" else ()


def _bare_wwn_names(text: str) -> tuple[str, ...]:
    """Return the names for a WWN that is written as a bare number.

    It may have colons or dashes, as storage arrays print it, or multipath's 3 before it.
    """
    grouped = bool(_PAIRS.fullmatch(text) or _FOURS.fullmatch(text))
    text = re.sub(r"[:-]", "", text).lower() if grouped else text.lower()
    if not re.fullmatch(_HEX, text):
        return ()
    wild = WILDCARD.search(text)
    if wild:
        if wild.start() < (4 if grouped else 7):
            return ()
        typed = text[0] == "3" and text[1] in "2356"
    else:
        typed = len(text) in (17, 33)
        if len(text) - typed not in (16, 24, 32):
            return ()
    if typed:
        return _scsi_id_names(text[0], text[1:]) if text[0] in "23" else ()
    return (f"wwn-0x{text}", f"eui-{text}") if text[0] in "2356" else (f"eui-{text}",)


def _mapped_names(text: str) -> tuple[str, ...]:
    """Return the names of a map, volume group or volume, if ``text`` can be nothing else."""
    if found := re.fullmatch(r"(vg|lv|dm|serial|partuuid|partlabel):(.+)", text, re.IGNORECASE):
        kind, name = found[1].lower(), found[2]
        if kind == "vg" and "/" in name:
            return (f"lv:{name}",)
        return (f"{kind}:{name}",) if kind != "lv" or "/" in name or WILDCARD.search(name) else ()
    if found := re.fullmatch(r"(?:dm-name-|mapper/)(.+)", text):
        return (f"dm:{found[1]}",)
    if re.fullmatch(r"mpath(?:[a-z*?]|\[[^\]]+\])+(?:(?:-part|p)?[0-9*?]+)?", text):
        return (f"dm:{text}",)
    group, slash, volume = text.partition("/")
    if slash and _WORD.fullmatch(group) and re.fullmatch(r"[^/:=]+", volume) and not can_match_a_name(text):
        return (f"lv:{text}",)
    return ()


def can_match_a_name(mask: str) -> bool:
    """Return True if a device can have a name that ``mask`` matches as it is written."""
    wild = WILDCARD.search(mask)
    if not wild:
        return mask.startswith(KINDS) or _KERNEL_NAME.fullmatch(mask) is not None
    head = mask[: wild.start()]
    return any(kind.startswith(head) or head.startswith(kind) for kind in (*KINDS, *_LETTERED, *_NUMBERED))


def _interpret_ambiguous(mask: str, text: str) -> MaskMeaning:
    """Interpret a mask with several meanings, or with none."""
    if found := re.fullmatch(r"[Ll][Vv]:(.+)", text):
        name = found[1]
        what = f'"{mask}" does not say in which volume group'
        return MaskMeaning(
            (mask,), (f"lv:*/{name}", f"dm:{name}"), what, f'Write "lv:GROUP/{name}", or "vg:{name}" for a group'
        )
    if found := re.fullmatch(r"(PARTUUID|PARTLABEL|SERIAL)=(.+)", text):
        right = f"{found[1].lower()}:{found[2]}"
        return MaskMeaning((mask,), (right,), f'"{mask}" is not a device name', f'Write "{right}"')
    if re.fullmatch(r"(?:UUID|LABEL)=.*", text):
        remedy = 'Name the LUN, as in "wwn-0x5000c500*", or the group, as in "vg:data"'
        return MaskMeaning((mask,), (), f'"{mask}" names what is on a device, and matches nothing', remedy)
    if re.fullmatch(r"\[?[0-9]+(?::[0-9]+){1,3}\]?", text):
        what = f'"{mask}" is a number that may be another disk after the next boot, and matches nothing'
        return MaskMeaning((mask,), (), what, 'Name the LUN, as in "wwn-0x5000c500*"')
    if found := re.fullmatch(r"nvme-.+_([^_*?\[\]]{5,})(?:_[0-9]{1,3})?", text):
        right = f"serial:{found[1]}"
        return MaskMeaning((mask,), (right,), f'"{mask}" may name several namespaces', f'Write "{right}", or the WWN')
    if not _WORD.fullmatch(text) or can_match_a_name(text):
        return MaskMeaning((mask,))
    may_be = [f"vg:{text}", f"dm:{text}", f"lv:*/{text}", f"serial:{text}"]
    what = f'"{mask}" may be a volume group, a volume, a map or a serial number'
    remedy = f'Write "vg:{text}", "lv:GROUP/{text}", "/dev/mapper/{text}" or "serial:{text}"'
    if WILDCARD.search(text) and re.fullmatch(rf"[2356]{_HEX}", text):  # too short to be surely a WWN
        may_be.append(f"wwn-0x{text.lower()}")
        what = f'"{mask}" may be the beginning of a WWN, or another name'
        remedy = f'Write "0x{text}" for the WWN, or "vg:{text}", "/dev/mapper/{text}" or "serial:{text}"'
    if _UUID.fullmatch(text):
        may_be += [f"nvme-uuid.{text.lower()}", f"partuuid:{text.lower()}"]
    if text.startswith(_OTHER_LINKS):
        what = f'"{mask}" is a link that does not name a LUN'
        remedy = f'Run "enforcer policy which /dev/disk/by-id/{text}": it shows the names of the disk'
    return MaskMeaning((mask,), tuple(may_be), what, remedy)
