# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds a target of kdump that lies on a leased disk. The crash kernel runs no daemon, so it gets no lease."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from enforcer.boot.fstab import note, tables
from enforcer.boot.fstab.check import read_boot
from enforcer.boot.fstab.links import LinkResolver
from enforcer.boot.fstab.tables import BootLine, Dependency
from enforcer.linux.distribution import read_text_or_empty
from enforcer.model.findings import Finding, finding

_DEBIAN_CONFIG, _RED_HAT_CONFIG = "etc/default/kdump-tools", "etc/kdump.conf"
_DEFAULT = "/var/crash"
_ON_DEVICE = ("raw", "ext2", "ext3", "ext4", "xfs", "btrfs", "minix")


class _DumpTarget(NamedTuple):
    file: str
    directory: str = ""
    source: str = ""  # a device, as fstab would name it


def leased_targets(root: Path) -> Iterator[Finding]:
    """Yield a finding for each kdump target on a leased disk.

    No mounted filesystem is touched. Raises OSError.
    """
    targets = [*_debian_targets(root), *_red_hat_targets(root)]
    if not targets or (noted := note.read(root)) is None:
        return
    lines = read_boot(root, None).lines
    system = tables.system_disks(lines, sys.prefix)
    disks = {disk for disk, need in noted.disks.items() if need != note.LOCAL and disk not in system}
    leased = tables.dependents((line for line in lines if line.disk in disks), lines, Dependency.SHARES)
    for target in targets:
        if target.source:
            device = _real_path(root, BootLine(0, (), target.source, "", "", (), False).disk)
            is_leased = any(_real_path(root, disk) == device for disk in disks)
        else:
            directory = LinkResolver(root).resolve(target.directory)
            is_leased = any(tables.is_below(directory, line.target) for line in leased)
        if is_leased:
            name = target.source or target.directory
            message = f"kdump saves its dumps in {name}, which needs a lease, and the crash kernel gets none"
            yield finding("dump-needs-lease", name, message, f"name a local disk or a server in /{target.file}")


def _real_path(root: Path, device: str) -> str:
    return os.path.realpath(root / device.lstrip("/"))


def _debian_targets(root: Path) -> Iterator[_DumpTarget]:
    """Read the assignments of a shell script (kdump-tools(5))."""
    found = re.findall(
        r"""(?m)^[ \t]*(?:export +)?(\w+)=("[^"]*"|'[^']*'|[^\s;]*)""", read_text_or_empty(root / _DEBIAN_CONFIG)
    )
    keys = {key: value.strip("\"'") for key, value in found}
    if keys.get("USE_KDUMP", "") not in ("", "0") and not any(map(keys.get, ("SSH", "NFS", "FTP"))):
        yield _DumpTarget(_DEBIAN_CONFIG, keys.get("KDUMP_COREDIR") or _DEFAULT)


def _red_hat_targets(root: Path) -> Iterator[_DumpTarget]:
    """Read kdump.conf(5). The file is also there while the service is disabled."""
    if not any(root.glob("etc/systemd/system/*.wants/kdump.service")) or not (root / _RED_HAT_CONFIG).exists():
        return
    keys = dict(re.findall(r"(?m)^[ \t]*(\w+)[ \t]+([^#\n]*[^#\s])", read_text_or_empty(root / _RED_HAT_CONFIG)))
    if source := next(filter(None, map(keys.get, _ON_DEVICE)), ""):
        yield _DumpTarget(_RED_HAT_CONFIG, source=source)
    elif keys.keys().isdisjoint(("nfs", "ssh", "virtiofs")) and "--mount" not in keys.get("dracut_args", ""):
        yield _DumpTarget(_RED_HAT_CONFIG, keys.get("path", _DEFAULT))
