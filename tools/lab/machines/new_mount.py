# SPDX-License-Identifier: GPL-2.0-or-later
"""mount(8) and umount(8) of Debian 13 for the guests, whatever release this machine is.

Since util-linux 2.39, mount(8) uses fsconfig(2), which meets other hooks than mount(2). The programs need a newer C
library than Debian 12 has, so they get libraries of their own. A case about mount(2) runs ``/run/attempt mount``.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path

from tools.lab import kernels

_PROGRAMS = ("mount", "umount")
_LOADER = "ld-linux-x86-64.so.2"
_LIBRARIES = {  # by package
    "libc6": (_LOADER, "libc.so.6"),
    "libmount1": ("libmount.so.1",),
    "libblkid1": ("libblkid.so.1",),
    "libselinux1": ("libselinux.so.1",),
    "libpcre2-8-0": ("libpcre2-8.so.0",),
}
_IN_GUEST = "/usr/local/lib/mount"


def files() -> dict[str, Path]:
    """The files and directories that replace the host's, by their place in the image. Raises KernelError."""
    place = kernels.cache_dir() / "mount"
    made = place / "trixie"
    with kernels.locked(place / "lock", "debian: another run unpacks mount(8), waiting"):
        if not made.exists():
            kernels.say("downloading mount(8) of Debian 13, once")
            with tempfile.TemporaryDirectory(dir=place) as draft:
                _make(Path(draft)).rename(made)
    return {"usr/local": made / "local", **{f"usr/bin/{name}": made / name for name in _PROGRAMS}}


def _make(draft: Path) -> Path:
    apt = kernels.Apt(draft / "apt", suites=("trixie",))
    apt.update()
    for package in ("mount", *_LIBRARIES):
        apt.unpack(package, draft)
    made = draft / "made"
    libraries = made / Path(_IN_GUEST).relative_to("/usr")
    libraries.mkdir(parents=True)
    for name in (name for names in _LIBRARIES.values() for name in names):
        shutil.copy(draft / "usr/lib/x86_64-linux-gnu" / name, libraries)
    for name in _PROGRAMS:
        # Unlike a RUNPATH, an RPATH also holds for the libraries of a library.
        options = ("--set-interpreter", f"{_IN_GUEST}/{_LOADER}", "--force-rpath", "--set-rpath", _IN_GUEST)
        program = shutil.copy(draft / "usr/bin" / name, made)
        done = subprocess.run(["patchelf", *options, program], capture_output=True, text=True)
        if done.returncode:
            raise kernels.KernelError(f"cannot give {name} its libraries: {done.stderr.strip()}")
    return made
