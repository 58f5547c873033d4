# SPDX-License-Identifier: GPL-2.0-or-later
"""Debian's SELinux policy is enforcing on node-2, and callers whose domains may not read FUSE files ask for a disk.

The daemon runs in initrc_t, like a shell script that systemd starts there. node-1 has no SELinux.
"""

from __future__ import annotations

import errno
import json
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tools.lab.cluster import CHECKOUT, WWN, Cluster
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.machines.vm import Node, Spawned
from tools.lab.systems import selinux
from tools.lab.uses import ways

# It enters the domain as selinux.entering() does. A program would need labels on the files of /usr.
CONFINED = f"""
import ctypes, os
libc = ctypes.CDLL(None, use_errno=True)
if not (child := os.fork()):
    status = 255
    try:
        enforce = os.open("{selinux.FS}/enforce", os.O_WRONLY)
        os.pwrite(enforce, b"0", 0)
        os.write(os.open("/proc/self/attr/current", os.O_WRONLY), f"system_u:system_r:{{domain}}:s0".encode())
        os.pwrite(enforce, b"1", 0)
        if way == "mount":
            failed = libc.mount(dev.encode(), b"/mnt", b"ext4", 0, None) or libc.umount(b"/mnt")
        else:
            disk = libc.open(dev.encode(), os.O_WRONLY | os.O_SYNC)
            failed = disk < 0 or libc.write(disk, bytes(512), 512) < 0  # ext4 does not use the first sector
        status = ctypes.get_errno() if failed else 0
    finally:
        os._exit(status)
result = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
"""
CALLERS = pytest.mark.parametrize(("domain", "way"), [("mdadm_t", "write"), ("mount_t", "mount")])


class Confining(Cluster):
    """Two nodes with one LUN. The second enforces the policy."""

    def __init__(self, kernel: str) -> None:
        super().__init__(kernel, members=1, save=False)
        self.one, self.two = self.nodes
        self.two.append = selinux.APPEND
        self.labelled = True

    def _disks(self) -> list[SharedDisk]:
        self.disk = SharedDisk("lun", 64 << 20, wwn=WWN, serial="LUN1", filesystems=(Made("ext4"),))
        return [self.disk]

    def configure(self, node: Node) -> None:
        super().configure(node)
        if node is self.two:
            selinux.load(node)
            selinux.label(node, node.device(self.disk), "fixed_disk_device_t")
            selinux.label(node, "/mnt", "mnt_t")

    def start(self, node: Node) -> Spawned:
        if node is self.one:
            return super().start(node)
        both = "/bin/bash /run/start-keeper & exec /bin/bash /run/start-enforcerd"
        return node.spawn(f"{selinux.entering('initrc_t')} || exit; {both}")

    def start_daemon(self, node: Node) -> Spawned:
        if node is self.one:
            return super().start_daemon(node)
        return node.spawn(f"{selinux.entering('initrc_t')} && exec /bin/bash /run/start-enforcerd")

    def restart(self, *, labelled: bool) -> None:
        """Kill the daemon, which leaves its mount behind, and start one whose label the policy takes or refuses."""
        if labelled == self.labelled:
            return
        mls = f"{selinux.FS}/mls"  # a daemon that reads 0 there leaves out the level, which this policy needs
        self.two.run(f"umount {mls}" if labelled else f"echo 0 > /run/mls && mount --bind /run/mls {mls}", check=True)
        self.labelled = labelled
        self.stop_daemon(self.two, "KILL")
        self.ready(self.two, daemon=self.start_daemon(self.two))

    def tries(self, domain: str, way: str) -> tuple[int, dict[str, Any]]:
        """The errno that a confined caller on node-2 gets, and the record."""
        dev, since = self.two.device(self.disk), self.now_ns(self.two)
        number = self.two.py(CONFINED, domain=domain, way=way, dev=dev)
        assert self.two.get(f"{selinux.FS}/enforce") == b"1"
        records = self.new_records(self.two, since)
        assert records, (number, self.two.run("dmesg | grep avc: | tail").out)
        self.wait_free(self.two, dev)
        return number, records[0]

    def doctor(self) -> dict[str, Any]:
        checks = json.loads(self.two.run(self.cli("doctor --json"), 180).out)["checks"]
        return next(dict(check) for check in checks if check["name"] == "SELinux label")


