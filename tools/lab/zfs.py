# SPDX-License-Identifier: GPL-2.0-or-later
"""ZFS for the lab's guests, built from Debian's packages for the lab's 6.12 and cached.

Debian ships the modules as source only. They are built here with the stock ``configure`` and ``make``.
Nothing is installed: every package is unpacked into a directory that is removed after the build.
The programs come from bookworm-backports, because those run on Debian 12 and 13 alike.

The cache has one directory for each kernel version:

    spl.ko, zfs.ko   the modules, without debug data
    sbin/            zpool, zfs, zdb, zgenhostid
    lib/             the libraries of ZFS that they need
    debian/          systemd/ and udev/: the unit files and the rules of zfsutils-linux

It is made under another name and renamed when it is whole. A cached directory touches no network.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from tools.lab import kernels

SERIES = "6.12"
_BUILD_LIMIT_S = 3600
PROGRAMS = ("zpool", "zfs", "zdb", "zgenhostid")
MODULES = ("spl.ko", "zfs.ko")  # in the order of loading
MARKER = "complete-1"  # raise the number when the layout changes

_SUITE = "bookworm-backports"
_LIBRARIES = ("libnvpair3linux", "libuutil3linux", "libzfs6linux", "libzpool6linux")
_KBUILD = re.compile(rf"linux-kbuild-{re.escape(SERIES)}\.(\d+)\+deb12(?:\.(\d+))?")

# These leave auto.conf, which only make reads. The C headers keep them, so the kernel's structures stay the same.
_DROPPED = (
    "CONFIG_CC_HAS_MIN_FUNCTION_ALIGNMENT",  # an option that gcc has only since version 14
    "CONFIG_DEBUG_INFO",  # debug data costs time and would be stripped
    "CONFIG_DEBUG_INFO_BTF_MODULES",  # needs debug data and pahole
)


class ZfsError(Exception):
    """ZFS cannot be had; the message says why."""


def kbuild_package(packages: Iterable[str]) -> str:
    """Choose the newest build tools of Debian 12. The kernel's own need a newer libc. Raises ZfsError."""
    matches = [match for match in map(_KBUILD.fullmatch, packages) if match]
    if not matches:
        raise ZfsError(f"the mirror has no linux-kbuild-{SERIES} in {_SUITE}")
    return max(matches, key=lambda match: (int(match[1]), int(match[2] or 0)))[0]


def header_packages(version: str) -> tuple[str, str]:
    """Name the headers of a kernel: those of its flavour, then the common ones."""
    return f"linux-headers-{version}", f"linux-headers-{version.removesuffix('-amd64')}-common"


def adapt_headers(flavour: Path, common: Path, kbuild: Path) -> None:
    """Make unpacked headers work where they lie, and with this machine's gcc."""
    (flavour / "Makefile").write_text(f"include {common}/Makefile\n")
    for directory in (flavour, common):
        for name in ("scripts", "tools"):
            (directory / name).unlink(missing_ok=True)
            (directory / name).symlink_to(kbuild / name)
    variables = flavour / ".kernelvariables"
    variables.write_text(re.sub(r"\bgcc-\d+", "gcc", variables.read_text()))
    settings = flavour / "include/config/auto.conf"
    lines = settings.read_text().splitlines(keepends=True)
    settings.write_text("".join(line for line in lines if line.partition("=")[0] not in _DROPPED))


def _say(text: str) -> None:
    print(f"zfs: {text}", file=sys.stderr, flush=True)


def _unpack(version: str, tree: Path) -> Path:
    """Unpack every package into the tree. Returns the directory of the kernel's build tools."""
    apt = kernels.Apt(tree / "apt", components=("main", "contrib"))
    apt.update()
    kbuild = kbuild_package(apt.names())
    of_zfs = [f"{name}/{_SUITE}" for name in ("zfs-dkms", "zfsutils-linux", *_LIBRARIES)]
    for package in (*of_zfs, *header_packages(version), kbuild):
        apt.unpack(package, tree)
    return tree / "usr/lib" / kbuild


