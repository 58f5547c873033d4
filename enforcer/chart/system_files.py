# SPDX-License-Identifier: GPL-2.0-or-later
"""The units and other files that the package has below /usr. The chart puts them below /etc."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterable
from pathlib import Path

from enforcer.chart import places
from enforcer.install import layout, node
from enforcer.install.kubernetes.files import ORDER
from enforcer.install.layout import File
from enforcer.install.node import InstallRoot
from enforcer.linux.files import atomic_file

UNITS = "/etc/systemd/system"
_LIST = f"{places.HOME}/files"  # so that any version can remove what another one has written
_MOVED = {
    "/usr/lib/systemd/": "/etc/systemd/",
    "/usr/lib/sysusers.d/": "/etc/sysusers.d/",
    "/usr/lib/tmpfiles.d/": "/etc/tmpfiles.d/",
    "/usr/lib/enforcer/early/": "/etc/enforcer/early/",  # the generator looks there, relative to itself
    "/etc/": "/etc/",
}
_SCRIPTS = re.compile(r"/usr(/lib/enforcer/(?:start|sleep))")
_MARK = "# The Helm chart of mount-enforcer replaces this file as long as it has this line.\n"
_PATH = f'case ":$PATH:" in *:{places.CURRENT}/sbin:*) ;; *) PATH=$PATH:{places.CURRENT}/sbin ;; esac\n'

Mounted = Callable[[str], set[bytes]]  # the types of the filesystems, apart from the root, that a path needs


def wanted(root: InstallRoot, mounted: Mounted) -> dict[str, File]:
    """The files for this host, by their paths. Raises OSError."""
    home = os.path.realpath(places.HOME) if root.live else places.HOME  # systemd follows no link, as from /opt to /var
    files = {
        new + path.removeprefix(old): file
        for path, file in layout.shipped(Path(places.CURRENT)).items()
        for old, new in _MOVED.items()
        if path.startswith(old)
    }
    files["/etc/profile.d/mount-enforcer.sh"] = File(_PATH)
    filesystems = {kind for path in (places.HOME, *node.NEEDED_AT_START) for kind in mounted(path)}
    if not filesystems:
        files[layout.NOT_EARLY] = layout.early()
    elif b"zfs" in filesystems:
        files[layout.ON_ZFS.replace(layout.UNITS, UNITS)] = layout.on_zfs()

    def for_host(file: File) -> File:
        text = _SCRIPTS.sub(rf"{places.CURRENT}\1", file.text)
        text = text.replace(f"RequiresMountsFor={places.CURRENT}", f"RequiresMountsFor={home}")
        first, _, rest = text.partition("\n")  # it may name an interpreter
        return File(f"{first}\n{_MARK}{rest}", file.mode)

    return {path: for_host(file) for path, file in files.items()}


def put(root: InstallRoot, files: dict[str, File]) -> None:
    """Write the files, and delete those of an earlier version. An administrator's own stay. Raises OSError."""
    before = _listed(root)
    atomic_file.write(root.at(_LIST), "\n".join(sorted({*before, *files})), durable=True)
    for path, file in files.items():
        target = root.at(path)
        if not os.path.lexists(target) or (_is_ours(target) and target.read_text(encoding="utf-8") != file.text):
            target.parent.mkdir(parents=True, exist_ok=True)
            atomic_file.write(target, file.text, mode=file.mode, durable=True)
    _delete(root, before - files.keys())


def remove(root: InstallRoot) -> None:
    """Delete all that ``put`` has written, and the kubelet's order. Raises OSError."""
    root.at(ORDER).unlink(missing_ok=True)
    _delete(root, _listed(root))
    _prune(root.at(ORDER).parent)


def _listed(root: InstallRoot) -> set[str]:
    return set(root.at(_LIST).read_text(encoding="utf-8").split()) if root.at(_LIST).exists() else set()


def _is_ours(path: Path) -> bool:
    return path.is_file() and not path.is_symlink() and _MARK.encode() in path.read_bytes()


def _delete(root: InstallRoot, paths: Iterable[str]) -> None:
    for path in map(root.at, paths):
        if _is_ours(path):
            path.unlink()
        _prune(path.parent)


def _prune(directory: Path) -> None:
    """Remove empty directories that have our name, hold a service's drop-ins, or lie in /etc/enforcer/early."""
    with contextlib.suppress(OSError):
        while re.search(r"(enforcer[^/]*|\.service\.d)/$|/etc/enforcer/early/", f"{directory}/"):
            directory.rmdir()
            directory = directory.parent
