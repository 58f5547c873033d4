# SPDX-License-Identifier: GPL-2.0-or-later
"""What the product costs and what it saves, measured on a running lab, each figure beside a counterpart of the same
run: with emulated CPUs a time alone means nothing, the ratio of two does.

System calls are timed by a C program in the guest (``tools/lab/uses/timed.c``), for an interpreter in the loop would be
most of what is seen. Node-2 is measured; node-1 only holds what node-2 shall be refused. Every function leaves the
LUNs free and the daemons running, and raises CommandFailed if something else happened than what it was to time: a
refusal must not pass for a fast mount.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from errno import EBUSY
from statistics import median
from typing import TYPE_CHECKING

from enforcer.daemon.requests.stages import self_test
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.ends import GATE_DOWN, KEEPER, KEEPER_KILLED
from tools.lab.machines.vm import CommandFailed, Node
from tools.lab.uses import ways

if TYPE_CHECKING:
    from rich.table import Table

STORM = 1000  # tmpfs mounts
TURNS = 40  # in which they are done
CROWD = 32  # mounts at once, so that the daemon's memory is that of a busy one
VERDICTS, ROUNDS = 100, 3  # both sides take turns: a slow second of the machine hits both
FIRST_MOUNTS, REFUSALS, READS = 9, 20, 50
STARTS = 3
SETTLE_S = 5  # the kernel frees the gate before in the background, and a load would wait for that
IDLE_S = 30  # three of the daemon's longest rounds
QUIET_NS = 300_000_000  # of CPU time in two seconds
FS_MIB = 24  # the same filesystem on the LUN and on its unguarded counterpart
ANCHOR = "/run/enforcer/upcall/anchor"
PINS = "/sys/fs/bpf/enforcer"
RSS_LIMIT_MB = {"enforcerd": 68, "enforcer-keeper": 30}  # the README states the first, for 100 open volumes
PIDS = {"enforcerd": "cat /run/enforcer/enforcerd.lock", "enforcer-keeper": KEEPER}
START = "start of enforcerd and keeper, to READY"
BARE_START = "bare interpreter, to its first statement"

_SPAWN = """
import os, time

def spawn(*words, **env):
    pid = os.fork()
    if not pid:
        os.setsid()
        os.environ.update(env)
        os.execv("/bin/bash", ["bash", *words])
    return pid

boot_ns = lambda: time.clock_gettime_ns(time.CLOCK_BOOTTIME)
"""
# sd_notify(3): the daemon says itself when it is ready
_DAEMON = """
import socket
with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ready:
    ready.bind("/run/lab/ready")
    ready.settimeout(60)
    began = boot_ns()
    spawn("/run/start-enforcerd", NOTIFY_SOCKET="/run/lab/ready")
    while b"READY=1" not in ready.recv(4096):
        pass
    result = boot_ns() - began
os.unlink("/run/lab/ready")
"""
_KEEPER = """
import sys
from pathlib import Path
sys.path.insert(0, checkout)
from enforcer.kernel.tables import open_pinned
tables = open_pinned(Path(pins))
table = tables.deadline
began, renewed = boot_ns(), 0
spawn("/run/start-keeper")
while renewed <= began and boot_ns() < began + 60_000_000_000:
    time.sleep(0.002)
    renewed = table.get(0).renewed_ns
result = renewed - began
"""
_BOTH = """
import socket, sys
from pathlib import Path
sys.path.insert(0, checkout)
from enforcer.kernel.tables import open_pinned
with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ready:
    ready.bind("/run/lab/ready")
    ready.settimeout(60)
    began = boot_ns()
    spawn(*keeper)
    spawn(*daemon, NOTIFY_SOCKET="/run/lab/ready")
    while b"READY=1" not in ready.recv(4096):
        pass
    ready_ns = boot_ns()
os.unlink("/run/lab/ready")
tables = open_pinned(Path(pins))
while (deadline := tables.deadline.get(0)).deadline_ns <= began:
    if boot_ns() > began + 60_000_000_000:
        raise TimeoutError("the keeper has written no deadline")
    time.sleep(0.01)
result = max(ready_ns, deadline.renewed_ns) - began
"""
# the first number of schedstat is the time on a CPU, in nanoseconds
_IDLE = """
import glob, time

