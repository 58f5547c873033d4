# SPDX-License-Identifier: GPL-2.0-or-later
"""A lease outlives the use: it goes by way of CLOSING, and any doubt keeps it."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
from collections.abc import Awaitable, Callable

import pytest
from lab_node import A1, DISK, PART, PART2, SECOND, A, B, Node, run, turn
from lab_waiting import LONG_S, until

from enforcer.daemon.leases.grant.acquirer import PERMIT_NS
from enforcer.daemon.leases.release.releaser import REOPENED_POLL_S
from enforcer.daemon.usage import counts as use_counts
from enforcer.daemon.usage.counts import MOMENT_NS, PROGRAM_NS
from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import Granted
from enforcer.util.errors import EnforcerError
from tools.rig.disks import Does


def test_what_is_unused_goes_through_closing(node: Node) -> None:
    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        at_release: list[GuardState] = []

        async def look(call: str) -> None:
            if call == "release":
                at_release.append(node.state(SECOND))

        node.store.during = look
        await node.leases.releaser.release_unused()
        assert node.probed == [(SECOND, GuardState.CLOSING)] and at_release == [GuardState.CLOSING]
        assert node.store.ours() == {} and node.held() == {} and node.state(SECOND) is GuardState.FREE

    run(scenario())


@pytest.mark.parametrize("is_open", [False, True, None])
@pytest.mark.parametrize("facts", [{"fstype": "btrfs"}, {"comm": "mkfs.btrfs"}])
def test_after_a_btrfs_a_disk_without_openers_is_not_claimed(node: Node, facts, is_open: bool | None) -> None:
    """The next mount claims it before it asks, and would fail on the probe."""

    async def scenario() -> None:
        await node.leases.acquire(node.there[SECOND], 1, facts, budget_s=LONG_S)
        node.leases.acquirer.end_permit(1)
        node.disks.is_open = lambda _: is_open
        await node.leases.releaser.release_unused()
        assert node.held() == {} and bool(node.probed) == (is_open is not False)

    run(scenario())


@pytest.mark.parametrize("counts", [{"uses": 1}, {"inflight": 1}, {"uses": 1, "inflight": 1}])
def test_nothing_in_use_is_released(node: Node, counts: dict[str, int]) -> None:
    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.count(SECOND, **counts)
        node.openers[SECOND] = 1
        for _ in range(3):
            await node.leases.releaser.release_unused()
            node.pass_s(100)
        assert node.store.calls == ["acquire"] and node.state(SECOND) is GuardState.LIVE
        node.count(SECOND)
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {}

    run(scenario())


def test_a_program_that_has_closed_a_device_may_open_it_again_under_the_same_lease(node: Node) -> None:
    """As long as it runs, for some seconds at most."""

    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.close(SECOND, os.getpid())
        giving = asyncio.create_task(node.leases.releaser._release_in_background(B))
        node.pass_s(PROGRAM_NS / 1e9 - 1)
        await asyncio.sleep(3 * REOPENED_POLL_S)
        assert not giving.done() and node.store.ours() and node.state(SECOND) is GuardState.LIVE
        node.pass_s(1)
        await giving
        assert node.store.ours() == {}

    run(scenario())


@pytest.mark.parametrize("end", ["it ends", "ten minutes have passed"])
def test_mdadm_keeps_the_lease_of_a_member_while_it_prepares_the_others(
    node: Node, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    programs = {7: "mdadm"}
    monkeypatch.setattr(use_counts, "process_name", programs.get)
    node.close(SECOND, 7)
    node.pass_s(500)
    assert node.leases.uses.may_be_opened_again([SECOND])
    if end == "it ends":
        programs.clear()
    else:
        node.pass_s(100)
    assert not node.leases.uses.may_be_opened_again([SECOND])


def test_a_program_that_has_ended_keeps_a_lease_for_a_moment_only(node: Node) -> None:
    """The moment is for what it has left running: btrfs replace goes on in the background."""

    async def scenario(ended: int) -> None:
        await node.hold(node.there[SECOND])
        node.close(SECOND, ended)
        giving = asyncio.create_task(node.leases.releaser._release_in_background(B))
        await asyncio.sleep(2 * REOPENED_POLL_S)
        assert not giving.done() and node.store.ours()
        node.pass_s(MOMENT_NS / 1e9)
        await giving
        assert node.store.ours() == {}

    with subprocess.Popen(["true"]) as program:
        os.waitid(os.P_PID, program.pid, os.WEXITED | os.WNOWAIT)  # its parent has not asked for its exit status yet
        run(scenario(program.pid))


def test_a_daemon_that_ends_waits_for_no_program_to_come_back(node: Node) -> None:
    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.close(SECOND, os.getpid())
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {}

    run(scenario())


def test_a_use_of_a_part_keeps_the_lease_of_the_whole(node: Node) -> None:
    async def scenario() -> None:
        await node.hold(node.there[DISK])
        node.count(PART2, uses=1)
        await node.leases.releaser.release_unused()
        assert node.store.ours() and node.state(PART2) is GuardState.LIVE

    run(scenario())


def test_a_permit_keeps_the_lease_until_it_is_over_or_forgotten(node: Node) -> None:
    async def scenario() -> None:
        await node.take(node.there[SECOND], 1)
        await node.take(node.there[SECOND], 2)
        node.leases.acquirer.end_permit(1)
        await node.leases.releaser.release_unused()
        assert node.state(SECOND) is GuardState.LIVE and node.store.ours()
        node.pass_s(PERMIT_NS / 1e9 - 1)
        await node.leases.releaser.release_unused()
        assert node.state(SECOND) is GuardState.LIVE and node.store.ours()
        node.pass_s(2)
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {}

    run(scenario())


@pytest.mark.parametrize("answer", [errno.EBUSY, errno.EIO], ids=["claimed", "cannot tell"])
def test_what_does_not_let_itself_be_opened_is_kept(node: Node, answer: int) -> None:
    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.disks.fail(Does.CLAIM, SECOND, answer)
        await node.leases.releaser.release_unused()
        assert node.store.calls == ["acquire"] and node.state(SECOND) is GuardState.LIVE
        (node.sysfs / f"sys/dev/block/{SECOND}").rmdir()  # unless it is gone
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {}

    run(scenario())


def test_an_open_that_slipped_in_before_closing_is_seen(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        publish = node.leases._ledger.publish

        def slip_in() -> None:
            publish()
            if node.state(SECOND) is GuardState.CLOSING:
                node.count(SECOND, uses=1)

        monkeypatch.setattr(node.leases._ledger, "publish", slip_in)
        await node.leases.releaser.release_unused()
        assert node.store.calls == ["acquire"] and node.state(SECOND) is GuardState.LIVE

    run(scenario())


def test_a_caller_that_asks_while_it_is_released_goes_to_the_store(node: Node) -> None:
    async def scenario() -> None:
        first = await node.hold(node.there[SECOND])
        arrived, go_on = asyncio.Event(), asyncio.Event()

        async def wait(call: str) -> None:
            if call == "release":
                arrived.set()
                await go_on.wait()

        node.store.during = wait
        releasing = asyncio.create_task(node.leases.releaser.release_unused())
        await arrived.wait()
        asked = asyncio.create_task(node.leases.acquire(node.there[SECOND], 2, {}, budget_s=LONG_S))
        await turn()
        assert not asked.done() and node.state(SECOND) is GuardState.CLOSING
        go_on.set()
        await releasing
        granted = await asked
        assert isinstance(granted, Granted) and granted.token > first.token
        assert node.state(SECOND) is GuardState.LIVE and node.store.ours() == {B: granted.token}

    run(scenario())


def test_a_permit_that_comes_while_the_release_waits_is_not_disturbed(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The permitted caller is on its way to the device: CLOSING, even for a moment, would refuse it."""

    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        closing: list[GuardState] = []
        publish = node.leases._ledger.publish

        def note() -> None:
            publish()
            closing.append(node.state(SECOND))

        async with node.leases._locks.lock(frozenset({B})):
            releasing = asyncio.create_task(node.leases.releaser.release_unused())
            await turn()
            asked = asyncio.create_task(node.leases.acquire(node.there[SECOND], 2, {}, budget_s=LONG_S))
            await turn()
            monkeypatch.setattr(node.leases._ledger, "publish", note)
        await asyncio.gather(asked, releasing)
        assert (
            GuardState.CLOSING not in closing
            and node.state(SECOND) is GuardState.LIVE
            and node.store.calls == ["acquire"]
        )

    run(scenario())


