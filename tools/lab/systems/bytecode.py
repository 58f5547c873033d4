# SPDX-License-Identifier: GPL-2.0-or-later
"""The compiled modules of a Debian package, made on the host for a guest with Debian 13.

The package's postinst runs py3compile, which is slow on an emulated CPU.
py3compile skips a module whose compiled file has the right magic number and the time of its source.
"""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

from tools.lab import debian_programs
from tools.lab.machines.vm import Node
from tools.packaging import deb

_COMPILE = f"""
dpkg-deb -x package.deb top
mount --bind top "$1/mnt"
chroot "$1" python3 -B -m compileall -q --invalidation-mode timestamp -s /mnt -p / /mnt/{deb.MODULES} >&2
cd top
find {deb.MODULES} -name '*.pyc' | tar -cT -
"""


def of(package: bytes) -> bytes:
    """Compile the modules into a tar archive. Raises CalledProcessError, ImageError, KernelError."""
    root = debian_programs.root("trixie")
    with tempfile.TemporaryDirectory() as place:
        Path(place, "package.deb").write_bytes(package)
        return subprocess.check_output(["unshare", "--mount", "sh", "-ec", _COMPILE, "sh", str(root)], cwd=place)


def bring(node: Node, archive: bytes) -> None:
    """Unpack the archive before the package is installed. Raises CommandFailed."""
    node.put("/run/bytecode.tar", archive)
    node.run("tar -xf /run/bytecode.tar -C / && rm /run/bytecode.tar", 120, check=True)