def used_ns(pid):
    return sum(int(open(path).read().split()[0]) for path in glob.glob(f"/proc/{pid}/task/*/schedstat"))

before = [used_ns(pid) for pid in pids]
time.sleep(seconds)
result = [used_ns(pid) - ns for pid, ns in zip(pids, before)]
"""
# an interpreter that imports nothing says that it runs, and how big it is
_BARE = """
code = "import time; print(time.clock_gettime_ns(time.CLOCK_BOOTTIME)); print(open('/proc/self/status').read())"
began = boot_ns()
os.waitpid(spawn("-c", f"cd {checkout}; exec {python} -c \\"{code}\\" >/run/lab/bare"), 0)
said = open("/run/lab/bare").read()
first, status = said.split("\\n", 1)
kib = next(line.split()[1] for line in status.splitlines() if line.startswith("VmRSS"))
result = [int(first) - began, int(kib)]
"""
_READS = """
import asyncio, sys, time
sys.path.insert(0, checkout)
from enforcer.stores.etcd.connection.api import Etcd, get
from enforcer.stores.etcd.connection.client import EtcdClient

async def reads():
    client, took = EtcdClient(urls), []
    for _ in range(count + 1):
        began = time.monotonic_ns()
        await Etcd(client).read([get("/enforcer/figures")], budget_s=5)
        took.append(time.monotonic_ns() - began)
    await client.close()
    return took[1:]  # the first one connects

result = asyncio.run(reads())
"""
_CROWD = """
import os
children = []
for _ in range(count):
    child = os.fork()
    if not child:
        os.dup2(os.open("/dev/null", os.O_WRONLY), 1)
        os.execv("/run/attempt", ["attempt", "mount", dev, where, "ext4"])
    children.append(child)
