# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the images that this node may boot, checks them for the hold, and knows how each is built."""

from __future__ import annotations

import functools
import os
import re
import tempfile
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from pathlib import Path
from typing import NamedTuple

from enforcer.boot.hold import initramfs, stages, system_stacks
from enforcer.boot.hold.hold_list import COMMAND, LIST
from enforcer.boot.hold.initramfs import BadImage
from enforcer.boot.hold.stages import BootStage
from enforcer.boot.hold.system_stacks import IN_IMAGE, SCRIPT, Names
from enforcer.linux.distribution import read_text_or_empty, read_variables
from enforcer.model.findings import format_names


class ImageUse(Enum):
    BOOT = auto()
    ENTRY = auto()  # of the Boot Loader Specification; on Debian, a hook copies it from /boot
    KDUMP = auto()
    UNIFIED = auto()  # a unified kernel image, which may be signed


class ImageTool(StrEnum):
    """The program that builds an image.

    The value is its name.
    """

    INITRAMFS_TOOLS = "mkinitramfs"
    DRACUT = "dracut"


_ESP = ("boot", "boot/efi", "efi")
_PATH_PATTERNS = {  # Debian, Red Hat, SUSE. An entry comes after the image of which it may be a copy.
    ImageUse.BOOT: ("boot/initrd.img-{}", "boot/initramfs-{}.img", "boot/initrd-{}"),
    ImageUse.ENTRY: tuple(f"{top}/*/{{}}/initrd*" for top in _ESP),
    ImageUse.KDUMP: (
        "var/lib/kdump/initrd.img-{}",
        "boot/initramfs-{}kdump.img",
        "var/lib/kdump/initramfs-{}kdump.img",
        "boot/initrd-{}-kdump",
    ),
}
_INITRAMFS_TOOLS_CONF = "conf/initramfs.conf"
_DRACUT_MODULES = "usr/lib/dracut/modules.txt"
_SQUASHED = ("squash-root.img", "squashfs-root.img", "erofs-root.img")
_OWN_FILES = (SCRIPT, IN_IMAGE, LIST, _INITRAMFS_TOOLS_CONF, _DRACUT_MODULES)
_WANTED = re.compile("|".join((stages.FILES, *_OWN_FILES)))
_DRIVER = re.compile(r".*/modules/.*/([^/]+)\.ko(?:\.\w+)?")
_NAME_ONLY = re.compile("|".join((*_SQUASHED, _DRIVER.pattern)))
_STORAGE_MODULES = {  # the modules of dracut that find a root, each with the driver of such a root
    **{name: name for name in ("btrfs", "nbd", "nfs", "zfs")},
    **{"clevis": "dm_crypt", "crypt": "dm_crypt", "dmraid": "dm_mod", "lvm": "dm_mod", "multipath": "dm_multipath"},
    **{"fcoe": "libfcoe", "iscsi": "scsi_transport_iscsi", "mdraid": "md_mod", "nvmf": "nvme_fabrics"},
}
_UNANNOUNCED = "var/lib/enforcer/unannounced"
_KDUMP_SETTINGS = "var/lib/kdump/initramfs-tools"  # the kernel hook of kdump-tools writes them
_UPDATE_SETTINGS = "etc/initramfs-tools/update-initramfs.conf"
_OWN_TOOL = "rebuild it with the tool that has made it"


class BootImage(NamedTuple):
    path: Path
    kernel: str
    use: ImageUse


@dataclass(frozen=True, slots=True)
class ImageContents:
    """The contents of an image.

    If the image cannot be read, only ``error`` is set.
    """

    error: str = ""
    stage: BootStage | None = None
    tool: ImageTool | None = None
    has_hold: bool = False  # of any version
    script: bytes | None = None
    system: Names | None = None
    squashed_ns: int = 0  # when it was built, if its files lie in a filesystem that is not read here
    drivers: frozenset[str] = frozenset()  # as /proc/modules names them
    modules: frozenset[str] = frozenset()  # those of dracut that find a root


def find(root: Path) -> list[BootImage]:
    """List the images. Any of them may be the next to boot."""
    kernels = sorted({each.name for top in ("lib", "usr/lib") for each in root.glob(f"{top}/modules/*")})
    found = [
        BootImage(path, kernel, use)
        for use, places in _PATH_PATTERNS.items()
        for kernel in kernels
        for place in places
        for path in sorted(root.glob(place.format(kernel)))
    ]
    found += (
        BootImage(path, "", ImageUse.UNIFIED) for top in _ESP for path in sorted(root.glob(f"{top}/EFI/Linux/*.efi"))
    )
    return [each for each in found if each.path.is_file()]


def read(image: BootImage, scratch: Path | None = None) -> ImageContents:
    """Read an image, unless it is unchanged since the last time, because that takes a second. Raises OSError."""
    info = image.path.stat()
    return _read(image, os.uname().nodename, scratch, (info.st_ino, info.st_ctime_ns, info.st_size))