def test_a_whole_disk_goes_although_a_part_is_claimed(node: Node) -> None:
    """What mkpart leaves behind: a lease of the disk, and a mounted partition with a lease of its own."""

    async def scenario() -> None:
        await node.take(node.there[PART])
        await node.take(node.there[DISK])
        node.leases.acquirer.end_permit(1)
        node.count(PART, uses=1)
        for dev in (DISK, PART):
            node.disks.fail(Does.CLAIM, dev, errno.EBUSY)
        await node.leases.releaser.release_unused()
        assert set(node.store.ours()) == {A1} and node.state(PART) is GuardState.LIVE
        assert node.state(DISK) is GuardState.FREE

    run(scenario())


def test_a_whole_disk_stays_if_the_part_hangs_on_its_lease(node: Node) -> None:
    async def scenario() -> None:
        await node.hold(node.there[DISK])
        for dev in (DISK, PART):
            node.disks.fail(Does.CLAIM, dev, errno.EBUSY)
        await node.leases.releaser.release_unused()
        assert set(node.store.ours()) == {A}

    run(scenario())


def test_the_loop_releases_and_survives(node: Node) -> None:
    async def scenario() -> None:
        await node.take(node.there[SECOND])
        await node.take(node.there[PART], 2)
        node.store.during = _fail_once()
        loop = asyncio.create_task(node.leases.releaser.run())
        node.leases.acquirer.end_permit(1)
        node.leases.acquirer.end_permit(2)

        def given_back() -> bool:
            node.leases.on_use_ended(DevNum(0, 0))
            return not node.store.ours()

        await until(given_back)
        assert not loop.done()
        loop.cancel()

    run(scenario())