result = [os.WEXITSTATUS(os.waitpid(child, 0)[1]) for child in children]
"""
# two devices with one medium, and nobody's guard between them: what two nodes without this product are
_MMP = (
    "mkdir -p /run/mmp && mount -t tmpfs none /run/mmp && mkdir /run/mmp/m && truncate -s 32M /run/mmp/i "
    "&& mkfs.ext4 -qF -O mmp /run/mmp/i && losetup /dev/loop4 /run/mmp/i && losetup /dev/loop5 /run/mmp/i "
    "&& mount -t ext4 /dev/loop4 /run/mmp/m"
)
_MMP_END = "umount /run/mmp/m; losetup -d /dev/loop4; losetup -d /dev/loop5; umount /run/mmp"


@dataclass(frozen=True, slots=True)
class Figure:
    """One measured value beside its counterpart of the same run, both in ``unit``."""

    what: str
    value: float
    unit: str  # us, ms, s: time; MB: 10^6 bytes; M: millions of instructions
    counterpart: str
    beside: float
    source: str  # how both were taken
    within: tuple[float, float] | None = None  # the ratio's 95 % confidence interval
    target: float | None = None  # the ratio that we want to reach

    @property
    def ratio(self) -> float:
        """The value as a multiple of its counterpart."""
        return self.value / self.beside

    def turned(self) -> Figure:
        """The counterpart beside the value, for a ratio that reads better above 1."""
        within = (1 / self.within[1], 1 / self.within[0]) if self.within else None
        return Figure(self.counterpart, self.beside, self.unit, self.what, self.value, self.source, within)


@dataclass(frozen=True, slots=True)
class Storm:
    """What the kernel counted over ``mounts`` mounts of tmpfs, and what each of them cost."""

    mounts: int
    asks: int  # upcalls
    passed: int  # mounts that a gate let through by the table of types
    cost: Figure


@dataclass(frozen=True, slots=True)
class Call:
    """One system call: how long it took, and its errno or 0."""

    ns: int
    errno: int


def calls(text: str) -> list[Call]:
    """The lines of ``timed``. Raises ValueError."""
    return [Call(int(ns), int(number)) for ns, number in (line.split() for line in text.splitlines())]


def p99(values: Iterable[float]) -> float:
    """The smallest value that at least 99 of 100 do not exceed."""
    ordered = sorted(values)
    return ordered[-(-len(ordered) * 99 // 100) - 1]


def interval(values: Sequence[float]) -> tuple[float, float]:
    """The 95 % confidence interval of a median, whatever the distribution: two of the values, by their places."""
    ordered, half = sorted(values), 1.96 * len(values) ** 0.5 / 2
    middle = (len(values) - 1) / 2
    return ordered[max(0, math.floor(middle - half))], ordered[min(len(values) - 1, math.ceil(middle + half))]


def timed(node: Node, what: str, count: int, *arguments: str, errno: int = 0, timeout_s: float = 120) -> list[float]:
    """Nanoseconds of ``count`` calls, each of which must end with ``errno``. Raises CommandFailed."""
    outcome = node.run(f"/run/timed {what} {count} {' '.join(arguments)}", timeout_s)
    found = calls(outcome.out) if outcome.ok else []
    if len(found) != count or any(call.errno != errno for call in found):
        errnos, command = sorted({call.errno for call in found}), f"timed {what} {count} {' '.join(arguments)}"
        raise CommandFailed(
            f"{node.name}: {command}: exit {outcome.rc}, errnos {errnos} instead of {errno} {outcome.err}"
        )
    return [float(call.ns) for call in found]


def bring(cluster: Cluster) -> None:
    """Put the timing program into the guests; before anything else here."""
    program = ways.build(cluster.lab.workdir, "timed")
    for node in cluster.nodes:
        ways.bring(node, program)


def settle(node: Node) -> float:
    """Wait until a daemon has done what follows its start or a burst; four minutes at most. The seconds that took."""
    pids, began = node.run(PIDS["enforcerd"]).out.split(), time.monotonic()
    while (waited_s := time.monotonic() - began) < 240:
        if sum(node.py(_IDLE, 60, pids=pids, seconds=2)) < QUIET_NS:
            break
    return waited_s


def verdict(node: Node) -> list[Figure]:
    """The bare way of a verdict: hook, upcall, the daemon's loop, the caller's errno, and no policy."""
    ours, bare = [], []
    for _ in range(ROUNDS):
        kind = self_test.FSTYPE.decode()
        ours += timed(node, "mount", VERDICTS, "none", "/", kind, errno=self_test.ERRNO)
        bare += timed(node, "getxattr", VERDICTS, ANCHOR, "user.enforcer.probe")
    source = f"{ROUNDS * VERDICTS} mount(2) of type {kind}, as many fgetxattr(2)"
    beside = "getxattr(2) of the same FUSE file"
    return [
        Figure(f"verdict round trip, {name}", of(ours) / 1e3, "us", f"{beside}, {name}", of(bare) / 1e3, source)
        for name, of in (("p50", median), ("p99", p99))
    ]


def first_mount(cluster: Cluster, node: Node) -> list[Figure]:
    """A mount for which the lease has to be acquired first, and the store's part of it."""
    guarded, unguarded = f"{node.device(cluster.disk)}2", node.device(cluster.private)
    for dev in (guarded, unguarded):
        node.run(f"mkfs.ext4 -qF {dev} {FS_MIB}M", check=True)
    timed(node, "mount", 1, unguarded, ways.MOUNT_POINT, "ext4")  # the daemon reads a program's build id once
    settle(node)
    before = cluster.now_ns(node)
    ours, bare = [], []
    for _ in range(FIRST_MOUNTS):
        cluster.wait_free(node, guarded)
        ours += timed(node, "mount", 1, guarded, ways.MOUNT_POINT, "ext4")
        bare += timed(node, "mount", 1, unguarded, ways.MOUNT_POINT, "ext4")
    cluster.wait_free(node, guarded)
    records = cluster.new_records(node, before, least=FIRST_MOUNTS)
    store = [r["latency_us"]["store"] for r in records if r["kind"] == "mount" and r["token"]]
    if len(store) != FIRST_MOUNTS:
        raise CommandFailed(f"{len(store)} of {FIRST_MOUNTS} mounts acquired a lease: {records}")
    reads = node.py(_READS, 60, checkout=str(CHECKOUT), urls=cluster.lab.etcd_urls, count=READS)
    return [
        Figure(
            "first mount, with an etcd lease",
            median(ours) / 1e6,
            "ms",
            "mount of an unguarded disk",
            median(bare) / 1e6,
            f"median of {FIRST_MOUNTS} mount(2) of an ext4 of {FS_MIB} MiB, the lease free before each",
        ),
        Figure(
            "of it, acquiring the lease",
            median(store) / 1e3,
            "ms",
            "one linearizable read of etcd",
            median(reads) / 1e6,
            f"median of latency_us.store in the records; of {READS} reads by the same client",
        ),
    ]


