# SPDX-License-Identifier: GPL-2.0-or-later
"""Which LVM system IDs are this node's own: the volume groups that LVM would use here (lvmsystemid(7)).

Sources, the same in LVM 2.03.16 and 2.03.31: ``_system_id_from_source`` and ``_read_system_id_from_file`` in
lib/commands/toolcontext.c, ``is_system_id_allowed`` in lib/metadata/metadata.c, ``copy_systemid_chars`` in
lib/misc/lvm-string.c. ``sd_id128_get_machine_app_specific`` in src/libsystemd/sd-id128/sd-id128.c of systemd.

An ID that several machines can have by mistake is not taken for ours: LVM calls a machine without a machine ID
``000...0`` or ``uninitialized``.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from enforcer.storage.marks import lvm_settings
from enforcer.storage.marks.lvm_settings import UnclearSettings, Value
from enforcer.storage.sysfs import Unreadable, read_bytes

DIRECTORY: Final = "/etc/lvm"  # unless LVM_SYSTEM_DIR is set

_APPLICATION = bytes.fromhex("f64406832c2140e8ac5422d1089aae03")  # LVM_APPLICATION_ID
_LONGEST = 128  # NAME_LEN
_MACHINE_ID = re.compile(rb"[0-9a-fA-F]{32}\n?")
_NOBODY = re.compile(r"0+|uninitialized")


@dataclass(frozen=True, slots=True)
class SystemIds:
    """``ids``: none if LVM uses no group here that has an owner. ``missing`` then says why and what to set."""

    ids: frozenset[str] = frozenset()
    missing: str = ""
    own: str = field(default="", compare=False)  # the one of ``ids`` that it writes into its groups


def learn(root: Path, host: str, directory: str = DIRECTORY) -> SystemIds:
    """Read it anew. ``host``: the name that uname(2) tells. ``directory``: LVM's settings, "" for none."""
    try:
        settings = lvm_settings.read(_below(root, directory), host) if directory else {}
        own = _own(settings, root, host)
    except UnclearSettings as error:
        return SystemIds(missing=str(error))
    extra = settings.get("local/extra_system_ids", ())  # compared as they stand, and only by a host that has an ID
    return SystemIds(frozenset({own, *(each for each in extra if isinstance(each, str) and each)}), own=own)


def _own(settings: Mapping[str, Value], root: Path, host: str) -> str:
    """Raises UnclearSettings if this node has none."""
    source = lvm_settings.text(settings.get("global/system_id_source"))
    match source.lower():
        case "" | "none":
            raise UnclearSettings("set global/system_id_source in lvm.conf, this node has no system ID")
        case "uname":
            return _made(host, f"the host name {host} makes no system ID, give the host another name")
        case "lvmlocal":
            text = lvm_settings.text(settings.get("local/system_id"))
            return _made(text, "set local/system_id in lvmlocal.conf")
        case "appmachineid":
            return _of_application(root / "etc/machine-id")
        case "machineid" | "machine-id":
            directory = lvm_settings.text(settings.get("global/etc")) or "/etc"
            return _in_file(_below(root, directory) / "machine-id")
        case "file":
            name = lvm_settings.text(settings.get("global/system_id_file"))
            if not name:
                raise UnclearSettings("set global/system_id_file in lvm.conf")
            return _in_file(_below(root, name))
    raise UnclearSettings(f'lvm.conf: LVM knows no system_id_source "{source}", see lvmsystemid(7)')


def _of_application(path: Path) -> str:
    """What systemd makes of the machine ID for one application: a UUID of version 4, without dashes."""
    machine = _read(path)
    if not _MACHINE_ID.fullmatch(machine) or not int(machine, 16):
        raise UnclearSettings(f"{path} holds no machine ID, systemd-machine-id-setup writes one")
    made = bytearray(hmac.digest(bytes.fromhex(machine.decode()), _APPLICATION, hashlib.sha256)[:16])
    made[6] = made[6] & 0x0F | 0x40
    made[8] = made[8] & 0x3F | 0x80
    return made.hex()


def _in_file(path: Path) -> str:
    """The first line that makes a system ID; ``#`` begins a comment."""
    for line in _read(path).decode("utf-8", "replace").split("\n"):
        found = _system_id(line.partition("#")[0])
        if found:
            return _made(found, f"{path} holds no system ID of this node alone")
    raise UnclearSettings(f"{path} holds no system ID")


def _made(text: str, otherwise: str) -> str:
    found = _system_id(text)
    if not found or _NOBODY.fullmatch(found):
        raise UnclearSettings(otherwise)
    return found


def _system_id(text: str) -> str:
    """As LVM makes one: the characters of a group's name, beginning with a letter or digit. "" if there is none."""
    found = re.sub(r"^[^a-zA-Z0-9]+", "", re.sub(r"[^a-zA-Z0-9_.+-]", "", text))[:_LONGEST]
    return "" if found.startswith("localhost") else found


def _read(path: Path) -> bytes:
    try:
        return read_bytes(path, 1 << 16) or b""
    except (Unreadable, IsADirectoryError) as error:
        raise UnclearSettings(str(error)) from None


def _below(root: Path, path: str) -> Path:
    return root / path.lstrip("/")
