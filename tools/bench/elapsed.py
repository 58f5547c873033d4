# SPDX-License-Identifier: GPL-2.0-or-later
"""The part ``elapsed`` of the bench: how long callers wait on storage with a latency, and how many are refused."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import NamedTuple

from enforcer.daemon.base.loop import DaemonLoop
from tools.bench import slow_site
from tools.bench.slow_site import Took
from tools.lab.kubernetes.programs import NoKubernetes


class _Burst(NamedTuple):
    store: str
    latency_ms: int
    disks: int
    luns: bool = False


_COMPARED = {"one": "one volume", "sequence": "{} in sequence", "at-once": "{} at once", "release": "releasing {}"}
_BURSTS = {
    "etcd": _Burst("etcd", 10, 300),
    "sanlock": _Burst("sanlock", 2, 100),
    "sanlock-luns": _Burst("sanlock", 2, 100, luns=True),
    "kubernetes": _Burst("Kubernetes", 2, 100),
}
ROWS = (*_COMPARED, *_BURSTS)
RUNS = 3
_LATENCIES_MS = (1, 5)
_VOLUMES = 100
_SINGLES = 7  # mounts of one volume in each run
_MEMORY = "/dev/shm"  # so that a sync takes the stated time, and no more


@dataclass(frozen=True, slots=True)
class Sizes:
    """``volumes`` and ``latencies_ms`` replace those of each row, unless they are empty."""

    volumes: int | None = None
    latencies_ms: Sequence[int] = ()
    runs: int = RUNS


@dataclass(frozen=True, slots=True)
class Row:
    """Medians of the runs, but the sum of their refusals."""

    what: str
    latency_ms: int
    ms: float
    sanlock_ms: float | None
    refused: int
    cpu_ms: float
    commands: float

    @property
    def ratio(self) -> float | None:
        """Our time to that of sanlock."""
        return self.ms / self.sanlock_ms if self.sanlock_ms else None

    def __str__(self) -> str:
        beside = f"{self.sanlock_ms:>12,.1f}{self.ratio:>7.2f}" if self.sanlock_ms else " " * 19
        ours = f"{self.refused:>9}{self.cpu_ms:>9,.0f}{self.commands:>10,.0f}"
        return f"{self.what:<42}{self.latency_ms:>5} ms{self.ms:>10,.1f}{beside}{ours}"


HEADING = f"{'':<42}{'latency':>8}{'ms':>10}{'sanlock ms':>12}{'ratio':>7}{'refused':>9}{'CPU ms':>9}{'commands':>10}"


def missing() -> str:
    """Name a program that this part needs and this machine lacks, if there is one."""
    for program in ("nbdkit", "nbdfuse", "strace", slow_site.SYSTEM_PYTHON):
        if not shutil.which(program):
            return program
    found = subprocess.run([slow_site.SYSTEM_PYTHON, "-I", "-c", "import sanlock"], capture_output=True, check=False)
    return "python3-sanlock" if found.returncode else ""


def measure(names: Sequence[str], sizes: Sizes, say: Callable[[object], None]) -> list[Row]:
    """Take these of ``ROWS``, and say each when it is known. Raises OSError, EtcdError, TooLate."""
    compared = [name for name in _COMPARED if name in names]
    works = [_compare(compared, ms, sizes, say) for ms in sizes.latencies_ms or _LATENCIES_MS if compared]
    for burst in (burst for name, burst in _BURSTS.items() if name in names):
        for ms in sizes.latencies_ms or (burst.latency_ms,):
            works.append(_burst(burst._replace(latency_ms=ms, disks=sizes.volumes or burst.disks)))
    rows: list[Row] = []
    for work in works:
        with asyncio.Runner(loop_factory=DaemonLoop) as runner:
            for row in runner.run(work):
                say(row)
                rows.append(row)
    return rows


async def _compare(names: Sequence[str], latency_ms: int, sizes: Sizes, say: Callable[[object], None]) -> list[Row]:
    """Let the daemon on etcd and sanlock take turns, so that a slow moment of the machine hits both."""
    count = sizes.volumes or _VOLUMES
    ours = defaultdict[str, list[Took]](list)
    theirs = defaultdict[str, list[float]](list)
    with tempfile.TemporaryDirectory(prefix="enforcer-elapsed-", dir=_MEMORY) as place:
        async with (
            slow_site.peer(Path(place, "peer"), latency_ms, count) as peer,
            slow_site.daemon(Path(place, "ours"), "etcd", latency_ms, count) as daemon,
        ):
            say(f"  a read of 4 kB takes {peer.disk.read_ms(4096):.1f} ms, of 1 MB {peer.disk.read_ms(1 << 20):.1f} ms")
            for _ in range(sizes.runs):
                for _ in range(_SINGLES * ("one" in names)):
                    theirs["one"].append((await peer.take_and_release(1))[0])
                    ours["one"].append(await daemon.mount_one())
                    await daemon.release()
                if set(names) == {"one"}:
                    continue
                take_s, release_s = await peer.take_and_release(count)
                for name, seconds in (("sequence", take_s), ("at-once", take_s), ("release", release_s)):
                    theirs[name].append(seconds)
                if "sequence" in names:
                    ours["sequence"].append(await daemon.open_in_sequence())
                    await daemon.release()
                if "at-once" in names or "release" in names:
                    ours["at-once"].append(await daemon.open_at_once())
                    ours["release"].append(await daemon.release())
    return [_row(_COMPARED[name].format(count), latency_ms, ours[name], theirs[name]) for name in names]


async def _burst(burst: _Burst) -> list[Row]:
    """Open all at once, and release those that were permitted."""
    store, latency_ms, count, luns = burst
    with tempfile.TemporaryDirectory(prefix="enforcer-elapsed-", dir=_MEMORY) as place:
        try:
            async with slow_site.daemon(Path(place), store, latency_ms, count, luns=luns) as daemon:
                opens, releases = await daemon.open_at_once(), await daemon.release()
        except NoKubernetes as lack:
            print(f"Kubernetes is left out: {lack}", file=sys.stderr)
            return []
    kind = "LUNs" if luns else "volumes"
    return [
        _row(f"{count} {kind} at once, store {store}", latency_ms, [opens], ()),
        _row(f"releasing {count - opens.refused} {kind}, store {store}", latency_ms, [releases], ()),
    ]


def _row(what: str, latency_ms: int, ours: Sequence[Took], theirs_s: Sequence[float]) -> Row:
    return Row(
        what,
        latency_ms,
        median(took.seconds for took in ours) * 1e3,
        median(theirs_s) * 1e3 if theirs_s else None,
        sum(took.refused for took in ours),
        median(took.cpu_s for took in ours) * 1e3,
        median(took.commands for took in ours),
    )
