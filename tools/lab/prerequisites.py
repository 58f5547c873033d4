# SPDX-License-Identifier: GPL-2.0-or-later
"""The Debian packages that building, testing and the lab stand on, and their installation where they are missing.

A set for each purpose, so that nobody gets more than needed: a production node that only builds and watches has no use
for a cluster manager. The guests run the host's own root, so what a test starts in a guest is listed here too.
``python -m tools.lab.prerequisites [SET]...`` installs, all of them unless told which; ``--list`` prints.
On other systems it installs nothing, and names what a build lacks.

Debian starts the services of a package when it is installed, and enables them for the next boot. Neither is wanted of
a package that a test needs: none is started, and what was enabled is disabled again. What was there before stays.
"""

from __future__ import annotations

import fcntl
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from tools.packaging import needs

BUILD = (
    "clang",
    "gcc",
    "groff-base",
    "libbpf-dev",
    "libbpf1",
    "libc6-dev",
    "linux-libc-dev",
    "llvm",
    "make",
    "python3-venv",
    "util-linux",
)
STORY = (  # two virtual machines, their disks and their lease store
    "btrfs-progs",
    "busybox-static",
    "dmsetup",
    "e2fsprogs",
    "erofs-utils",
    "etcd-server",
    "fdisk",
    "iproute2",
    "kmod",
    "nbdkit",
    "patchelf",
    "procps",
    "qemu-system-x86",
    "util-linux",
    "xfsprogs",
    "zstd",
)
LOGS = ("brotli", "bzip2", "logrotate", "lz4", "lzip", "lzop", "ncompress", "xz-utils", "zstd")  # what rotates a log
STORES = (
    *LOGS,
    "btrfs-progs",
    "corosync",
    "dosfstools",
    "e2fsprogs",
    "etcd-server",
    "fdisk",
    "lvm2",
    "ocfs2-tools",
    "sanlock",
    "strace",
    "util-linux",
    "xfsprogs",
)  # real servers, and what makes real images
CLUSTERS = (  # what only some virtual machines and the real clusters need
    "btrfs-progs",
    "corosync",
    "dlm-controld",
    "fence-agents-ipmilan",
    "fuse2fs",
    "gfs2-utils",
    "initramfs-tools-core",
    "ipmitool",
    "lvm2",
    "mdadm",
    "mmdebstrap",
    "nginx",
    "ocfs2-tools",
    "open-iscsi",
    "openipmi",
    "openssh-client",
    "pacemaker",
    "pacemaker-cli-utils",
    "python3-bpfcc",
    "qemu-utils",
    "resource-agents",
    "sanlock",
    "sg3-utils",
    "systemd",
)
# For the nodes of the SAN.
SAN = ("cryptsetup-bin", "dmsetup", "kpartx", "lvm2", "multipath-tools", "nvme-cli", "open-iscsi", "sg3-utils", "udev")
# For the stacks of tests/vm/lives.
LIVES = ("bcache-tools", "cryptsetup-bin", "drbd-utils", "lvm2", "mdadm", "nvme-cli", "thin-provisioning-tools")
LOOKS = ("gdisk", "parted", "smartmontools")  # commands that only look at a disk
SCREENS = ("chromium", "less", "tmux")  # what the views are looked at with
PACKAGING = ("fish", "git", "lintian", "qemu-system-arm", "zsh")  # what tries the packages, and the object for arm64
# The peers that make bench compares with, and what slows their disks down.
BENCH = ("libnbd-bin", "lvm2", "lvm2-lockd", "nbdkit", "python3-sanlock", "sanlock", "strace")
SETS = {
    "build": BUILD,
    "story": STORY,
    "stores": STORES,
    "clusters": CLUSTERS,
    "san": SAN,
    "lives": LIVES,
    "looks": LOOKS,
    "screens": SCREENS,
    "packaging": PACKAGING,
    "bench": BENCH,
    "rpm": ("rpm",),
    "image": ("mmdebstrap",),
}
PACKAGES = tuple(sorted({name for packages in SETS.values() for name in packages}))
BASIC = {f"{name}.service" for name in ("dbus", "kmod", "procps", "udev")}  # what other services stand on
DEBIAN_12 = {"fence-agents-ipmilan": "fence-agents"}  # all agents are one package there


class PrerequisiteError(Exception):
    """The packages cannot be installed; the message says why."""


class NeedsRoot(PrerequisiteError):
    """They could be, by root."""


def named(packages: tuple[str, ...], version: str) -> tuple[str, ...]:
    """What they are called in this version of Debian (VERSION_ID of os-release(5), empty: the one to come)."""
    return tuple(DEBIAN_12.get(name, name) for name in packages) if version == "12" else packages


def _here(packages: tuple[str, ...]) -> tuple[str, ...]:
    try:
        return named(packages, platform.freedesktop_os_release().get("VERSION_ID", ""))
    except OSError:
        return packages


def missing(status: Mapping[str, str], packages: tuple[str, ...] = PACKAGES) -> list[str]:
    """Those that are not installed, by dpkg's status (``install ok installed``)."""
    return [name for name in packages if not status.get(name, "").endswith("ok installed")]