@contextmanager
def held(cluster: Cluster) -> Iterator[str]:
    """node-1 has the LUN's second partition mounted meanwhile; gives node-2's name of it."""
    one, two = cluster.nodes[:2]
    theirs = f"{one.device(cluster.disk)}2"
    one.run(f"mkfs.ext4 -qF {theirs} {FS_MIB}M && mount -t ext4 {theirs} {ways.MOUNT_POINT}", check=True)
    try:
        yield f"{two.device(cluster.disk)}2"
    finally:
        one.run(f"umount {ways.MOUNT_POINT}", check=True)
        cluster.wait_free(one, theirs)


def refusal(cluster: Cluster) -> Figure:
    """Time the refusal of a second node, without the fixed wait for a holder that may be letting go."""
    two = cluster.nodes[1]
    with held(cluster) as dev, cluster.impatient():
        ours = timed(two, "mount", REFUSALS, dev, ways.MOUNT_POINT, "ext4", errno=EBUSY)
    try:
        two.run(_MMP, check=True)
        bare = timed(two, "mount", 1, "/dev/loop5", ways.MOUNT_POINT, "ext4", errno=EBUSY)
    finally:
        two.run(_MMP_END)
    return Figure(
        "time to refuse a mount that another node has",
        median(ours) / 1e9,
        "s",
        "ext4 MMP's refusal",
        median(bare) / 1e9,
        f"median of {REFUSALS} mount(2) without a wait; MMP: one, with mke2fs' interval, on two loop devices of a file",
    )


def memory(cluster: Cluster) -> list[Figure]:
    """Resident memory of both processes after a crowd of callers, in MB (10^6 bytes)."""
    two = cluster.nodes[1]
    with held(cluster) as dev:
        ends = two.py(_CROWD, 120, dev=dev, where=ways.MOUNT_POINT, count=CROWD)
    if set(ends) != {1}:
        raise CommandFailed(f"{two.name}: {CROWD} mounts at once were to be refused with EBUSY: {ends}")
    _, bare_kib = bare_interpreter(two)
    found = []
    for name, pid in PIDS.items():
        said = two.run(f"grep VmRSS /proc/$({pid})/status", check=True).out.split()
        source = f"VmRSS after {CROWD} mounts at once"
        found.append(
            Figure(
                f"memory of {name}", int(said[1]) * 1024 / 1e6, "MB", "bare interpreter", bare_kib * 1024 / 1e6, source
            )
        )
    return found


def bare_interpreter(node: Node) -> tuple[int, int]:
    """(nanoseconds from spawn to the first statement, VmRSS in KiB) of an interpreter that imports nothing."""
    ns, kib = node.py(_SPAWN + _BARE, 60, checkout=str(CHECKOUT), python=sys.executable)
    return int(ns), int(kib)


def _bare_start_ns(node: Node) -> float:
    return median(bare_interpreter(node)[0] for _ in range(7))


def all_down(node: Node) -> None:
    """Take the gate out of force, and end the keeper too, so that nothing of ours takes the CPU."""
    node.run(GATE_DOWN, check=True)
    node.run(KEEPER_KILLED, check=True)


def both_started_ns(
    node: Node, keeper: Sequence[str] = ("/run/start-keeper",), daemon: Sequence[str] = ("/run/start-enforcerd",)
) -> int:
    """Time one start, to READY=1 and a deadline in the kernel's table. Each program is given as arguments of bash."""
    time.sleep(SETTLE_S)
    return int(node.py(_SPAWN + _BOTH, 150, checkout=str(CHECKOUT), pins=PINS, keeper=keeper, daemon=daemon))


def start_together(cluster: Cluster, node: Node) -> Figure:
    """Start keeper and daemon at once, as a boot does."""
    bare_ns, took = _bare_start_ns(node), []
    for _ in range(STARTS):
        all_down(node)
        took.append(both_started_ns(node))
        cluster.ready(node)
    source = f"median of {STARTS}, spawn to READY=1 and a deadline in the kernel's table, gate not in force before"
    return Figure(START, median(took) / 1e9, "s", BARE_START, bare_ns / 1e9, source)