@pytest.fixture(scope="module")
def pair(request: pytest.FixtureRequest) -> Iterator[Confining]:
    selinux.policy()
    with Confining(request.config.getoption("--kernel")) as made:
        yield made


@CALLERS
def test_a_confined_caller_gets_a_free_disk(pair: Confining, domain: str, way: str) -> None:
    mark = pair.disk.mark()
    number, record = pair.tries(domain, way)
    assert (number, record["effect"], record["source"]) == (0, "permit", "store"), record
    assert pair.disk.writes_of(pair.two, since=mark)


@CALLERS
def test_a_confined_caller_is_refused_a_held_disk(pair: Confining, domain: str, way: str) -> None:
    dev, mark = pair.one.device(pair.disk), pair.disk.mark()
    pair.one.run(f"mount -t ext4 {dev} {ways.MOUNT_POINT}", check=True)
    try:
        number, record = pair.tries(domain, way)
    finally:
        pair.one.run(f"umount {ways.MOUNT_POINT}", check=True)
        pair.wait_free(pair.one, dev)
    assert (number, record["source"], record["holder"]["node"]) == (errno.EBUSY, "store", "node-1"), record
    assert not pair.disk.writes_of(pair.two, since=mark)


def test_the_files_get_the_label_and_the_filesystem_keeps_its_own(pair: Confining) -> None:
    options = pair.two.run("findmnt -no FS-OPTIONS /run/enforcer/upcall/served", check=True).out.strip().split(",")
    assert {"context=system_u:object_r:lib_t:s0", "fscontext=system_u:object_r:fusefs_t:s0"} <= set(options)
    check = pair.doctor()
    assert check["ok"] and check["sentence"].startswith("SELinux is enforcing") and "lib_t" in check["sentence"]


def test_the_self_test_passes(pair: Confining) -> None:
    status, told = pair.selftest(pair.two)
    assert status == 0, told


def test_a_daemon_whose_label_is_refused_runs_and_says_so(pair: Confining) -> None:
    pair.restart(labelled=False)
    assert b"the upcall mount gets no SELinux label" in pair.two.get("/run/enforcerd.log")
    check = pair.doctor()
    assert not check["ok"] and "has no label" in check["sentence"] and "restart enforcerd" in check["remedy"]


@CALLERS
def test_without_the_label_the_record_names_selinux(pair: Confining, domain: str, way: str) -> None:
    pair.restart(labelled=False)
    number, record = pair.tries(domain, way)
    assert (number, record["source"]) == (errno.EBUSY, "fail-mode") and record["reason"].startswith("SELinux"), record
    told = pair.two.run(pair.cli("explain last"), 180, check=True).out
    assert "SELinux" in told and "enforcer doctor" in told and "dead or late" not in told


def test_the_next_daemon_replaces_a_mount_without_the_label(pair: Confining) -> None:
    pair.restart(labelled=False)
    pair.restart(labelled=True)
    assert pair.tries("mdadm_t", "write")[0] == 0
    assert pair.alarms() == {}


def test_the_running_policy_shows_what_sanlock_may_end(pair: Confining) -> None:
    program = """
from enforcer.cli.doctor.sanlock_checks import signal_warnings
for domain in ("initrc_t", "sanlock_t"):
    print([*signal_warnings("system_u:system_r:sanlock_t:s0", f"system_u:system_r:{domain}:s0")])
"""
    done = pair.two.run(f"cd {CHECKOUT}; {sys.executable} -", 120, stdin=program.encode(), check=True)
    daemon, itself = done.out.splitlines()
    assert "(allow sanlock_t initrc_t (process (signal sigkill)))" in daemon and itself == "[]"
