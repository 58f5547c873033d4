# SPDX-License-Identifier: GPL-2.0-or-later
"""A real kernel gives the records against which ``tests/simulation/test_kernel.py`` holds the simulated one."""

from __future__ import annotations

import contextlib
import json
import pickle
import sys
from pathlib import Path

import lab_recorder
import pytest
from lab_pools import Scene, scene

from enforcer.kernel import abi
from enforcer.model.disks.resource import DevNum
from tools.lab import pace
from tools.lab.cluster import CHECKOUT
from tools.simulation import record

RECORDER = f"PYTHONPATH={CHECKOUT} exec {sys.executable} /run/recorder.py"
MAKE = {
    "disks": "mkfs.ext4 -qF $A; mkfs.ext4 -qF $B",
    "btrfs": "mkfs.btrfs -qKM -d raid1 -m raid1 $A $B",
    "md": "mdadm -C /dev/md0 -R -l1 -n2 --assume-clean -e 1.2 $A $B; mdadm --stop /dev/md0",
}
MAP = """table="0 $(blockdev --getsz $A) multipath 0 0 1 1 round-robin 0 2 0 $A $B"
dmsetup create --noudevsync mpatha --uuid mpath-1 --table "$table" """


def _start(cluster, node):
    cluster.ready(node, daemon=node.spawn(f"{RECORDER} daemon >>/run/enforcerd.log 2>&1"))


def _install(cluster, node):
    node.put("/run/recorder.py", Path(lab_recorder.__file__).read_text())
    node.put("/run/start-enforcerd", "")  # so the keeper starts no daemon
    cluster.stop_daemon(node)
    node.run("modprobe -a btrfs raid1 dm_multipath dm_round_robin", 120, check=True)
    calls = node.spawn(f"{RECORDER} calls")
    _start(cluster, node)
    pace.until(30, lambda: node.run(f"test -S {lab_recorder.SOCKET}").ok, calls.output)


@contextlib.contextmanager
def _made(cluster, stack):
    if stack == "multipath":
        s = Scene(cluster, ())
        for node in cluster.nodes:
            s.names[node] = dict(zip("AB", node.paths(cluster.twin), strict=True), MAP="/dev/dm-0")
            s.works(node, MAP)
        yield s
        return
    with scene(cluster, 2, 300) as s:
        s.works(s.one, MAKE[stack])
        if stack == "btrfs":
            s.works(s.two, "blockdev --flushbufs $A $B; btrfs device scan $A $B")
        yield s
        s.wait_holders()


class _Guest:
    def __init__(self, s, node):
        self._cluster = s.cluster
        self._node = node
        self._paths = {name.lower(): path for name, path in s.names[node].items()}
        numbers = s.works(node, f"stat -c '%Hr %Lr' {' '.join(self._paths.values())}").splitlines()
        self._names = {DevNum(*map(int, dev.split())): name for dev, name in zip(numbers, self._paths, strict=True)}
        self._await("FREE", *self._paths)

    def _ask(self, *words):
        request = {"call": lab_recorder.SOCKET, "line": json.dumps(words), "within_s": 60}
        return json.loads(self._node.ask(request, 90)["line"])

    def _await(self, state, *names):
        def states():
            return set(self._ask("states", *(dev.to_kernel() for dev, name in self._names.items() if name in names)))

        pace.until(40, lambda: states() == {state}, states)

    def do(self, call):
        print(call, flush=True)
        if call.verb == "await":
            return self._await(*call.words)
        if call.verb == "kill":
            return self._cluster.stop_daemon(self._node, "KILL")
        if call.verb == "start":
            return _start(self._cluster, self._node)
        return self._ask(call.verb, *(self._paths[name] for name in call.words))

    def heard(self):
        """Read the log. A daemon also hears the events from before its start."""
        self._cluster.ready(self._node)
        lines = dict.fromkeys(self._node.get(lab_recorder.HEARD).decode().split())  # a kill may repeat an event
        return sorted((pickle.loads(bytes.fromhex(line)) for line in lines), key=lambda each: each[0])

    def entry(self, call, done, heard):
        if done is None:
            return record.Entry(call, {}, {})
        entry = record.Entry(call, self._names, self._ledger(done["before"]))
        # A worker frees a superblock, before or after its last files. The record always has it after them.
        for at_ns, what, counts in sorted(heard, key=lambda x: getattr(x[1], "kind", None) is abi.EventKind.SB_GONE):
            if done["began_ns"] <= at_ns <= done["ended_ns"]:
                entry.event(what) if counts is None else entry.ask(abi.Ask.from_buffer_copy(what), self._ledger(counts))
        entry.end(done["error"], self._ledger(done["after"]))
        return entry

    def _ledger(self, counts):
        found = {
            DevNum.from_kernel(int(n)): abi.LedgerEntry.from_buffer_copy(bytes.fromhex(x)) for n, x in counts.items()
        }
        return {dev: found.get(dev, abi.LedgerEntry()) for dev in self._names}


def _play(s, story):
    s.wait_holders()
    guests = [_Guest(s, node) for node in s.cluster.nodes]
    calls = [(call, guests[call.node].do(call)) for call in record.calls(story)]
    heard = [guest.heard() for guest in guests]
    return "".join(guests[call.node].entry(call, done, heard[call.node]).text for call, done in calls)


def test_the_records_are_those_of_a_real_kernel(cluster, spoils, request, tmp_path):
    if request.config.getoption("--kernel") != "6.12":
        pytest.skip("the simulated kernel is a Linux 6.12")
    for node in cluster.nodes:
        _install(cluster, node)
    samples = sorted(record.SAMPLES.glob("*.txt"))
    assert samples
    for sample in samples:
        with _made(cluster, sample.stem) as s:
            (tmp_path / sample.name).write_text(_play(s, sample.read_text()))
    for sample in samples:
        assert (tmp_path / sample.name).read_text() == sample.read_text(), f"the new records are in {tmp_path}"
