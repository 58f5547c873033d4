# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds this node's own LVM system IDs, whose groups LVM would use here (lvmsystemid(7)).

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
from enforcer.storage.marks.lvm_settings import LvmSettingsError, Value
from enforcer.storage.sysfs import Unreadable, read_bytes

DIRECTORY: Final = "/etc/lvm"  # unless LVM_SYSTEM_DIR is set

_APPLICATION = bytes.fromhex("f64406832c2140e8ac5422d1089aae03")  # LVM_APPLICATION_ID
_MAX_LENGTH = 128  # NAME_LEN
_MACHINE_ID = re.compile(rb"[0-9a-fA-F]{32}\n?")
_PLACEHOLDER = re.compile(r"0+|uninitialized")


@dataclass(frozen=True, slots=True)
class SystemIds:
    """The LVM system IDs of this node.

    ``ids`` is empty if LVM uses no group here that has an owner. ``missing`` then explains why, and what to set.
    """

    ids: frozenset[str] = frozenset()
    missing: str = ""
    own: str = field(default="", compare=False)  # the one of ``ids`` that it writes into its groups


def read_system_ids(root: Path, host: str, directory: str = DIRECTORY) -> SystemIds:
    """Read this node's system IDs from LVM's settings.

    ``host`` is the name from uname(2). ``directory`` holds the settings; "" stands for none.
    """
    try:
        settings = lvm_settings.read(_below(root, directory), host) if directory else {}
        own = _own_id(settings, root, host)
    except LvmSettingsError as error:
        return SystemIds(missing=str(error))
    extra = settings.get("local/extra_system_ids", ())  # compared as they stand, and only by a host that has an ID
    return SystemIds(frozenset({own, *(each for each in extra if isinstance(each, str) and each)}), own=own)


def _own_id(settings: Mapping[str, Value], root: Path, host: str) -> str:
    """Return this node's system ID. Raises LvmSettingsError if it has none."""
    source = lvm_settings.as_text(settings.get("global/system_id_source"))
    match source.lower():
        case "" | "none":
            raise LvmSettingsError("set global/system_id_source in lvm.conf, this node has no system ID")
        case "uname":
            return _require_id(host, f"the host name {host} makes no system ID, give the host another name")
        case "lvmlocal":
            text = lvm_settings.as_text(settings.get("local/system_id"))
            return _require_id(text, "set local/system_id in lvmlocal.conf")
        case "appmachineid":
            return _from_app_machine_id(root / "etc/machine-id")
        case "machineid" | "machine-id":
            directory = lvm_settings.as_text(settings.get("global/etc")) or "/etc"
            return _from_file(_below(root, directory) / "machine-id")
        case "file":
            name = lvm_settings.as_text(settings.get("global/system_id_file"))
            if not name:
                raise LvmSettingsError("set global/system_id_file in lvm.conf")
            return _from_file(_below(root, name))
    raise LvmSettingsError(f'lvm.conf: LVM knows no system_id_source "{source}", see lvmsystemid(7)')


def _from_app_machine_id(path: Path) -> str:
    """Derive the application's machine ID as systemd does: a UUID of version 4, without dashes."""
    machine = _read(path)
    if not _MACHINE_ID.fullmatch(machine) or not int(machine, 16):
        raise LvmSettingsError(f"{path} holds no machine ID, systemd-machine-id-setup writes one")
    made = bytearray(hmac.digest(bytes.fromhex(machine.decode()), _APPLICATION, hashlib.sha256)[:16])
    made[6] = made[6] & 0x0F | 0x40
    made[8] = made[8] & 0x3F | 0x80
    return made.hex()


def _from_file(path: Path) -> str:
    """Return the system ID from the first line that makes one. ``#`` begins a comment."""
    for line in _read(path).decode("utf-8", "replace").split("\n"):
        found = _system_id(line.partition("#")[0])
        if found:
            return _require_id(found, f"{path} holds no system ID of this node alone")
    raise LvmSettingsError(f"{path} holds no system ID")


def _require_id(text: str, error_message: str) -> str:
    found = _system_id(text)
    if not found or _PLACEHOLDER.fullmatch(found):
        raise LvmSettingsError(error_message)
    return found


def _system_id(text: str) -> str:
    """Make a system ID from a text as LVM does; "" if none is left.

    It keeps the characters of a group's name, beginning with a letter or digit.
    """
    found = re.sub(r"^[^a-zA-Z0-9]+", "", re.sub(r"[^a-zA-Z0-9_.+-]", "", text))[:_MAX_LENGTH]
    return "" if found.startswith("localhost") else found


def _read(path: Path) -> bytes:
    try:
        return read_bytes(path, 1 << 16) or b""
    except (Unreadable, IsADirectoryError) as error:
        raise LvmSettingsError(str(error)) from None


def _below(root: Path, path: str) -> Path:
    return root / path.lstrip("/")