def idle(node: Node, state: str) -> list[Figure]:
    """The CPU time of both processes while nobody asks. ``state`` says what the node has meanwhile."""
    pids = [int(node.run(command, check=True).out) for command in PIDS.values()]
    used = node.py(_IDLE, IDLE_S + 60, pids=pids, seconds=IDLE_S)
    bare_ms, source = _bare_start_ns(node) / 1e6, "sum of /proc/PID/task/*/schedstat; median of 7 starts"
    return [
        Figure(f"CPU of {name} in {IDLE_S} idle seconds, {state}", ns / 1e6, "ms", BARE_START, bare_ms, source)
        for name, ns in zip(PIDS, used, strict=True)
    ]


def start_times(cluster: Cluster, node: Node) -> list[Figure]:
    """From spawn to usefulness: enforcerd with its programs loaded and tested, the keeper with a deadline written."""
    bare = _bare_start_ns(node)
    node.run(GATE_DOWN, check=True)
    daemon = node.py(_SPAWN + _DAEMON, 90)
    cluster.ready(node)
    node.run(KEEPER_KILLED, check=True)
    keeper = node.py(_SPAWN + _KEEPER, 90, checkout=str(CHECKOUT), pins=PINS)
    cluster.ready(node)
    beside = BARE_START
    return [
        Figure(
            "start of enforcerd, to READY",
            daemon / 1e9,
            "s",
            beside,
            bare / 1e9,
            "spawn to READY=1, gate not in force before",
        ),
        Figure(
            "start of enforcer-keeper, to a deadline",
            keeper / 1e9,
            "s",
            beside,
            bare / 1e9,
            "spawn to the first deadline in the kernel's table",
        ),
    ]


def tmpfs(cluster: Cluster) -> Storm:
    """A storm of mounts that touch no device, as containers cause it, beside the same without the gate.

    Two nodes take turns, one of them without the gate, and then change places. So both sides have the same share of the
    machine, whatever else it does.
    """

    def counted(node: Node) -> tuple[int, int]:
        counters = cluster.ask(node, "status")["counters"]
        return counters["kernel_asks"], counters["passed_without_upcall"]

    def mounts(node: Node) -> float:
        return median(timed(node, "mount", STORM // TURNS, "none", ways.MOUNT_POINT, "tmpfs"))

    asks, passed, sides = 0, 0, list[tuple[float, float]]()
    for gated, free in (cluster.nodes[:2], cluster.nodes[1::-1]):
        before = counted(gated)
        free.run(GATE_DOWN, check=True)
        try:
            sides += [(mounts(gated), mounts(free)) for _ in range(TURNS // 2)]
        finally:
            cluster.start_daemon(free)
            cluster.ready(free)
        after = counted(gated)
        asks, passed = asks + after[0] - before[0], passed + after[1] - before[1]
    ours, bare = (median(side) / 1e3 for side in zip(*sides, strict=True))
    source = f"{STORM} mount(2) on each side, in turns"
    within = interval([gated / free for gated, free in sides])
    return Storm(STORM, asks, passed, Figure("mount of a tmpfs", ours, "us", "without the gate", bare, source, within))


def as_json(figures: Iterable[Figure]) -> list[dict[str, object]]:
    """For machines."""
    return [{**asdict(figure), "ratio": figure.ratio} for figure in figures]


def table(figures: Sequence[Figure], title: str) -> Table:
    """For people."""
    from rich.table import Table

    drawn = Table(title=title, title_justify="left")
    drawn.add_column("figure")
    drawn.add_column("", justify="right", no_wrap=True)
    drawn.add_column("beside")
    drawn.add_column("", justify="right", no_wrap=True)
    drawn.add_column("ratio", justify="right", no_wrap=True)
    if any(f.target for f in figures):
        drawn.add_column("to reach", no_wrap=True)
    for f in figures:
        value, beside = (f"{number:,.0f}" if number >= 100 else f"{number:.3g}" for number in (f.value, f.beside))
        ratio = f"{f.ratio:.3g}" + (f" ({f.within[0]:.3g} to {f.within[1]:.3g})" if f.within else "")
        target = [f"{f.target:g}, {'reached' if f.ratio <= f.target else 'missed'}"] if f.target else []
        drawn.add_row(f.what, f"{value} {f.unit}", f.counterpart, f"{beside} {f.unit}", ratio, *target)
    return drawn
