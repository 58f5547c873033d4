# SPDX-License-Identifier: GPL-2.0-or-later
"""The files of an installation besides the Python package, by their path on the node."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from enforcer import settings

PROGRAMS = {
    "enforcer": "cli",
    "enforcerd": "daemon",
    "enforcer-keeper": "keeper",
    "enforcer-revoker": "revoker",
    "fence_enforcer": "cli.fence_enforcer",
}
UNITS = "/usr/lib/systemd/system"
EARLY = f"{UNITS}/enforcerd.service.d/10-early.conf"
NOT_EARLY = "/etc/systemd/system/enforcerd.service.d/10-early.conf"  # the administrator's, in its place
ON_ZFS = f"{UNITS}/enforcerd.service.d/10-on-zfs.conf"
GENERATOR = "/usr/lib/systemd/system-generators/enforcer-fstab-generator"
EARLY_COPY = "/usr/lib/enforcer/early/enforcer"  # the modules that the generator runs
CHART_GENERATOR = "/etc/systemd/system-generators/enforcer-fstab-generator"
CHART_HOME = "/opt/mount-enforcer-chart"
SETTINGS, POLICY = "/etc/enforcer/enforcer.toml", "/etc/enforcer/policy.d"
LOGROTATE = "/etc/logrotate.d/mount-enforcer"
MANIFEST = "/usr/lib/enforcer/mount-enforcer.yaml"
_PACKAGE = Path(__file__).resolve().parents[1]
_IN_WHEEL = _PACKAGE / "install/data"
_SOURCES = _IN_WHEEL if _IN_WHEEL.is_dir() else _PACKAGE.parent
_POLICY = _PACKAGE / "policy/shipped" if _IN_WHEEL.is_dir() else _SOURCES / "policy"
KUBERNETES_POLICY = _POLICY / "70-kubernetes.toml.example"  # only "setup --kubernetes" installs it
# These run before the package may be mounted.
COPIED = (
    *("linux/mountinfo.py", "linux/fstab.py"),
    *("boot/generator/home_units.py", "boot/fstab/homes.py"),
    *(
        "boot/generator/generator.py",
        "boot/generator/drop_ins.py",
        "boot/generator/ungated.py",
        "boot/generator/mount_points.py",
    ),
    *("boot/generator/crash_kernel.py", "boot/fstab/tables.py", "boot/fstab/note.py", "boot/fstab/units.py"),
)
_BESIDE_UNITS = {
    "upcall-mount.conf": f"{UNITS}/run-enforcer-upcall-served.mount.d/10-enforcer.conf",
    "sysusers.conf": "/usr/lib/sysusers.d/mount-enforcer.conf",
    "tmpfiles.conf": "/usr/lib/tmpfiles.d/mount-enforcer.conf",
    "logrotate.conf": LOGROTATE,
}
_SLEEPS = ("suspend", "hibernate", "hybrid-sleep", "suspend-then-hibernate")
_DRACUT = "/usr/lib/dracut/modules.d/90enforcer-hold"
_BOOT_STAGES = ("local-top", "local-block", "init-bottom")  # initramfs-tools ignores a script that a hook writes
_HOLD_FILES = {
    "hold": "/usr/lib/enforcer/hold",
    "image": "/usr/lib/enforcer/image",
    "64-enforcer-hold.rules": "/usr/lib/udev/rules.d/64-enforcer-hold.rules",
    "98-enforcer-hold.rules": "/usr/lib/udev/rules.d/98-enforcer-hold.rules",
    "initramfs-tools-hook": "/usr/share/initramfs-tools/hooks/enforcer-hold",
    "dracut-module": f"{_DRACUT}/module-setup.sh",
    "dracut-hook": f"{_DRACUT}/enforcer-hold.sh",
}


@dataclass(frozen=True, slots=True)
class File:
    """The text of a file, and its permissions."""

    text: str
    mode: int = 0o644


def shipped(prefix: Path) -> dict[str, File]:
    """Return the files that are the same on every node whose programs run on ``prefix/bin/python3``.

    Raises OSError.
    """

    def filled(source: Path, mode: int = 0o644) -> File:
        return File(source.read_text(encoding="utf-8").replace("@PREFIX@", str(prefix)), mode)

    systemd = sorted((_SOURCES / "tools/shipped/systemd").iterdir())
    pages = sorted((_SOURCES / "docs/man").iterdir())
    boot_script = filled(_SOURCES / "tools/shipped/hold/initramfs-tools-script", 0o755)
    return {
        "/usr/lib/enforcer/policy.d/90-default.toml": filled(_POLICY / "90-default.toml"),
        **{f"{UNITS}/{unit.name}": filled(unit) for unit in systemd if unit.suffix in (".service", ".timer", ".path")},
        **{_BESIDE_UNITS[each.name]: filled(each) for each in systemd if each.name in _BESIDE_UNITS},
        "/usr/lib/enforcer/start": filled(_SOURCES / "tools/shipped/systemd/start", 0o755),
        "/usr/lib/enforcer/sleep": filled(_SOURCES / "tools/shipped/systemd/sleep", 0o755),
        **{
            f"{UNITS}/systemd-{kind}.service.d/10-enforcer.conf": filled(_SOURCES / "tools/shipped/systemd/sleep.conf")
            for kind in _SLEEPS
        },
        **{f"{EARLY_COPY}/{name}": filled(_PACKAGE / name) for name in COPIED},
        # After the modules that it calls, because the node may reset in the middle of an upgrade.
        GENERATOR: filled(_SOURCES / "tools/shipped/systemd/fstab-generator", 0o755),
        **{
            path: filled(_SOURCES / "tools/shipped/hold" / name, 0o644 if name.endswith(".rules") else 0o755)
            for name, path in _HOLD_FILES.items()
        },
        **{f"/usr/share/initramfs-tools/scripts/{stage}/enforcer-hold": boot_script for stage in _BOOT_STAGES},
        MANIFEST: filled(_SOURCES / "tools/shipped/kubernetes/mount-enforcer.yaml"),
        "/usr/lib/ocf/resource.d/enforcer/lease": filled(_SOURCES / "tools/shipped/ocf/lease", 0o755),
        **{f"/usr/share/man/man{page.suffix[1:]}/{page.name}": filled(page) for page in pages},
    }


def early() -> File:
    """Return the drop-in that starts the daemon before the local filesystems.

    Raises OSError.
    """
    return File((_SOURCES / "tools/shipped/systemd/enforcerd-early.conf").read_text(encoding="utf-8"))


def on_zfs() -> File:
    """Return the drop-in that starts the daemon after the datasets of ZFS are mounted.

    Raises OSError.
    """
    return File((_SOURCES / "tools/shipped/systemd/enforcerd-on-zfs.conf").read_text(encoding="utf-8"))


def first_settings() -> File:
    """Every setting with its default."""
    return File(settings.listing())
