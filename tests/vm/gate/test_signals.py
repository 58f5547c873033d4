# SPDX-License-Identifier: GPL-2.0-or-later
"""Signals, stops and the freezer while a mount waits: one ask, one record, and the verdict in the end."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node

# a parent that only looks on; the child has handlers with SA_RESTART, as every Go program has for SIGURG
WAITER = """
import ctypes, os, signal, time
child = os.fork()
if not child:
    libc = ctypes.CDLL(None, use_errno=True)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    for number in (signal.SIGURG, signal.SIGCHLD):
        signal.signal(number, lambda *_: None)
        signal.siginterrupt(number, False)
    os._exit(0 if libc.mount(dev.encode(), b"/run/m", b"xfs", 0, None) == 0 else ctypes.get_errno())
time.sleep(1.5)
DISTURB
_, status = os.waitpid(child, 0)
result = os.WTERMSIG(status) + 1000 if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)
"""
DISTURBANCES = {
    "SIGURG": "for _ in range(20): os.kill(child, signal.SIGURG); time.sleep(0.05)",
    "SIGCHLD": "for _ in range(20): os.kill(child, signal.SIGCHLD); time.sleep(0.05)",
    "stop and continue": "os.kill(child, signal.SIGSTOP); time.sleep(2); os.kill(child, signal.SIGCONT)",
    "the freezer": """
os.makedirs("/sys/fs/cgroup/frozen", exist_ok=True)
open("/sys/fs/cgroup/frozen/cgroup.procs", "w").write(str(child))
open("/sys/fs/cgroup/frozen/cgroup.freeze", "w").write("1"); time.sleep(2)
open("/sys/fs/cgroup/frozen/cgroup.freeze", "w").write("0")""",
}


@pytest.mark.parametrize("what", DISTURBANCES)
def test_a_disturbed_waiter_ends_with_the_verdict(held: str, two: Node, cluster: Cluster, what: str) -> None:
    before, asks = cluster.now_ns(two), cluster.ask(two, "status")["counters"]["asks"]
    assert two.py(WAITER.replace("DISTURB", DISTURBANCES[what]), 60, dev=held) == 16, "EBUSY, the verdict"
    assert cluster.ask(two, "status")["counters"]["asks"] == asks + 1
    records = cluster.new_records(two, before)
    assert [r["effect"] for r in records] == ["refuse"], records


# IORING_OP_TIMEOUT (11) after one second; the offsets are those of io_uring_params and io_uring_sqe
WITH_A_RING = """
import ctypes, mmap, os, struct
libc, params, after = ctypes.CDLL(None, use_errno=True), ctypes.create_string_buffer(120), (ctypes.c_long * 2)(1, 0)
ring = libc.syscall(425, 1, params)
queue, entries = mmap.mmap(ring, 4096), mmap.mmap(ring, 64, offset=0x10000000)
struct.pack_into("=B15xQI", entries, 0, 11, ctypes.addressof(after), 1)
struct.pack_into("=I", queue, struct.unpack_from("=I", params, 44)[0], 1)
assert libc.syscall(426, ring, 1, 0, 0, None, 0) == 1
result = [libc.open(dev.encode(), os.O_RDWR), ctypes.get_errno()]
"""


def test_a_completion_of_the_callers_io_uring_does_not_end_its_open(held: str, two: Node) -> None:
    """qemu-img has a ring, and takes EINTR for a failure."""
    assert two.py(WITH_A_RING, 60, dev=held) == [-1, 16], "EBUSY, the verdict"


def test_ctrl_c_ends_it_at_once(held: str, two: Node, cluster: Cluster) -> None:
    before = cluster.now_ns(two)
    disturb = "began = time.monotonic(); os.kill(child, signal.SIGINT)"
    source = WAITER.replace("DISTURB", disturb) + "\nresult = [result, time.monotonic() - began]"
    during = pace.Watch()
    how, seconds = two.py(source, 60, dev=held)
    assert how == 1002 and pace.judged(seconds, 1.0, during)
    record = cluster.only_record(two, before, timeout_s=20)
    assert record["source"] == "caller-gone"
