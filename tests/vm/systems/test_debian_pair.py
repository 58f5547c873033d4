# SPDX-License-Identifier: GPL-2.0-or-later
"""A pair on Debian 13, from the installation to the purge. The cases run in their order, and need one reboot.

node1 mounts and is paused, node2 takes over and reboots, node1 mounts again, and node2 returns with enforcer=off.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Iterator
from itertools import groupby

import pytest

from tools.lab import pace
from tools.lab.cluster import grants
from tools.lab.debian import Debian
from tools.lab.kubernetes.site import PACKAGE, PATIENT, package
from tools.lab.machines.vm import CommandFailed
from tools.lab.san.debian_pair import DebianPair, debian_pair

HERE = "/srv/db"
RULE = "/etc/enforcer/policy.d/10-site.toml"
POLICY = """
[defaults]
deadline       = "30s"
multi_attached = "permit"

[[rule]]
id    = "san"
mode  = "enforce"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["{}"] }}
"""
WRITER = (
    f"systemd-run --collect --unit=writer --working-directory={HERE} "
    "sh -c 'while :; do dd if=/dev/urandom of=busy bs=4k count=1 oflag=direct conv=notrunc status=none; sleep 2; done'"
)
ASPECTS = ("mounts", "units", "BPF programs", "lock spaces", "watchdog", "keys", "files")
# What docs/installing.md says a purge leaves: the policy, and the group.
DOCUMENTED = {"/etc/enforcer", "/etc/enforcer/policy.d", RULE, "/etc/group", "/etc/group-"}
DOCUMENTED |= {"/etc/gshadow", "/etc/gshadow-"}
States = dict[tuple[str, str], set[str]]  # by node and aspect


@pytest.fixture(scope="module")
def pair(request: pytest.FixtureRequest) -> Iterator[DebianPair]:
    with debian_pair(request.config.getoption("--kernel")) as made:
        made.on_both(lambda node: made.sh(node, f"mkdir {HERE}; touch /etc/fstab; cp /etc/fstab /root/fstab"))
        yield made


@pytest.fixture(scope="module")
def before(pair: DebianPair) -> States:
    found: States = {}

    def note(node: Debian) -> None:
        for aspect in ASPECTS:
            try:
                found[node.name, aspect] = pair.state(node, aspect)
            except CommandFailed as failed:  # only the comparison of this aspect fails then
                pair.lab.say(str(failed))

    pair.on_both(note)
    for place, lines in found.items():
        pair.lab.say(f"before, {place}: {len(lines) if 'files' in place else sorted(lines)}")
    return found


@pytest.fixture(autouse=True)
def diagnosed(request: pytest.FixtureRequest, pair: DebianPair, before: States) -> Iterator[None]:
    pair.lab.say(f"===== {request.node.name}")
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed and not hasattr(request.node, "callspec"):  # a comparison tells it all
        print(pair.diagnosis(), flush=True)


def comes(limit_s: float, holds: Callable[[], object]) -> bool:
    """Wait for something. It raises no TooLate, after which a busy machine would skip the rest of the story."""
    with contextlib.suppress(pace.TooLate):
        return bool(pace.until(limit_s, holds, "", every_s=2))
    return False


def is_granting(pair: DebianPair, node: Debian) -> bool:
    return bool(status := pair.ask(node, "status")) and grants(status)


def is_mounted(node: Debian) -> bool:
    return node.run(f"findmnt {HERE}").ok


def mounts(pair: DebianPair, node: Debian) -> bool:
    """Make one attempt as a boot does: with the preparation and the fsck of the x-enforcer line."""
    done = node.run(f"systemctl start {HERE} 2>&1", 300)
    pair.lab.say(f"{node.name} starts {HERE}: {done.rc} {done.out.strip()}")
    return done.ok and is_mounted(node)


def is_refused(pair: DebianPair, node: Debian, holder: Debian) -> bool:
    """Make one attempt by hand, and tell whether it was refused because of the holder."""
    log = "/var/log/enforcer/audit.jsonl"
    known = len(node.get(log).splitlines())
    assert not node.run(f"mount {HERE}", 120).ok, f"{node.name} has mounted what {holder.name} holds"
    time.sleep(2)  # the record follows the verdict
    reasons = [json.loads(line).get("reason") or "" for line in node.get(log).split(b"\n")[known:-1]]
    pair.lab.say(f"{node.name} does not mount: {reasons}")
    return any(reason.startswith(f"in use on {holder.name}") for reason in reasons)


def writers(pair: DebianPair, since: int) -> list[str]:
    """One name for each run of writes in the array's record."""
    return [name for name, _ in groupby(write.node for write in pair.array.writes(pair.lun, since=since))]


