# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages of a boot (an initramfs, the real root), and what each would start by its settings.

Sources: the udev rules of mdadm 4.4, LVM 2.03.31 and bcache-tools, and dracut's modules ``lvm`` and ``mdraid``.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from enforcer.boot.hold import md_settings
from enforcer.boot.hold.md_settings import uuid_digits
from enforcer.boot.hold.members import MemberKind, MemberMetadata, StackMember
from enforcer.linux.distribution import read_text_or_empty
from enforcer.storage.lvm.metadata import Volume
from enforcer.storage.marks import lvm_settings
from enforcer.storage.marks.lvm_settings import LvmSettingsError, Value

_RULES = {
    MemberKind.MD: re.compile(r"6\d-md-(raid-assembly|incremental.*)\.rules"),
    MemberKind.LVM: re.compile(r"(64|69)-(dm-)?lvm.*\.rules"),
    MemberKind.BCACHE: re.compile(r"69-bcache\.rules"),
}
# The last wins.
_RULE_DIRECTORIES = ("lib/udev/rules.d", "usr/lib/udev/rules.d", "run/udev/rules.d", "etc/udev/rules.d")
_MD_SCAN = "scripts/local-block/mdadm"
_DRACUT = ("lib/dracut-lib.sh", "usr/lib/dracut-lib.sh")
_FILE = r"\w[\w.+-]*"
_MULTIPATH = r"\d\d-multipath\.rules"
_SCRIPTS = ("scripts/*/*", "lib/dracut/hooks/*/*", "usr/lib/dracut/hooks/*/*", "var/lib/dracut/hooks/*/*")
#: The paths that ``read_stage`` reads in an initramfs.
FILES = (
    rf"(etc|lib|usr/lib)/udev/rules\.d/(6{_FILE}|{_MULTIPATH})|etc/(mdadm/)?mdadm\.conf(\.d/{_FILE})?"
    rf"|etc/cmdline\.d/{_FILE}|etc/lvm/(lvm[\w.+-]*\.conf|devices/system\.devices)|{'|'.join(_DRACUT)}"
    rf"|{'|'.join(_SCRIPTS).replace('*', _FILE)}"
)
_ACTIVATION = re.compile(r"^[^#\n]*\bvgchange\b[^#\n;&|]*?\s(?:-\w*?a|--activate)[\s=]*(a?)[els]?y\b", re.MULTILINE)
_NO = (0, "n", "no", "off", "false")


@dataclass(frozen=True, slots=True)
class BootStage:
    """The settings of one stage of a boot.

    ``name`` is the path of an initramfs, or "" for the real root.
    """

    name: str
    kinds: frozenset[MemberKind]  # that it has the means to start
    md: md_settings.MdSettings
    lvm: Mapping[str, Value]
    lvm_devices: str | None  # the text of LVM's devices file
    dracut: tuple[str, ...] | None  # the switches that are built into an image of dracut
    has_multipath: bool
    activations: frozenset[str]  # of the scripts in an image that run vgchange: "ay", or "aay" as zfs-initramfs's

    def starts_array(self, member: StackMember, cmdline: Sequence[str]) -> bool:
        """Return True if the stage would start a member of md or bcache, ignoring the hold."""
        if member.kind not in self.kinds or member.kind is MemberKind.BCACHE:
            return member.kind in self.kinds
        named = [*map(uuid_digits, self._values(cmdline, "rd.md.uuid"))]
        if self.dracut is not None and not (
            uuid_digits(member.uuid) in named if named else self._is_auto(cmdline, "md")
        ):
            return False
        return self.md.may_assemble(member.uuid, member.name)

    def starts_volume(self, metadata: MemberMetadata, volume: Volume, cmdline: Sequence[str]) -> bool:
        """Return True if the stage would activate a volume, ignoring the hold.

        dracut activates as a person does, and ignores autoactivation.
        """
        group, flags = metadata.group.name, metadata.words("flags") | metadata.words("flags", volume)
        names = {group, f"{group}/{volume.name}"}
        tags = {f"@{tag}" for tag in metadata.words("tags") | metadata.words("tags", volume)}
        is_named = not names.isdisjoint(self._values(cmdline, "rd.lvm.lv"))

        def passes(setting: str) -> bool:
            listed = self.lvm.get(f"activation/{setting}")
            return listed is None or not (names | tags | ({"@*"} if tags else set())).isdisjoint(listed)

        if not passes("volume_list"):
            return False
        is_automatic = "NOAUTOACTIVATE" not in flags and passes("auto_activation_volume_list")
        if "ACTIVATION_SKIP" not in flags and ("ay" in self.activations or (self.activations and is_automatic)):
            return True
        if MemberKind.LVM not in self.kinds:
            return False
        if self.dracut is not None:
            groups = self._values(cmdline, "rd.lvm.vg")
            is_auto = self._is_auto(cmdline, "lvm") and not (groups or self._values(cmdline, "rd.lvm.lv"))
            return is_named or ((group in groups or is_auto) and "ACTIVATION_SKIP" not in flags)
        return is_automatic and "ACTIVATION_SKIP" not in flags and not self._is_off("global/event_activation")

    def uses_physical_volume(self, member: StackMember, paths: Collection[str]) -> bool:
        """Return True if LVM uses a physical volume.

        Whether it reads a devices file by default depends on its build.
        """
        if self.lvm_devices is not None and not self._is_off("devices/use_devicesfile"):
            is_listed = f"PVID={member.uuid.replace('-', '')}" in self.lvm_devices
            if is_listed or "devices/use_devicesfile" in self.lvm:
                return is_listed
        return all(_filter_accepts(self.lvm.get(f"devices/{name}", ()), paths) for name in ("filter", "global_filter"))

    def _is_off(self, setting: str) -> bool:
        value = (self.lvm.get(setting) or (1,))[0]
        return (value.lower() if isinstance(value, str) else value) in _NO

    def _values(self, cmdline: Sequence[str], name: str) -> list[str]:
        words = (word.partition("=") for word in (*(self.dracut or ()), *cmdline))
        return [value if is_set else "1" for key, is_set, value in words if key == name]

    def _is_auto(self, cmdline: Sequence[str], module: str) -> bool:
        auto, on = (["0", *self._values(cmdline, "rd.auto")][-1], ["1", *self._values(cmdline, f"rd.{module}")][-1])
        return {auto, on}.isdisjoint(("0", "no", "off"))


