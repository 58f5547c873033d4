# SPDX-License-Identifier: GPL-2.0-or-later
"""What ``enforcer uses`` costs on a node with many processes, on a made-up /proc."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.umount.users.namespaces import read_all
from enforcer.umount.users.subject import NamespaceMounts, UseSubject
from enforcer.umount.users.use_report import UseReport, find_uses, pids_of
from tools.scaling.curve import Curve, measured

PROCESSES = (10, 100, 1000)
FILES, MAPPINGS = 10, 100  # of each process
_DISK = DevNum(8, 17)
_MOUNTINFO = "900001 1 8:1 / / rw - ext4 /dev/sda1 rw\n900002 900001 8:17 / /srv rw - ext4 /dev/sdb1 rw\n"


def make(root: Path, processes: int) -> None:
    """Every process has one file of /srv open for writing."""
    maps = "".join(
        f"7f{each:06x}000-7f{each:06x}fff r-xp 00000000 08:01 {each} /usr/lib/{each}.so\n" for each in range(MAPPINGS)
    )
    for pid in range(1, processes + 1):
        place = root / f"proc/{pid}"
        (place / "fdinfo").mkdir(parents=True)
        (place / "ns").mkdir()
        (place / "ns/mnt").symlink_to("mnt:[1]")
        for number in range(FILES):
            mount = 900001 if number else 900002
            (place / f"fdinfo/{number}").write_text(f"pos:\t0\nflags:\t0100001\nmnt_id:\t{mount}\nino:\t{number}\n")
        for name in ("cwd", "root", "exe"):
            (place / name).symlink_to("/")
        for name, text in (("maps", maps), ("comm", "db\n"), ("cgroup", f"0::/system.slice/db@{pid % 9}.service\n")):
            (place / name).write_text(text)
    (root / "proc/1/mountinfo").write_text(_MOUNTINFO)
    (root / "proc/self").symlink_to("1")


def look(root: Path) -> UseReport:
    """Who uses /srv there."""
    pids = pids_of(root / "proc")
    return find_uses(UseSubject(frozenset({_DISK})), NamespaceMounts(read_all(root / "proc", pids)), pids, root)


def curves() -> Iterator[Curve]:
    """CPU time by number of processes."""

    def prepare(processes: int) -> Callable[[], object]:
        place = tempfile.TemporaryDirectory()
        make(Path(place.name), processes)
        return lambda: (look(Path(place.name)), place)

    yield measured("enforcer uses PATH", "processes", PROCESSES, prepare)
