# SPDX-License-Identifier: GPL-2.0-or-later
"""udev helpers for the hold: its records, the key of a disk, and the end of the wait for the gate."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from enforcer.model.disks.resource import DevNum
from enforcer.storage import sysfs
from enforcer.storage.identity import hardware, names

RUN = "run/udev/enforcer"  # udev may write there also under SELinux


class UdevRecord(NamedTuple):
    """The properties and links that udev has stored for a device."""

    properties: dict[str, str]
    links: tuple[str, ...]


def is_running(root: Path) -> bool:
    return (root / "run/udev/control").exists()


def read_record(root: Path, dev: DevNum) -> UdevRecord:
    """Read a record. It is empty if udev has not seen the device."""
    lines: list[str] = []
    with contextlib.suppress(OSError):
        lines = (root / f"run/udev/data/b{dev}").read_text(errors="replace").splitlines()
    properties = dict(line[2:].partition("=")[::2] for line in lines if line.startswith("E:"))
    return UdevRecord(properties, tuple(f"/dev/{line[2:]}" for line in lines if line.startswith("S:")))


def holds_volumes(root: Path, dev: DevNum) -> bool:
    return read_record(root, dev).properties.get("ID_FS_TYPE") == "LVM2_member"


def is_member(root: Path, dev: DevNum) -> bool:
    return read_record(root, dev).properties.get("ID_FS_TYPE", "").endswith(("LVM2_member", "_raid_member", "bcache"))


def bcache_members(root: Path, dev: DevNum) -> list[str]:
    """Return the UUIDs of the cache and the backing device of a running bcache device."""
    top = root / f"sys/dev/block/{dev}"
    directories = [*(each.resolve().parent for each in top.glob("bcache/cache/cache[0-9]*")), *top.glob("slaves/*")]
    numbers = (DevNum.parse(text) for each in directories if (text := _read_line(each / "dev")))
    return [uuid for each in numbers if (uuid := read_record(root, each).properties.get("ID_FS_UUID_ENC"))]


def members(root: Path, uuid: str) -> Iterator[str]:
    """Yield the devices that carry this UUID, without the paths of multipath maps."""
    for file in sorted(root.glob("run/udev/data/b*")):
        dev = DevNum.parse(file.name[1:])
        found = read_record(root, dev).properties
        if found.get("ID_FS_UUID_ENC") == uuid and found.get("DM_MULTIPATH_DEVICE_PATH") != "1":
            yield f"/dev/{(root / f'sys/dev/block/{dev}').resolve().name.replace('!', '/')}"


def disk_key(root: Path, dev: DevNum) -> str:
    """Make ``ID/PARTITION/TRANSPORT`` as the script does, for a disk with an identity, its map, or a partition."""
    try:
        directory = sysfs.device_dir(root, dev)
        return _key(directory, 0) if directory else ""
    except sysfs.Unreadable:
        return ""


def _key(directory: Path, partition: int) -> str:
    if number := sysfs.read_int(directory / "partition"):
        return _key(directory.parent, number)
    if uuid := _read_line(directory / "dm/uuid"):
        part = names.kpartx_part(uuid)
        lower = sorted(directory.glob("slaves/*")) if part or names.is_multipath(uuid) else []
        return _key(lower[0].resolve(), part[0] if part else partition) if lower else ""
    if image := _read_line(directory / "device/image_id"):
        name = f"rbd.{_read_line(directory / 'device/pool_id')}.{image}"
    else:
        serial = _read_line(directory / "serial")
        name = (
            _read_line(directory / "wwid") or _read_line(directory / "device/wwid") or (serial and f"virtio.{serial}")
        )
    return f"{name}/{partition}/{hardware.transport(directory)}" if name else ""


def _read_line(file: Path) -> str:
    """Read as a shell's ``read`` does: one character for each byte, and no blanks at the ends."""
    try:
        return file.read_bytes().replace(b"\0", b"").partition(b"\n")[0].strip(b" \t").decode("latin-1")
    except OSError:
        return ""


def release(root: Path) -> None:
    """End the wait for the gate for the rest of this boot, and hand each waiting device to udev again. Raises OSError.

    The event is "add", as at the start of udev, because volumes are activated only when their disk arrives.
    """
    run = root / RUN
    run.mkdir(mode=0o755, parents=True, exist_ok=True)
    (run / "released").touch()
    for note in sorted(run.glob("waits.*")):
        _retrigger(root, note)


def start_new(root: Path, is_free: Callable[[DevNum], bool | None]) -> None:
    """Hand to udev again each member of a stack that was held only because its disk was new. Raises OSError.

    ``is_free`` returns None for a device that has not been judged yet.
    """
    for note in sorted((root / RUN).glob("new.*")):
        if verdict := is_free(DevNum.parse(note.suffix[1:])):
            _retrigger(root, note)
        elif verdict is not None:
            note.unlink(missing_ok=True)


def _retrigger(root: Path, note: Path) -> None:
    note.unlink(missing_ok=True)  # first, because the event may write it again
    with contextlib.suppress(FileNotFoundError):  # the device has gone
        (root / "sys/dev/block" / note.suffix[1:] / "uevent").write_text("add")