def _fail_once() -> Callable[[str], Awaitable[None]]:
    failed: list[str] = []

    async def fail(call: str) -> None:
        if call == "release" and not failed:
            failed.append(call)
            raise RuntimeError("a mistake")

    return fail


def test_what_was_written_has_arrived_before_the_lease_goes(node: Node) -> None:
    """The kernel writes back at the close only if nobody else has the device open, not even for reading."""

    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.dropped.clear()
        at_release: list[int] = []

        async def look(call: str) -> None:
            if call == "release":
                at_release.append(len(node.dropped))

        node.store.during = look
        await node.leases.releaser.release_unused()
        assert at_release == [1] and node.dropped == [(SECOND, GuardState.CLOSING)]

    run(scenario())


@pytest.mark.parametrize("trouble", [OSError(5, "Input/output error"), FileNotFoundError(2, "the node changed")])
def test_what_cannot_be_written_back_keeps_its_lease(node: Node, trouble: Exception) -> None:
    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.disks.fail(Does.DROP, SECOND, trouble)
        await node.leases.releaser.release_unused()
        assert node.store.ours() and node.state(SECOND) is GuardState.LIVE

    run(scenario())


def test_nothing_is_released_before_the_guard_was_notified_of_it(node: Node) -> None:
    """Not even if its table could not be written the first time."""
    write, states = node.tables.guard.put, []

    def refuses(_key: int, _entry: object) -> None:
        node.tables.guard.put = write
        raise EnforcerError("cannot write table guard")

    async def releasing(call: str) -> None:
        if call == "release":
            states.append(node.state(SECOND))

    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.tables.guard.put, node.store.during = refuses, releasing
        for _ in range(2):
            await node.leases.releaser.release_unused()
        assert states == [GuardState.CLOSING] and B not in node.store.ours()

    run(scenario())