def installed(packages: tuple[str, ...]) -> dict[str, str]:
    """Package -> status, as dpkg has it."""
    query = ["dpkg-query", "-W", "-f", "${Package}\t${Status}\n", *packages]
    lines = subprocess.run(query, capture_output=True, text=True).stdout.splitlines()
    return dict(line.split("\t", 1) for line in lines)


def wait_for_apt(root: Path = Path("/")) -> None:
    """Wait until no other program holds a lock of apt. apt-get's own time-out covers only that of dpkg."""
    for name in ("var/lib/dpkg/lock-frontend", "var/lib/apt/lists/lock", "var/cache/apt/archives/lock"):
        with suppress(FileNotFoundError), (root / name).open("rb") as lock:
            try:
                fcntl.lockf(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except (BlockingIOError, PermissionError):
                print(f"packages: waiting for the program that holds /{name}", file=sys.stderr, flush=True)
                fcntl.lockf(lock, fcntl.LOCK_SH)


def _apt(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["apt-get", "-qq", "-y", *arguments],
        capture_output=True,
        text=True,
        env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"},
    )


def _is_debian() -> bool:
    """Say whether apt manages this system. Others may have its programs too, to build packages."""
    return all(map(shutil.which, ("dpkg-query", "apt-get"))) and Path("/etc/debian_version").exists()


def ensure(packages: tuple[str, ...] = PACKAGES) -> None:
    """Install what is missing; nothing at all happens if nothing is. Raises PrerequisiteError."""
    if not _is_debian():
        raise PrerequisiteError("this is not a Debian system")
    packages = _here(packages)
    wanted = missing(installed(packages), packages)
    if not wanted:
        return
    if os.geteuid() != 0:
        raise NeedsRoot(f"run it as root once, which is needed for: apt-get install {' '.join(wanted)}")
    print(f"packages: installing {' '.join(wanted)} (a minute or two)", file=sys.stderr, flush=True)
    done = _install(wanted)
    if done.returncode:  # the package lists may be old, or not there yet
        print("packages: reading the package lists", file=sys.stderr, flush=True)
        wait_for_apt()
        updated = _apt("update")
        done = _install(wanted) if updated.returncode == 0 else updated
    if done.returncode:
        raise PrerequisiteError(f"apt-get failed: {done.stderr.strip()[-500:]}")


def _install(packages: list[str]) -> subprocess.CompletedProcess[str]:
    """Try once to install packages, whose services start neither now nor at boot."""
    wait_for_apt()  # first, or the other program's services would be kept from starting too
    boots, before = Path("/sbin/init").exists(), started_at_boot()
    try:
        with _no_service_started():
            return _apt("install", "--no-install-recommends", *packages)
    finally:  # an interrupted installation has enabled some already
        if boots:  # in a container without an init nothing starts by itself
            keep_from_boot(started_at_boot() - before - BASIC)


@contextmanager
def _no_service_started() -> Iterator[None]:
    """While packages are installed: invoke-rc.d(8) asks /usr/sbin/policy-rc.d, and 101 forbids it."""
    policy = Path("/usr/sbin/policy-rc.d")
    if policy.exists():
        yield
        return
    handle, temporary = tempfile.mkstemp(dir=policy.parent)
    with os.fdopen(handle, "w") as file:
        file.write("#!/bin/sh\nexit 101\n")
    Path(temporary).chmod(0o755)
    Path(temporary).rename(policy)
    try:
        yield
    finally:
        policy.unlink()


def started_at_boot(root: Path = Path("/")) -> set[str]:
    """Units that systemd starts by itself, and init scripts of the usual run levels, which it starts too."""
    units = {path.name for path in (root / "etc/systemd/system").glob("*.wants/*")}
    scripts = {path.name[3:] + ".service" for path in (root / "etc").glob("rc[S2].d/S[0-9][0-9]*")}
    return units | scripts


def keep_from_boot(units: set[str]) -> None:
    """Disable what an installation has just enabled, and say so."""
    if not units:
        return
    for unit in sorted(units):
        script = unit.removesuffix(".service")
        if Path("/etc/init.d", script).exists():
            subprocess.run(["update-rc.d", script, "disable"], capture_output=True)
        if shutil.which("systemctl"):
            subprocess.run(["systemctl", "disable", unit], capture_output=True)
    left = " ".join(sorted(unit.removesuffix(".service") for unit in units))
    print(f"packages: not started at boot (systemctl enable NAME changes that): {left}", file=sys.stderr, flush=True)


def main(arguments: list[str]) -> int:
    """Returns the exit code, 4 (no permission) if only root could go on."""
    names = [word for word in arguments if word != "--list"]
    if unknown := set(names) - set(SETS):
        print(f"packages: there is no set {', '.join(sorted(unknown))}: {', '.join(SETS)}", file=sys.stderr)
        return 2
    packages = tuple(sorted({package for name in names or SETS for package in SETS[name]}))
    if "--list" in arguments:
        print("\n".join(_here(packages)))
        return 0
    try:
        if _is_debian():
            ensure(packages)
        elif complaint := needs.complaint(names or SETS):
            raise PrerequisiteError(complaint)
    except PrerequisiteError as error:
        print(f"packages: {error}", file=sys.stderr)
        return 4 if isinstance(error, NeedsRoot) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
