# SPDX-License-Identifier: GPL-2.0-or-later
"""Debian packages, by default of this machine's release, unpacked into the cache for a test that needs a program.

Installing them would change /usr, and so make every image of the guests anew. apt checks the signatures, and no script
of a package runs. Dependencies are not followed: name each library that this machine lacks.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from tools.lab import kernels
from tools.lab.debian_programs import this_machine
from tools.lab.machines.images import digest


def unpacked(*packages: str, release: str = "") -> Path:
    """The directory with the files of these packages, downloaded once. Raises KernelError if they cannot be had."""
    release = release or this_machine()
    names = sorted(set(packages))
    base = kernels.cache_dir() / "unpacked"
    target = base / f"{release}.{digest(names)}"
    with kernels.locked(base / "lock", "debian: another run unpacks packages, waiting"):
        if not target.exists():
            print(f"debian: downloading {', '.join(names)} of {release}, once", file=sys.stderr, flush=True)
            with tempfile.TemporaryDirectory(dir=base) as draft:
                apt = kernels.Apt(base / f"apt-{release}", suites=(release,))
                apt.update()
                root = Path(draft) / "root"
                root.mkdir()
                for name in names:
                    apt.unpack(name, root)
                root.rename(target)  # last, so that an interrupted download leaves nothing to be used
    return target