@functools.lru_cache(maxsize=64)
def _read(image: BootImage, host: str, scratch: Path | None, _version: tuple[int, ...]) -> ImageContents:
    try:
        files = initramfs.read(image.path, _WANTED, _NAME_ONLY, is_unified=image.use is ImageUse.UNIFIED)
    except BadImage as error:
        return ImageContents(str(error))
    drivers = frozenset(found[1].replace("-", "_") for path in files if (found := _DRIVER.fullmatch(path)))
    files = {path: data for path, data in files.items() if not _DRIVER.fullmatch(path)}
    modules = frozenset(_STORAGE_MODULES.keys() & os.fsdecode(files.get(_DRACUT_MODULES, b"")).split())
    with tempfile.TemporaryDirectory(dir=scratch) as place:
        for path, data in files.items():
            file = Path(place, path)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(data)
        stage = stages.read_stage(Path(place), host, str(image.path))
    if not files.keys().isdisjoint(_SQUASHED):  # as kdump's image on Red Hat
        has_hold = b"enforcer-hold" in files.get(_DRACUT_MODULES, b"").split()
        return ImageContents(
            "", stage, ImageTool.DRACUT, has_hold, squashed_ns=image.path.stat().st_mtime_ns, modules=modules
        )
    tool = (
        ImageTool.DRACUT
        if stage.dracut is not None
        else ImageTool.INITRAMFS_TOOLS
        if _INITRAMFS_TOOLS_CONF in files
        else None
    )
    system = system_stacks.parse(os.fsdecode(files[IN_IMAGE])) if IN_IMAGE in files else None
    has_hold = IN_IMAGE in files or LIST in files
    return ImageContents("", stage, tool, has_hold, files.get(SCRIPT), system, drivers=drivers, modules=modules)


class ImageChecker:
    """Checks images against this installation and the running system.

    Methods raise OSError.
    """

    def __init__(self, root: Path) -> None:
        self._root = root

    @functools.cached_property
    def _system(self) -> Names | None:
        return system_stacks.running(self._root)

    def has_hold(self, contents: ImageContents) -> bool:
        """Return True if an image has the hold of this version."""
        script = self._root / SCRIPT
        if not (contents.has_hold and script.exists()):
            return False
        if contents.squashed_ns:  # dracut lists our module also if that has added nothing
            return contents.squashed_ns >= script.stat().st_ctime_ns and self._system is not None
        return contents.system is not None and contents.script == script.read_bytes()

    def rebuild_reason(self, contents: ImageContents) -> str:
        """Return why an image should be rebuilt while the hold is on, or ""."""
        if contents.error:
            return f"cannot be read: {contents.error}"
        if not self.has_hold(contents):
            return "has the hold of another version" if contents.has_hold else "lacks the hold"
        listed = contents.system
        if listed is not None and (new := [x for x in self._system or () if not system_stacks.includes(listed, x)]):
            return f"would hold back a new stack of the system ({format_names(sorted(new))})"
        return ""

    def lost_drivers(self, old: ImageContents, new: ImageContents) -> list[str]:
        """List the drivers and modules that a new image lacks, and that the boot may need.

        An image may have been built with options, or with a driver that its kernel no longer has.
        """
        loaded = {line.partition(" ")[0] for line in read_text_or_empty(self._root / "proc/modules").splitlines()}
        # Unlike /proc/modules, /sys/module also has the built-in drivers, such as md_mod on Red Hat.
        used = {x for x in old.modules - new.modules if (self._root / "sys/module" / _STORAGE_MODULES[x]).exists()}
        return sorted(used | ((old.drivers - new.drivers) & loaded))

    def marker(self, image: BootImage) -> Path:
        """Return the file that exists from the replacement of an image until its copies are updated too."""
        return self._root / f"{_UNANNOUNCED}.{image.use.name.lower()}.{image.kernel}"

    def obstacle(self, image: BootImage, contents: ImageContents, *, with_hold: bool = True) -> str:
        """Return the remedy for an image that must not be rebuilt unasked, or ""."""
        if with_hold and self._system is None and contents.system is None:
            return f"the devices of the system are unknown; see why with /{SCRIPT} list, and then run: {COMMAND}"
        if image.use is ImageUse.UNIFIED:
            return "rebuild this unified kernel image with the tool that has made it"
        if (
            contents.tool is None
            or not self._is_installed(contents.tool)
            or not self.build_command(image, contents, Path())
        ):
            return _OWN_TOOL
        is_barred = read_variables(self._root / _UPDATE_SETTINGS).get("update_initramfs") == "no"
        if is_barred and contents.tool is ImageTool.INITRAMFS_TOOLS and image.use is not ImageUse.KDUMP:
            return f"/{_UPDATE_SETTINGS} forbids updates; to rebuild it all the same, run: {COMMAND}"
        return ""

    def build_command(self, image: BootImage, contents: ImageContents, into: Path) -> list[str]:
        """Return the command that rebuilds an image in another file. It is empty if none is known.

        Where the tool that has made the image is unknown or gone, the installed one takes its place.
        """
        tool = next((each for each in (contents.tool, *ImageTool) if each and self._is_installed(each)), None)
        if tool is None or image.use is ImageUse.UNIFIED:
            return []
        if image.use is not ImageUse.KDUMP:
            return [
                str(tool),
                *(("--force", "--quiet") if tool is ImageTool.DRACUT else ("-o",)),
                str(into),
                image.kernel,
            ]
        if image.path.name.startswith("initrd.img-") and tool is ImageTool.INITRAMFS_TOOLS:
            return [str(tool), "-d", str(self._root / _KDUMP_SETTINGS), "-o", str(into), image.kernel]
        if image.path.name.endswith("kdump.img") and self._is_installed("mkdumprd"):
            return ["mkdumprd", "-f", str(into), image.kernel]
        return []

    def _is_installed(self, program: str) -> bool:
        return any((self._root / place / program).exists() for place in ("usr/sbin", "usr/bin", "sbin"))
