# SPDX-License-Identifier: GPL-2.0-or-later
"""The etcd of Debian 13, whatever release this machine is: it has settings that the etcd of Debian 12 does not know.

The packages are downloaded by apt, which checks their signatures, and unpacked into the cache. They are not installed.
``python -m tools.lab.debian_etcd`` prints the path of the program.
"""

from __future__ import annotations

import fcntl
import shutil
import sys
import tempfile
from pathlib import Path

from tools.lab import kernels

PACKAGES = ("etcd-server/trixie", "etcd-client/trixie")


def program(name: str = "etcd") -> Path:
    """``etcd``, ``etcdctl`` or ``etcdutl``, downloaded once. Raises KernelError if it cannot be downloaded."""
    place = kernels.cache_dir() / "etcd"
    place.mkdir(parents=True, exist_ok=True)
    found = place / "trixie/usr/bin" / name
    with (place / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not found.exists():
            print("etcd: downloading that of Debian 13, once", file=sys.stderr, flush=True)
            with tempfile.TemporaryDirectory(dir=place) as draft:
                apt = kernels.Apt(Path(draft) / "apt")
                apt.update()
                root = Path(draft) / "root"
                root.mkdir()
                for package in PACKAGES:
                    apt.unpack(package, root)
                shutil.rmtree(place / "trixie", ignore_errors=True)
                root.rename(place / "trixie")
    return found


if __name__ == "__main__":
    print(program())
