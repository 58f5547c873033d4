# SPDX-License-Identifier: GPL-2.0-or-later
"""How many instructions a mount of a tmpfs takes with the gate, without it, and with programs that do nothing.

The clock of the guest counts instructions (``-icount shift=0``, qemu(1): each takes a nanosecond). So it makes no
difference what else the machine does. The guest has no disk and no daemon: such a mount asks nobody.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tools.bench.figures import Figure, calls, interval
from tools.lab.lab import Lab
from tools.lab.machines.images import CHECKOUT
from tools.lab.machines.vm import CommandFailed, Node
from tools.lab.uses import ways
from tools.packaging import bpf

COUNTING = "tcg,thread=single"  # -icount wants it
MOUNTS, ROUNDS = 100, 8
TURNS = 12  # in which time is measured
EMPTY = "/run/empty.bpf.o"
SIDES = (None, EMPTY, "")  # as the programs of _mounts()
_MOUNTS = """
import subprocess, sys
sys.path.insert(0, checkout)
from pathlib import Path
from enforcer.kernel import abi, program
from enforcer.kernel.tables import Tables

attached = program._load_and_attach(Path(path) if path else program.object_path()) if attach else None
if attached and not path:
    tables = Tables(attached.maps)
    tables.set_fstype("tmpfs", abi.FsHandling.PASS)
    tables.configure(enforce=1, types_asked=asked)
Path(where).mkdir(exist_ok=True)
command = ["/run/timed", "mount", str(count), "none", where, "tmpfs"]
result = "".join(subprocess.run(command, capture_output=True, text=True).stdout for _ in range(rounds))
if attached:
    attached.detach()
"""


class PathLength(NamedTuple):
    """Instructions of one mount(2)."""

    bare: int  # without the gate
    empty: int  # with programs that do nothing, at the hooks that such a mount passes
    gate: int
    asked: int  # the same, while a rule names another type without a device

    def figures(self) -> list[Figure]:
        """For the table of ``make bench``."""
        source = f"the fewest of {MOUNTS * ROUNDS} mount(2), by a clock that counts instructions"
        beside = "without the gate"
        return [
            Figure(what, value / 1e3, "thousand", beside, self.bare / 1e3, source)
            for what, value in (
                ("instructions for a mount of a tmpfs", self.gate),
                ("the same with programs that do nothing", self.empty),
            )
        ]


def measure(series: str) -> PathLength:
    """Boot a machine and count. Raises LostVM, CommandFailed, CalledProcessError."""
    with _machine(series, counts=True) as node:
        _mounts(node)  # a kernel that has just booted takes longer
        bare, empty, gate = (min(_mounts(node, programs)) for programs in SIDES)  # the others were interrupted, say
        return PathLength(bare, empty, gate, min(_mounts(node, "", asked=1)))


def in_time(series: str) -> list[Figure]:
    """The same by an ordinary clock, all sides in turns. Raises LostVM, CommandFailed, CalledProcessError."""
    with _machine(series, counts=False) as node:
        turns = [[median(_mounts(node, programs, rounds=1)) / 1e3 for programs in SIDES] for _ in range(TURNS)]
    bare, empty, gate = (median(side) for side in zip(*turns, strict=True))
    source = f"{TURNS * MOUNTS} mount(2) on each side, in turns"
    nothing, without = "with programs that do nothing", "without the gate"
    return [
        Figure(
            f"mount of a tmpfs {nothing}", empty, "us", without, bare, source, interval([t[1] / t[0] for t in turns])
        ),
        Figure("with the gate", gate, "us", without, bare, source, interval([t[2] / t[0] for t in turns])),
        Figure("with the gate", gate, "us", nothing, empty, source, interval([t[2] / t[1] for t in turns])),
    ]


@contextmanager
def _machine(series: str, *, counts: bool) -> Iterator[Node]:
    """``counts``: its clock counts instructions."""
    lab = Lab(series, 1, etcd=False, qemu=("-icount", "shift=0,sleep=off") if counts else (), say=lambda _: None)
    try:
        lab.prepare()
        if counts:
            lab.nodes[0].accel = COUNTING
        lab.start()
        ways.bring(lab.nodes[0], ways.build(lab.workdir, "timed"))
        lab.nodes[0].put(EMPTY, _empty_programs(lab.workdir).read_bytes())
        yield lab.nodes[0]
    finally:
        lab.stop()


def _empty_programs(place: Path) -> Path:
    """Raises CalledProcessError."""
    source, made = CHECKOUT / "tools/lab/empty.bpf.c", place / "empty.bpf.o"
    subprocess.run(["clang", *bpf.flags(), f"-I{bpf.ROOT}/bpf", "-c", str(source), "-o", str(made)], check=True)
    return made


def _mounts(node: Node, programs: str | None = None, *, asked: int = 0, rounds: int = ROUNDS) -> list[int]:
    """What each mount took. ``programs``: an object in the guest, "" for the product's own."""
    said = node.py(
        _MOUNTS,
        120,
        checkout=str(CHECKOUT),
        attach=programs is not None,
        path=programs or "",
        asked=asked,
        where=ways.MOUNT_POINT,
        count=MOUNTS,
        rounds=rounds,
    )
    found = calls(said)
    if len(found) != MOUNTS * rounds or any(call.errno for call in found):
        raise CommandFailed(f"{node.name}: not every mount of a tmpfs has worked: {said[-200:]}")
    return [call.ns for call in found]


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tools.path_length",
        description="Count the instructions of a mount of a tmpfs.",
        epilog="example: python -m tools.path_length 6.18",
    )
    parser.add_argument("series", nargs="?", default="6.12", help="kernel of the virtual machine")
    parser.add_argument("--time", action="store_true", help="measure the time instead")
    options = parser.parse_args(arguments)
    if options.time:
        for figure in in_time(options.series):
            low, high = figure.within or (0.0, 0.0)
            print(f"{figure.what}, {figure.counterpart}: {figure.ratio:.2f} ({low:.2f} to {high:.2f})")
        return 0
    counted = measure(options.series)
    for name, instructions in counted._asdict().items():
        print(f"{name:<8}{instructions:>8,}{instructions / counted.bare:>8.3f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