@pytest.mark.timeout(5400)  # with the image and the boots
def test_the_package_and_one_command_make_a_pair(pair: DebianPair) -> None:
    built = package()

    def install(node: Debian) -> None:
        node.put(PACKAGE, built)
        pair.sh(node, f"dpkg -i {PACKAGE}\n{PATIENT}")
        node.put(RULE, POLICY.format(pair.lun.lun))
        pair.sh(node, f"echo '{pair.device} {HERE} ext4 x-enforcer 0 2' >> /etc/fstab; systemctl daemon-reload")

    pair.on_both(install)
    for host_id, node in enumerate(pair.nodes, 1):
        pair.sh(node, f"enforcer setup --pair {pair.lease_device} --host-id {host_id} --reserve {pair.lun.lun} --yes")
    assert pair.joined() == [1, 2]
    for node in pair.nodes:
        assert comes(180, lambda node=node: is_granting(pair, node))
        assert pair.watchdogs(node) == ["i6300ESB timer: active"]
        pair.sh(node, "systemctl is-active enforcer-lock-space")


def test_a_line_of_fstab_is_mounted_and_reserved_and_the_other_node_is_refused(pair: DebianPair, before) -> None:
    one, two = pair.nodes
    assert comes(180, lambda: mounts(pair, one))
    pair.sh(one, f"echo one > {HERE}/one; sync {HERE}/one {HERE}; {WRITER}")
    assert [lease["guarantee"] for lease in pair.ask(two, "who")["leases"]] == ["reservation"]
    assert comes(120, lambda: is_refused(pair, two, one))
    assert writers(pair, 0) == [one.name]
    assert pair.state(two, "keys") != before[two.name, "keys"]


def test_the_lun_of_a_paused_node_is_taken_over(pair: DebianPair) -> None:
    one, two = pair.nodes
    mark = pair.array.mark()
    one.pause()  # its watchdog stands still too, so this costs no boot
    try:
        assert comes(300, lambda: mounts(pair, two))
        pair.sh(two, f"echo two > {HERE}/two; sync {HERE}/two {HERE}; {WRITER}")
    finally:
        one.resume()
        late = one.run(f"dd if=/dev/zero of={HERE}/one bs=4k count=1 oflag=direct conv=nocreat,notrunc,fsync", 300)
        pair.sh(one, f"systemctl stop writer || true; umount {HERE} || true")
    assert not late.ok and writers(pair, mark) in ([two.name], [one.name, two.name])
    assert comes(300, lambda: is_refused(pair, one, two)), "the evicted node is a standby again"


def test_a_node_that_holds_the_lun_shuts_down_and_the_other_mounts_it_at_once(pair: DebianPair) -> None:
    one, two = pair.nodes
    pair.lab.say(f"{two.name} reboots")
    held = is_mounted(two)
    two.spawn("systemctl reboot")
    try:
        pair.lab.say(f"{two.name} has ended: {two.wait_gone(600)}")
    finally:
        two.power_off()
    joined = pair.joined()
    leases = pair.ask(one, "who").get("leases")
    mark = pair.array.mark()
    at_once = mounts(pair, one)
    assert (held, joined, leases, at_once) == (True, [1], [], True)
    assert pair.sh(one, f"cat {HERE}/one {HERE}/two; touch {HERE}/again; sync {HERE}").split() == ["one", "two"]
    assert writers(pair, mark) == [one.name]


