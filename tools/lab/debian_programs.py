# SPDX-License-Identifier: GPL-2.0-or-later
"""The programs of a Debian release, unpacked into a directory: a root for namespaces, whatever release this machine is.

apt checks the signatures and finds the dependencies. No package is installed, so no script of a package runs. The few
files that such scripts would make, and that a cluster needs, are made here. That takes seconds of CPU time, and a
minute of downloads. The directory stays in the cache, and nobody writes to it: who needs that puts an overlay over it.

``python -m tools.lab.debian_programs trixie`` prepares one.
"""

from __future__ import annotations

import argparse
import fcntl
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tools.lab import kernels
from tools.lab.debian import RELEASES
from tools.lab.machines.images import ImageError, digest, hold

CLUSTER = ("corosync", "pacemaker", "pacemaker-cli-utils", "resource-agents")
BASIC = ("?essential", "e2fsprogs", "iproute2", "kmod", "mount", "procps", "psmisc", "python3", "tzdata")
MARKER = "complete"
LAYOUT = 1  # raise the number when a root is made in another way

# Debian 12 still has packages with files in /bin and /lib. In a root that was installed, these are links as well.
LINKS = 'for d in bin sbin lib lib64; do mkdir -p "$1/usr/$d"; ln -s "usr/$d" "$1/$d"; done'
# What the scripts of base-passwd, debianutils, mawk, pacemaker-common and tzdata do.
FINISH = """
set -e
cp usr/share/base-passwd/passwd.master etc/passwd
cp usr/share/base-passwd/group.master etc/group
echo 'haclient:x:189:' >> etc/group
echo 'hacluster:x:189:189::/var/lib/pacemaker:/usr/sbin/nologin' >> etc/passwd
ln -sf mawk usr/bin/awk
ln -sf which.debianutils usr/bin/which
ln -sf /usr/share/zoneinfo/Etc/UTC etc/localtime
mkdir -p mnt proc sys dev run tmp
"""


def root(release: str) -> Path:
    """The root with the programs of a cluster, from the cache if it is there. Raises ImageError, KernelError."""
    base = kernels.cache_dir() / "images"
    base.mkdir(parents=True, exist_ok=True)
    target = base / f"programs-{release}.{digest([LAYOUT, BASIC, CLUSTER, LINKS, FINISH])}"
    with (base / f"programs-{release}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (target / MARKER).exists():
            print(f"debian: downloading the cluster's programs of {release}, once", file=sys.stderr, flush=True)
            shutil.rmtree(target, ignore_errors=True)
            _make(release, target)
        hold(target / MARKER)
        _forget(base, release, target)
    return target


def unpack(release: str, packages: Sequence[str], into: Path) -> None:
    """Unpack packages with all that they need into a new directory. Raises ImageError, KernelError."""
    options = ["--mode=root", "--variant=extract", "--format=directory", f"--setup-hook={LINKS}"]
    include = [f"--include={name}" for name in packages]  # one each: a pattern may hold a comma
    _tool("mmdebstrap", *options, *include, release, str(into), kernels.mirror())


def _make(release: str, target: Path) -> None:
    with tempfile.TemporaryDirectory(prefix=f"{release}.", dir=target.parent) as place:
        draft = Path(place) / "root"
        unpack(release, (*BASIC, *CLUSTER), draft)
        _tool("sh", "-c", FINISH, cwd=draft)
        (draft / MARKER).touch()
        draft.rename(target)


def _tool(*command: str, cwd: Path | None = None) -> None:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    if done.returncode:
        raise ImageError(f"{command[0]} failed: {(done.stderr or done.stdout).strip()[-500:]}")


def _forget(base: Path, release: str, current: Path) -> None:
    """Remove the roots that an older version of this file made, but for those that somebody uses."""
    for marker in base.glob(f"programs-{release}.*/{MARKER}"):
        if marker.parent == current:
            continue
        with marker.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            marker.unlink()
        shutil.rmtree(marker.parent, ignore_errors=True)


def this_machine() -> str:
    """The name of the release that this machine runs; empty if it has none."""
    try:
        with open("/etc/os-release") as file:
            words = dict(line.strip().split("=", 1) for line in file if "=" in line)
    except OSError:
        return ""
    return words.get("VERSION_CODENAME", "").strip('"')


def main() -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tools.lab.debian_programs", description=(__doc__ or "")[:115])
    parser.add_argument("release", choices=list(RELEASES))
    try:
        print(root(parser.parse_args().release))
    except (ImageError, kernels.KernelError) as error:
        print(f"debian: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
