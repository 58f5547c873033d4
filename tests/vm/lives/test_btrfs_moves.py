# SPDX-License-Identifier: GPL-2.0-or-later
"""Under fsconfig(2), btrfs opens its disks before the gate can ask. Its failovers still work at the first try."""

from __future__ import annotations

import pytest
from lab_luns import lose, outlast_timers
from lab_pools import scene

from tools.lab import pace

pytestmark = pytest.mark.usefixtures("spoils")

MIRROR = "mkfs.btrfs -qKM -d raid1 -m raid1 $A $B"
MOUNT = "mount -t btrfs -o device=$B $A $M"
OFF = """[[rule]]
id    = "unguarded"
mode  = "off"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["wwn-0x{wwn:016x}*"] }}
"""
TWICE = """
import ctypes, signal, sys
FSOPEN, FSCONFIG, SET_STRING, CREATE = 430, 431, 1, 6
call = ctypes.CDLL(None).syscall
signal.signal(signal.SIGUSR1, lambda *_: None)
for _ in range(2):
    context = call(FSOPEN, b"btrfs", 0)
    call(FSCONFIG, context, SET_STRING, b"source", sys.argv[1].encode(), 0)
    print(call(FSCONFIG, context, CREATE, None, None, 0), flush=True)
"""
FORBIDDEN = """[[rule]]
id     = "not-this-program"
on     = ["mount"]
match  = { device = ["wwn-0x5000c50011fe*"], subject = { comm = "attempt" } }
verdict = "refuse"
"""


@pytest.fixture
def s(cluster):
    with scene(cluster, 2, 160) as made:
        made.on_both(lambda node: node.run("modprobe btrfs", 120, check=True))
        yield made


def _await_elsewhere(s, node):
    """The guard's table shows the holder, as it does some seconds into any use."""
    pace.until(30, lambda: s.cluster.state_of(node, s.names[node]["A"])["state"] == "elsewhere", s.holders)


def _let_callers_wait(s, node):
    policy = s.cluster.policy.replace('deadline = "15s"', 'deadline = "30s"')
    node.put("/run/policy.d/10-san.toml", policy + 'wait = "28s"\n')
    assert "generation" in s.cluster.ask(node, "policy-reload")


def _await_gate(node, caller):
    pace.until(30, lambda: node.run(f"grep -q fuse /proc/{caller.pid}/stack").ok, caller.output)


def _waiting_mount(s, node, point):
    """Start a mount of A, and return it when it sleeps in the gate."""
    names = s.names[node]
    mount = node.spawn(f"mkdir -p {point}; exec mount -t btrfs -o device={names['B']} {names['A']} {point} 2>&1")
    _await_gate(node, mount)
    return mount


@pytest.mark.parametrize(
    ("mkfs", "mount"), [("mkfs.btrfs -qKM $A", "mount -t btrfs $A $M"), (MIRROR, MOUNT)], ids=["single", "mirror"]
)
def test_each_planned_move_works_at_the_first_try(s, mkfs, mount):
    s.works(s.one, f"{mkfs}; {mount}; touch $M/0")
    for number, (old, new) in enumerate([(s.one, s.two), (s.two, s.one)] * 3):
        _await_elsewhere(s, new)
        since_ns = s.cluster.now_ns(new)
        s.works(old, "umount $M")
        s.works(new, f"{mount}; mv $M/{number} $M/{number + 1}")
        record = s.cluster.new_records(new, since_ns)[0]
        assert (record["effect"], record["caller"]["syscall"]) == ("permit", "fsconfig"), record
    s.works(s.one, "umount $M")


def test_a_mount_beside_the_holder_writes_nothing_and_is_no_use(s):
    s.works(s.one, f"{MIRROR}; {MOUNT}; touch $M/f; sync $M/f")
    _await_elsewhere(s, s.two)
    marks = s.mark()
    assert "in use on node-1" in s.refused(s.two, MOUNT)[0]
    assert "in use on node-1" in s.on_terminal(s.two, MOUNT)
    _let_callers_wait(s, s.two)
    first, second = (_waiting_mount(s, s.two, point) for point in ("/run/a", "/run/b"))
    first.kill()  # its members stay open for the second
    outlast_timers()
    assert [r for r in s.cluster.records(s.two) if r["kind"] == "conflict"] == []
    assert s.two not in s.writers(marks)
    s.works(s.one, "umount $M")
    second.wait()
    s.works(s.two, "test -e /run/b/f; umount /run/b")


@pytest.mark.disruptive
def test_it_is_taken_over_with_its_log_after_a_confirmed_fencing(s):
    s.works(s.one, f"{MIRROR}; {MOUNT}; echo kept > $M/f; sync $M/f")
    _await_elsewhere(s, s.two)
    boot_id = s.one.boot_id
    s.one.power_off()
    pace.until(60, lambda: all(lease["liveness"] == "stranded" for lease in s.leases().values()), s.leases)
    marks = s.mark()
    assert "stranded" in s.refused(s.two, MOUNT)[0]
    assert s.writers(marks) == set()
    assert s.cluster.ask(s.two, "fence-confirm", node="node-1", boot_id=boot_id, force=False).get("resources")
    s.works(s.two, f"{MOUNT}; grep -q kept $M/f; umount $M")