def test_with_enforcer_off_the_standby_boots_and_writes_nothing(pair: DebianPair) -> None:
    one, two = pair.nodes
    mark = pair.array.mark()
    two.append = "enforcer=off"
    pair.lab.say(f"{two.name} boots with {two.append}")
    try:
        two.start(timeout_s=900)
    except CommandFailed as failed:  # the lab names the units that have failed
        pair.lab.say(str(failed))
    pair.sh(two, f"systemctl is-active multi-user.target remote-fs.target; udevadm wait --timeout=300 {pair.device}")
    assert not is_mounted(two) and not pair.array.writes(pair.lun, two, since=mark)
    journal = two.run("journalctl -b -o cat --no-pager", 300, check=True).out
    # The array's record lacks a write that the reservation has refused, so the node must not have tried either.
    assert "reservation conflict" not in journal.lower()
    assert "Mounting srv-db.mount" not in journal and "Starting systemd-fsck@" not in journal
    assert any("relies on the gate" in line and "enforcer=off" in line for line in journal.splitlines())
    pair.sh(two, "systemctl is-system-running")
    pair.sh(one, f"findmnt {HERE}; touch {HERE}/meanwhile; sync {HERE}")


def test_no_unit_has_timed_out_in_that_shutdown(pair: DebianPair) -> None:
    journal = pair.sh(pair.nodes[1], "journalctl -b -1 -o short-monotonic | sed -n '/Stopping enforcer-drain/,$p'")
    said = [line.partition("systemd[1]: ")[2] for line in journal.splitlines()]
    assert [line for line in said if "timed out" in line.lower()] == []
    assert [line for line in said if line.startswith(("enforcer", "sanlock", "wdmd")) and "Failed" in line] == []
    order = ["enforcer-drain.service", "enforcerd.service", "enforcer-lock-space.service", "sanlock.service"]
    stopped = [line.split()[1] for line in said if line.startswith("Stopped ")]
    assert [unit for unit in stopped if unit in order] == order and "wdmd.service" in stopped


def test_a_drain_stays_in_the_lock_space_and_a_purge_leaves_it(pair: DebianPair) -> None:
    one, two = pair.nodes
    refused = one.run("dpkg -P mount-enforcer 2>&1", 600)
    try:
        pair.sh(one, "enforcer drain --wait 120")
        joined = pair.joined()
    finally:
        said = [node.run("dpkg -P mount-enforcer 2>&1", 900) for node in (one, two)]
        for node, done in zip(pair.nodes, said, strict=True):
            pair.lab.say(f"{node.name} purges: {done.rc}\n{done.out}")
            pair.sh(node, "cat /root/fstab > /etc/fstab; systemctl daemon-reload")
    assert not refused.ok and "enforcer drain" in refused.out
    assert all(done.ok and "/etc/fstab:" in done.out for done in said)
    assert (joined, pair.joined()) == ([1], [])


@pytest.mark.parametrize("aspect", ASPECTS)
def test_both_nodes_and_the_array_are_as_before(pair: DebianPair, before: States, aspect: str) -> None:
    changes: list[str] = []

    def is_as_before() -> bool:
        changes.clear()
        for node in pair.nodes:
            old = before[node.name, aspect]
            differing = sorted(line for line in old ^ pair.state(node, aspect) if line.split()[0] not in DOCUMENTED)
            changes.extend(f"{node.name} has {'lost' if line in old else 'gained'} {line}" for line in differing)
        return not changes

    assert comes(30, is_as_before), "\n".join(changes)  # the kernel and wdmd take a moment


def test_without_the_product_each_node_mounts_the_lun_and_finds_the_data(pair: DebianPair) -> None:
    mark = pair.array.mark()
    for node in reversed(pair.nodes):
        pair.sh(node, f"e2fsck -fn {pair.device}; mount {pair.device} {HERE}")
        said = pair.sh(node, f"cat {HERE}/one {HERE}/two; touch {HERE}/last-{node.name}; umount {HERE}")
        assert said.split() == ["one", "two"]
    assert writers(pair, mark) == [node.name for node in reversed(pair.nodes)]
