# SPDX-License-Identifier: GPL-2.0-or-later
"""After the deadline, a use begins only beside a writable one, and only under a lease that no clock frees."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest
from lab_court import LOCAL, Court, entry, mount, refuses
from lab_node import DISK, ME, PART, SECOND, B, Node, run

from enforcer.daemon.status.layers import LayerStates, compare
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.kernel.decide import is_lease_live
from enforcer.model.disks.resource import DevNum, Mode
from enforcer.model.intent import Effect
from enforcer.model.lease import Guarantee, Handover, HeldLease, Liveness
from enforcer.storage.filesystems.companions import Companions
from enforcer.storage.usage.scan import Usage

FOR_EVER = 1 << 62


@pytest.fixture
def writers(court: Court, node: Node) -> set[DevNum]:
    """The devices of which the kernel counts a writable use. The node has a session."""
    found = set[DevNum]()

    def is_live(dev: DevNum) -> bool:
        guard = node.entry(dev)
        flags = GuardFlag(guard.flags) | (GuardFlag.WRITTEN if dev in found else 0)
        return is_lease_live(GuardState(guard.state), flags, node.now(), node.session_until_ns)

    node.sessions = True
    node.session_until_ns = FOR_EVER
    node.build()
    run(node.devices.classifier.set_seen_by({}))
    node.disks.is_live = is_live
    return found


def _lose_store(node: Node) -> None:
    node.session_until_ns = 0
    node.store.out_of_reach = True


def _adopt(node: Node, **terms: object) -> None:
    node.count(SECOND, uses=1)
    node.store.hold(B, ME, **terms)
    run(node.leases.adopt_with_facts())
    assert node.state(SECOND) is GuardState.LIVE


def _permitted(court: Court) -> bool:
    return court.judge(mount())[1].effect is Effect.PERMIT


@pytest.mark.parametrize("guarantee", [Guarantee.NONE, Guarantee.RESERVATION])
def test_a_device_with_a_writer_is_permitted_without_the_store(
    court: Court, node: Node, writers: set[DevNum], guarantee: Guarantee
) -> None:
    _adopt(node, guarantee=guarantee)
    _lose_store(node)
    assert not _permitted(court), "its use cannot write"
    writers.add(SECOND)
    node.store.calls.clear()
    for request in (mount(), entry()):
        verdict = court.judge(request)[1]
        assert verdict.effect is Effect.PERMIT and "its deadline is waived" in verdict.reason
    assert node.store.calls == []


@pytest.mark.parametrize(
    "terms",
    [
        {"guarantee": Guarantee.CUT},
        {"guarantee": Guarantee.WATCHDOG},
        {"mode": Mode.CW},
        {"handover": Handover("node-2", "boot-9", "qemu:1")},
    ],
    ids=["cut", "watchdog", "shared", "hand-over"],
)
def test_other_leases_have_no_waiver(court: Court, node: Node, writers: set[DevNum], terms: dict[str, object]) -> None:
    _adopt(node, **terms)
    writers.add(SECOND)
    _lose_store(node)
    assert not node.disks.is_live(SECOND)
    assert not _permitted(court)


def test_each_guarded_device_of_a_set_needs_its_own_writer(court: Court, node: Node, writers: set[DevNum]) -> None:
    court.beside = Companions((PART, LOCAL))
    assert _permitted(court)
    _lose_store(node)
    writers.add(SECOND)
    assert not _permitted(court)
    writers.add(PART)
    assert _permitted(court)


def test_a_writer_on_a_disk_gives_its_partition_no_waiver(court: Court, node: Node, writers: set[DevNum]) -> None:
    run(node.take(node.there[DISK]))
    writers.add(DISK)
    _lose_store(node)
    assert refuses(court.judge(mount(PART))[1], errno.EBUSY)


def test_a_conflict_stays_refused(court: Court, node: Node, writers: set[DevNum]) -> None:
    _adopt(node)
    writers.add(SECOND)
    node.devices.entries.set_double_uses({B: "in use on two nodes"})
    _lose_store(node)
    assert not node.disks.is_live(SECOND)
    assert not _permitted(court)


@pytest.mark.parametrize("news", ["gone", "fenced", "evicted"])
def test_the_waiver_ends_when_the_node_learns_that_the_lease_is_lost(
    court: Court, node: Node, writers: set[DevNum], news: str
) -> None:
    _adopt(node)
    writers.add(SECOND)
    node.session_until_ns = 0
    node.store.present.pop(ME.node)
    run(node.leases.comparison.refresh())
    assert node.disks.is_live(SECOND), "a stranded lease is still ours"
    if news == "gone":
        node.store.records.clear()
    elif news == "fenced":
        node.store._held = lambda _=None: [HeldLease(each, Liveness.FENCED) for each in node.store.records.values()]
    else:
        node.leases.waivers.end(B.lun)
    run(node.leases.comparison.refresh())
    _lose_store(node)
    assert not node.disks.is_live(SECOND)
    assert not _permitted(court)


def test_a_use_from_before_the_gate_has_the_waiver_while_it_can_write(
    court: Court, node: Node, writers: set[DevNum]
) -> None:
    mounted = node.used[SECOND] = Usage(mounted_at=["/srv"])
    node.devices.classifier.record_use(SECOND, mounted)
    assert run(node.leases.acquire_for_existing_use(node.devices.known[SECOND].device, budget_s=5)) is None
    _lose_store(node)
    assert _permitted(court)
    for found, permitted in (
        ({SECOND: replace(mounted, read_only=True)}, False),
        ({SECOND: mounted}, True),
        ({}, False),
    ):
        node.used = found
        run(node.leases.confirm_uses([SECOND], budget_s=5))
        assert _permitted(court) is permitted


def test_the_who_command_says_whether_a_passed_deadline_is_waived() -> None:
    late = LayerStates("sdb", ME.node, (B,), True, (), "live", 0, -5.0)
    assert compare(late)[-1].endswith("passed 5 s ago: nothing new starts")
    assert compare(replace(late, waived=True))[-1].endswith("it is waived while this node writes there")


@pytest.mark.parametrize("read_only", [False, True])
@pytest.mark.parametrize("place", ["/srv", "/srv/copy (read-only)"])
def test_no_message_text_decides_whether_a_use_from_before_the_gate_writes(
    court: Court, node: Node, writers: set[DevNum], place: str, read_only: bool
) -> None:
    used = node.used[SECOND] = Usage(mounted_at=[place], read_only=read_only)
    node.devices.classifier.record_use(SECOND, replace(used, read_only=not read_only))
    node.devices.classifier.record_use(SECOND, used)  # a remount
    device = node.devices.known[SECOND].device
    assert device.used_by_mount and node.tables.unwritten.get(SECOND.to_kernel()) is None
    assert run(node.leases.acquire_for_existing_use(device, budget_s=5)) is None
    _lose_store(node)
    assert _permitted(court) is not read_only