def test_a_member_that_falls_behind_while_the_mount_waits_is_not_trusted(s):
    s.works(s.one, f"{MIRROR}; {MOUNT}")
    _let_callers_wait(s, s.two)
    marks, since_ns = s.mark(), s.cluster.now_ns(s.two)
    mount = _waiting_mount(s, s.two, "/run/a")
    lose(s.one, s.disks["A"])  # of two equal members, btrfs has chosen the first
    s.works(s.one, "touch $M/late; umount $M")
    mount.wait()
    assert s.two not in s.writers(marks)
    assert "changed since" in pace.until(10, lambda: s.refusals(s.two, since_ns), mount.output)[0]
    s.works(s.two, f"{MOUNT}; test -e $M/late; umount $M")


def test_a_mount_that_a_rule_refuses_writes_nothing_although_the_node_has_the_lease(s):
    s.works(s.one, "mkfs.btrfs -qKM $A")
    s.one.put("/run/policy.d/05-forbidden.toml", FORBIDDEN)
    assert "generation" in s.cluster.ask(s.one, "policy-reload")
    holder = s.hold(s.one, "A")
    marks = s.mark()
    s.refused(s.one, "/run/attempt fsconfig $A $M btrfs")
    assert s.writers(marks) == set()
    assert not s.cluster.alarms()
    s.works(s.one, "mount -t btrfs $A $M; umount $M")
    holder.kill()


def test_without_an_answer_a_second_mount_is_refused_for_the_members_that_the_first_has_opened(s):
    """It names only an unguarded member."""
    s.works(s.one, f"{MIRROR}; {MOUNT}")
    s.two.put("/run/policy.d/05-off.toml", OFF.format(wwn=s.disks["A"].wwn))
    _let_callers_wait(s, s.two)
    marks = s.mark()
    first, second = (_waiting_mount(s, s.two, point) for point in ("/run/a", "/run/b"))
    first.kill()
    first.wait()
    s.cluster.stop_daemon(s.two, "KILL")
    assert second.wait() != 0
    assert s.two not in s.writers(marks)
    s.start(s.two)
    s.works(s.one, "umount $M")
    s.works(s.two, f"{MOUNT}; umount $M")


def test_the_same_holds_for_the_next_try_of_the_thread_that_has_opened_them(s):
    s.works(s.one, f"{MIRROR}; {MOUNT}")
    _let_callers_wait(s, s.two)
    s.works(s.two, "btrfs device scan $A $B")
    s.two.put("/run/twice.py", TWICE)
    marks = s.mark()
    twice = s.two.spawn(f"exec python3 -IS /run/twice.py {s.names[s.two]['A']}")
    _await_gate(s.two, twice)
    other = _waiting_mount(s, s.two, "/run/b")
    twice.kill("USR1")
    pace.until(30, twice.output, "the first try does not end")
    _await_gate(s.two, twice)
    s.cluster.stop_daemon(s.two, "KILL")
    twice.wait()
    other.wait()
    assert twice.output().split() == ["-1", "-1"]
    assert s.two not in s.writers(marks)
    s.start(s.two)
    s.works(s.one, "umount $M")


def test_without_an_answer_a_degraded_mount_does_not_go_on_without_the_member_that_is_elsewhere(s):
    """mount(2) has had its turn at the gate when btrfs opens its members. It names only an unguarded one."""
    names = s.names[s.two]
    s.works(s.one, f"{MIRROR}; {MOUNT}")
    s.two.put("/run/policy.d/05-off.toml", OFF.format(wwn=s.disks["A"].wwn))
    assert "generation" in s.cluster.ask(s.two, "policy-reload")
    s.works(s.two, "btrfs device scan $A $B")
    pace.until(30, lambda: s.cluster.state_of(s.two, names["B"])["state"] == "elsewhere", s.holders)
    s.cluster.stop_daemon(s.two, "KILL")
    marks = s.mark()
    mount = f"mkdir -p /run/a && LIBMOUNT_FORCE_MOUNT2=always mount -t btrfs -o degraded {names['A']} /run/a"
    outcome = s.two.run(mount)
    assert "Cannot allocate memory" in outcome.err, outcome  # no further open follows that could carry the errno
    assert s.two not in s.writers(marks)
    s.start(s.two)
    s.works(s.one, "umount $M")
    s.works(s.two, f"{MOUNT}; umount $M")


def test_a_btrfs_on_more_members_than_the_guard_lists_mounts_at_the_first_try(cluster):
    with scene(cluster, 1, 1900) as s:
        table = "label: gpt\\n" + ",100M\\n" * 18
        s.works(s.one, f"modprobe btrfs; printf '{table}' | sfdisk -q $A")
        last = f"{s.names[s.one]['A']}18"
        pace.until(60, lambda: cluster.state_of(s.one, last), f"the daemon does not know {last}")
        s.works(s.one, "mkfs.btrfs -qKM -d raid1 -m raid1 $A[0-9]*; btrfs device scan $A[0-9]*")
        s.wait_holders()
        s.works(s.one, f"mount -t btrfs {last} $M; umount $M")
        s.works(s.one, "wipefs -qa ${A}1; btrfs device scan --forget")
        s.wait_holders()
        members = "$(printf device=%s, $A[2-9] ${A}1?)"
        s.works(s.one, f"mount -t btrfs -o {members}degraded,ro,norecovery {last} $M; umount $M")


def test_an_outdated_device_option_needs_no_lease_of_the_other_btrfs(s):
    s.works(s.two, "mkfs.btrfs -qKM $B; mount -t btrfs $B $M")
    marks = s.mark()
    s.works(s.one, f"mkfs.btrfs -qKM $A; {MOUNT}; touch $M/f")
    assert s.holders() == {"A": s.one.name, "B": s.two.name}
    s.on_both(lambda node: s.works(node, "umount $M"))
    assert s.one not in s.writers({"B": marks["B"]})