def _step(command: Sequence[str], place: Path, log: Path) -> None:
    """Run one step of the build, with its output in the log. Raises ZfsError."""
    # A make that started the tests would pass its own variables on to the kernel's makefiles.
    environment = {"PATH": os.environ.get("PATH", os.defpath), "LC_ALL": "C"}
    began = time.monotonic()
    with log.open("a") as file:
        done = subprocess.run(command, cwd=place, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    if done.returncode:
        raise ZfsError(f"the build failed in {command[0]}, see {log}")
    _say(f"{command[0]} took {time.monotonic() - began:.0f} s")


def _build_modules(version: str, tree: Path, kbuild: Path, into: Path, log: Path) -> None:
    flavour, common = (tree / "usr/src" / name for name in header_packages(version))
    adapt_headers(flavour, common, kbuild)
    (source,) = (tree / "usr/src").glob("zfs-*")
    headers = (f"--with-linux={common}", f"--with-linux-obj={flavour}")
    _step(["./configure", "--disable-dependency-tracking", "--with-config=kernel", *headers], source, log)
    _step(["make", f"-j{len(os.sched_getaffinity(0))}"], source, log)
    for name in MODULES:
        shutil.copy(source / "module" / name, into)
    _step(["strip", "--strip-debug", *MODULES], into, log)


def collect(tree: Path, into: Path) -> None:
    """Copy programs, libraries, unit files and rules out of the unpacked packages. Raises ZfsError."""
    wanted = [("sbin", f"*bin/{name}") for name in PROGRAMS]
    wanted.append(("lib", "lib/x86_64-linux-gnu/lib*.so.?"))  # only the names that the loader asks for
    wanted.append(("debian/systemd", "lib/systemd/system/*"))
    wanted.append(("debian/udev", "lib/udev/rules.d/*"))
    for folder, pattern in wanted:
        found = [path for top in (tree, tree / "usr") for path in top.glob(pattern) if path.is_file()]
        if not found:
            raise ZfsError(f"Debian's packages of ZFS hold no {pattern}")
        (into / folder).mkdir(parents=True, exist_ok=True)
        for path in found:
            shutil.copy(path, into / folder)


def _build(version: str, root: Path) -> None:
    work = root.with_name(f"{version}.partial")
    log = root.with_name(f"{version}.log")
    tree = work / "tree"
    result = work / "result"
    for leftover in (root, work):
        shutil.rmtree(leftover, ignore_errors=True)
    result.mkdir(parents=True)
    log.write_text("")
    _say(f"building for {version}, which takes some minutes once; the log is {log}")
    kbuild = _unpack(version, tree)
    collect(tree, result)
    _build_modules(version, tree, kbuild, result, log)
    (result / MARKER).touch()
    result.rename(root)
    shutil.rmtree(work)  # after a failure it stays, since the log points into it


@contextlib.contextmanager
def _own_time_limit() -> Iterator[None]:
    """Keep the build out of the time limit of the case that needs ZFS first. pytest-timeout uses this timer."""
    left_s, _ = signal.getitimer(signal.ITIMER_REAL)
    signal.setitimer(signal.ITIMER_REAL, _BUILD_LIMIT_S if left_s else 0)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, left_s)


def built(version: str) -> Path:
    """Return the directory with ZFS for a kernel (as in uname -r), and build it if need be. Raises ZfsError."""
    if not version.startswith(f"{SERIES}."):
        raise ZfsError(f"the lab builds ZFS for Linux {SERIES} only, not for {version}")
    root = kernels.cache_dir().absolute() / "zfs" / version
    try:
        with _own_time_limit(), kernels.locked(root.with_name("lock"), "zfs: another run builds it, waiting"):
            if not (root / MARKER).exists():
                _build(version, root)
    except (kernels.KernelError, OSError, subprocess.CalledProcessError) as error:
        raise ZfsError(str(error)) from error
    return root


def main() -> int:
    """Build ZFS for the lab's kernel and print its directory."""
    argparse.ArgumentParser(prog="python -m tools.lab.zfs", description="Build ZFS for the lab.").parse_args()
    try:
        print(built(kernels.newest(SERIES).version))
    except (ZfsError, kernels.KernelError) as error:
        _say(str(error))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
