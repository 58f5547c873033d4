# SPDX-License-Identifier: GPL-2.0-or-later
"""``make bench``: what a verdict costs, in tables for people and one line of JSON.

It takes them in this order:

1. The daemon's CPU time on this machine (:mod:`tools.bench.native`), and the instructions and memory of a guest
   (:mod:`tools.bench.counts`). The speed of the emulator changes none of these.
2. The parts of a verdict that need no kernel. They only show which part could be the slow one.
3. How the cost of each part grows with a site (:mod:`tools.scaling`).
4. Elapsed times on disks with a latency, beside sanlock (:mod:`tools.bench.elapsed`).
5. Times in virtual machines (:mod:`tools.bench.machines`), for work that needs a gate and a second node.
6. A move and a failover under Pacemaker, with the gate and without.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import platform
import shutil
import struct
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from enforcer.kernel import fuse
from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Caller, Intent
from enforcer.model.lease import Claim, Granted, Holder
from enforcer.policy import parse
from enforcer.policy.engine import PolicyVerdict, decide
from enforcer.policy.rules import Policy
from enforcer.stores.sqlite import SqliteStore
from tools.bench import counts, elapsed, figures, machines, native, pacemaker, reserved
from tools.scaling import audit, daemon, fleet, policy, views, volumes
from tools.scaling.curve import Curve

ROOT = Path(__file__).resolve().parents[2]
MANY_RULES = 200
PARTS = ("native", "counts", "pieces", "curves", "elapsed", *machines.PARTS, "pacemaker")
_WITH_MACHINES = ("counts", *machines.PARTS, "pacemaker")
_WITH_LVMLOCKD = ("counts", "peer")


@dataclass(frozen=True, slots=True)
class Result:
    """One row."""

    what: str
    count: int
    per_second: float
    microseconds: float  # of one, on average


def timed(what: str, work: Callable[[], object], seconds: float) -> Result:
    """Do ``work`` again and again for about ``seconds``, after one that does not count."""
    work()
    count, began = 0, time.perf_counter()
    while True:
        work()
        count += 1
        passed = time.perf_counter() - began
        if passed >= seconds:
            return Result(what, count, count / passed, passed / count * 1e6)


def _policies() -> tuple[Policy, Policy]:
    few = parse.parse((ROOT / "policy/10-san.toml.example").read_bytes())
    san = next(rule for rule in few.rules if rule.id == "san")
    others = (replace(san, id=f"other-{n}", match=replace(san.match, target=(f"/srv/{n}",))) for n in range(MANY_RULES))
    return few, replace(few, rules=(*others, san), digest="")


def _decisions(seconds: float) -> Iterator[Result]:
    name = ResourceId("wwn-0x5000c500a1b2c3d4", ("p1",))
    device = Device(DevNum(8, 17), "sdb1", (name,), (str(name), name.lun, "sdb1", "/dev/sdb1"))
    caller = Caller(pid=1, tid=1, uid=0, comm="mount", exe="/usr/bin/mount", unit="session-1.scope")
    intent = Intent(1, UseKind.MOUNT, caller, "ext4", "/dev/sdb1", "/srv/db", dev=device.dev, device=device)
    few, many = _policies()
    for rules in (few, many):
        assert decide(rules, intent).action is PolicyVerdict.LEASE
        yield timed(f"policy decision, {len(rules.rules)} rules", partial(decide, rules, intent), seconds)


def _upcall(seconds: float) -> Result:
    body = struct.pack("<II", 24, 0) + b"user.enforcer.ask\0"
    data = struct.pack("<IIQQIIIHH", 40 + len(body), 22, 7, 2, 0, 0, 42, 0, 0) + body

    def work() -> None:
        request = fuse.parse(data)
        fuse.parse_getxattr(request)
        fuse.encode_reply(request.unique, bytes(24))

    return timed("upcall request read and answered", work, seconds)


def _leases(seconds: float) -> Iterator[Result]:
    async def all_of(place: Path) -> list[Result]:
        store = SqliteStore(Holder("node-1", "boot", "session"), place / "leases.sqlite")
        await store.open()
        results = []
        for size in (1, 8):
            claims = frozenset(Claim(ResourceId(f"wwn-{number}")) for number in range(size))
            count, began = 0, time.perf_counter()
            while (passed := time.perf_counter() - began) < seconds or not count:
                granted = await store.acquire(claims, {}, budget_s=5)
                assert isinstance(granted, Granted), granted
                await store.release(frozenset(claim.resource for claim in claims), granted.token)
                count += 1
            what = f"sqlite, a set of {size} acquired and released"
            results.append(Result(what, count, count / passed, passed / count * 1e6))
        await store.close()
        return results

    with tempfile.TemporaryDirectory(dir="/var/tmp") as place:  # not /tmp, which may be memory: a commit is an fsync
        yield from asyncio.run(all_of(Path(place)))


def measure(seconds: float = 1.0) -> list[Result]:
    """All rows, about ``seconds`` each."""
    return [*_decisions(seconds), _upcall(seconds), *_leases(seconds)]


def _at_least(least: int) -> Callable[[str], int]:
    def number(text: str) -> int:
        if int(text) < least:
            raise argparse.ArgumentTypeError(f"it must be {least} or more")
        return int(text)

    return number


def parser() -> argparse.ArgumentParser:
    """The command line."""
    made = argparse.ArgumentParser(
        prog="python -m tools.bench",
        description="Measure what a verdict costs.",
        epilog="example: python -m tools.bench --only verdict volumes --volumes 20 --json /tmp/figures.json",
    )
    made.add_argument("--kernel", default="6.12", metavar="SERIES", help="kernel of the virtual machines")
    made.add_argument("--no-machines", action="store_true", help="only what needs no kernel")
    made.add_argument("--json", type=Path, metavar="FILE", help="write the line of JSON there too")
    made.add_argument("--no-curves", action="store_true", help="not how the cost grows with a site")
    made.add_argument("--only", nargs="+", choices=PARTS, metavar="PART", help=f"of these: {', '.join(PARTS)}")
    made.add_argument("--no-floor", action="store_true", help="not beside a daemon that does only what is required")
    sizes = f"in each group, instead of {machines.MANY} for the part volumes and mostly {machines.SOME}"
    made.add_argument("--volumes", type=_at_least(2), metavar="N", help=f"so many volumes {sizes}")
    rounds = f"repeat each command on volumes so often, instead of {volumes.ROUNDS} times"
    made.add_argument("--rounds", type=_at_least(1), default=volumes.ROUNDS, metavar="N", help=rounds)
    plugs = f"pull the plug so often for each figure of the parts takeover and luns, instead of {reserved.RUNS} times"
    made.add_argument("--plugs", type=_at_least(1), default=reserved.RUNS, metavar="N", help=plugs)
    stores = f"for the part pacemaker, only these of {', '.join(pacemaker.STORES)}"
    made.add_argument(
        "--stores", nargs="+", choices=pacemaker.STORES, default=pacemaker.STORES, metavar="STORE", help=stores
    )
    rows = f"for the part elapsed, only these of {', '.join(elapsed.ROWS)}"
    made.add_argument("--rows", nargs="+", choices=elapsed.ROWS, default=elapsed.ROWS, metavar="ROW", help=rows)
    latencies = "for the part elapsed, these latencies instead of each row's own"
    made.add_argument("--latencies", nargs="+", type=_at_least(1), default=(), metavar="MS", help=latencies)
    runs = f"for the part elapsed, compare with sanlock so often, instead of {elapsed.RUNS} times"
    made.add_argument("--runs", type=_at_least(1), default=elapsed.RUNS, metavar="N", help=runs)
    return made


def chosen(options: argparse.Namespace) -> list[str]:
    """The parts that the options ask for."""
    left_out = [*(_WITH_MACHINES if options.no_machines else ()), *(("curves",) if options.no_curves else ())]
    return [part for part in PARTS if part in (options.only or PARTS) and part not in left_out]


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    options = parser().parse_args(arguments)
    parts = chosen(options)
    for part in parts:
        if program := _missing(part):
            print(f"bench: the part {part} needs {program}: python3 -m tools.lab.prerequisites bench", file=sys.stderr)
            return 1
    found: dict[str, object] = {
        "schema": 2,
        "cpus": os.cpu_count(),
        "machine": platform.machine(),
        "python": platform.python_version(),
    }
    if "native" in parts or "counts" in parts:
        found["counts"] = _counted(parts, options.kernel, options.volumes or machines.SOME)
    if "pieces" in parts:
        found["results"] = _pieces()
    if "curves" in parts:
        found["curves"] = [asdict(curve) | {"tenfold": curve.tenfold} for curve in _curves()]
        views.main()
    if "elapsed" in parts:
        print(f"\nElapsed time on disks with a latency\n{elapsed.HEADING}", flush=True)
        sizes = elapsed.Sizes(options.volumes, options.latencies, options.runs)
        rows = elapsed.measure(options.rows, sizes, partial(print, flush=True))
        found["elapsed"] = [asdict(row) | {"ratio": row.ratio} for row in rows]
    if set(parts) & set(machines.PARTS):
        run = machines.Run(
            options.kernel, parts, options.volumes, options.rounds, with_floor=not options.no_floor, plugs=options.plugs
        )
        found |= run.measure()
    if "pacemaker" in parts:
        found["pacemaker"] = _drawn([*pacemaker.measure(options.kernel, options.stores)], "under Pacemaker")
    line = json.dumps(found)
    print(line)
    if options.json:
        options.json.write_text(line + "\n")
    return 0


def _missing(part: str) -> str:
    """Name a program that a part needs and this machine lacks, if there is one."""
    if part in _WITH_LVMLOCKD and not shutil.which("lvmlockd", path="/usr/sbin:/sbin"):
        return "lvmlockd"
    return elapsed.missing() if part == "elapsed" else ""


def _counted(parts: Sequence[str], series: str, count: int) -> object:
    """Measure and draw the figures that no emulated time goes into; for the line of JSON."""
    from rich.console import Console

    taken = native.measure(count) if "native" in parts else []
    if "counts" in parts:
        print(f"A virtual machine with Debian's kernel {series} boots, and counts instructions", flush=True)
        taken += counts.measure(series, count, lambda text: print(f"  {text}", flush=True))
    print()
    Console().print(figures.table(taken, "counts, and CPU time on this machine; M: millions of instructions"))
    for figure in taken:
        if figure.unit != "MB":
            print(f"{figure.what}: {figure.source}")
    return figures.as_json(taken)


def _pieces() -> object:
    """Measure and draw what needs no kernel; for the line of JSON."""
    results = measure()
    print(f"{'':<44}{'per second':>12}{'us each':>12}")
    for result in results:
        print(f"{result.what:<44}{result.per_second:>12,.0f}{result.microseconds:>12,.1f}", flush=True)
    return [asdict(result) for result in results]


def _curves() -> Iterator[Curve]:
    """Draw each as it is taken. Raises OSError, EtcdError."""
    print("\nCPU time in ms, and what ten times as many cost")
    for part in (policy, audit, daemon, fleet):
        for curve in part.curves():
            sizes = "".join(f"{size:>8,}: {cpu_s * 1e3:<9.3g}" for size, cpu_s in curve.points)
            print(f"{curve.what:<44}{curve.unit:<13}{sizes:<72}x {curve.tenfold:.1f}", flush=True)
            yield curve


def _drawn(taken: Sequence[figures.Figure], title: str) -> object:
    """Draw a table; for the line of JSON."""
    from rich.console import Console

    print()
    Console().print(figures.table(taken, title))
    return figures.as_json(taken)


if __name__ == "__main__":
    sys.exit(main())