def _filter_accepts(patterns: Value, paths: Collection[str]) -> bool:
    """Return True if an LVM filter accepts a device.

    The first pattern that fits a path decides for it, and one accepted path is enough (lvm.conf(5)).
    """
    try:
        first = {next((x[0] for x in map(str, patterns) if re.search(x[2:-1], path)), "") for path in paths}
    except (re.error, IndexError):
        return True
    return "a" in first or "r" not in first


def startable_kinds(root: Path) -> frozenset[MemberKind]:
    """Return the kinds of stacks that a root has the means to start.

    An empty file masks a rule.
    """
    files = {file.name: file for place in _RULE_DIRECTORIES for file in root.glob(f"{place}/6*.rules")}
    found = {
        kind
        for kind, name in _RULES.items()
        for x, file in files.items()
        if name.fullmatch(x) and read_text_or_empty(file)
    }
    return frozenset(found | ({MemberKind.MD} if (root / _MD_SCAN).exists() else set()))


def read_stage(root: Path, host: str, name: str = "") -> BootStage:
    """Read the settings below a directory."""
    md_file = next((x for x in (root / "etc/mdadm/mdadm.conf", root / "etc/mdadm.conf") if x.exists()), None)
    md_files = [md_file, *sorted(md_file.parent.glob("mdadm.conf.d/*.conf"))] if md_file else []
    lvm: Mapping[str, Value] = {}
    with contextlib.suppress(LvmSettingsError):
        lvm = lvm_settings.read(root / "etc/lvm", host)
    devices, kinds = root / "etc/lvm/devices/system.devices", startable_kinds(root)
    has_lvm = MemberKind.LVM in kinds or (root / "etc/lvm/lvm.conf").exists()
    scripts = (read_text_or_empty(file) for place in _SCRIPTS if name and has_lvm for file in root.glob(place))
    built_in = (word for file in sorted(root.glob("etc/cmdline.d/*.conf")) for word in read_text_or_empty(file).split())
    return BootStage(
        name,
        kinds,
        md_settings.parse("\n".join(map(read_text_or_empty, md_files))),
        lvm,
        read_text_or_empty(devices) if devices.exists() else None,
        tuple(built_in) if name and any((root / each).exists() for each in _DRACUT) else None,
        any(re.fullmatch(_MULTIPATH, file.name) for place in _RULE_DIRECTORIES for file in root.glob(f"{place}/*")),
        frozenset(f"a{auto}y" for text in scripts for auto in _ACTIVATION.findall(text.replace("\\\n", " "))),
    )
