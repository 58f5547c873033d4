# SPDX-License-Identifier: GPL-2.0-or-later
"""A dirty journal of a ReadOnlyMany claim is replayed under the exclusive lease, or the refusal says why it is not."""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace

import pytest
from lab_court import entry, refuses
from lab_node import OTHER, SAN, SECOND, B, run
from lab_snapshot import Snapshot

from enforcer.daemon.kubernetes import replay_stage
from enforcer.kernel.abi import AskFlag
from enforcer.model.disks.resource import Mode
from enforcer.model.intent import Effect
from enforcer.model.workload import Pod, Workload
from enforcer.policy.rules import RuleMode
from enforcer.storage.filesystems import journals
from tools.rig.disks import Does

PATH = "/var/lib/kubelet/plugins/kubernetes.io/volume"
ONE_REPLAY = [(Mode.EX, False)]


@pytest.fixture
def snapshot(court, monkeypatch):
    async def find(paths):
        return Workload((Pod("shop", "backup", "1"),), "shop/data", frozenset({"ReadOnlyMany"})) if paths else None

    monkeypatch.setattr(replay_stage, "_POLL_S", 0)
    return Snapshot(court, find, PATH)


def verdict_of(snapshot, *flags, **more):
    return run(snapshot.read(*flags, **more))[1]


def test_the_pod_reads_after_a_replay_whose_exclusive_lease_was_released(node, snapshot):
    verdict = verdict_of(snapshot)
    assert (verdict.reader, snapshot.mode, snapshot.read_only) == (True, Mode.PR, True)
    assert snapshot.replays == ONE_REPLAY
    assert node.store.calls == ["acquire", "release", "acquire"]


def test_a_clean_journal_needs_no_exclusive_lease(node, snapshot):
    snapshot.unmounted()
    assert verdict_of(snapshot).reader
    assert (snapshot.replays, node.store.calls) == ([], ["acquire"])


def test_two_pods_on_one_node_share_one_replay(snapshot):
    async def both():
        return await asyncio.gather(snapshot.read(), snapshot.read(number=6))

    assert [verdict.reader for _, verdict in run(both())] == [True, True]
    assert (snapshot.replays, snapshot.mode) == (ONE_REPLAY, Mode.PR)


@pytest.mark.parametrize("told_by", ["its options", "its arguments"])
def test_a_mount_that_forbids_the_replay_reads_beside_others_and_writes_nothing(node, snapshot, told_by):
    node.store.hold(B, mode=Mode.PR)
    (place := node.sysfs / f"proc/{entry().tid}").mkdir(parents=True)
    (place / "cmdline").write_text("mount\0-o\0ro,norecovery\0" if told_by == "its arguments" else "")
    assert verdict_of(snapshot, options=b"noload" if told_by == "its options" else b"").reader
    assert snapshot.replays == []


@pytest.mark.parametrize("mode", [Mode.EX, Mode.PR])
def test_nothing_is_replayed_while_another_node_has_the_disk(node, snapshot, mode):
    node.store.hold(B, mode=mode)
    verdict = verdict_of(snapshot)
    assert refuses(verdict) and "node-2" in verdict.reason and "its journal must be replayed" in verdict.reason
    assert ("add norecovery to the mountOptions" in verdict.remedy) == (mode is Mode.PR)
    assert "blockdev" not in verdict.remedy
    assert (snapshot.replays, snapshot.read_only) == ([], False)


def test_a_node_that_starts_during_the_replay_of_another_waits_and_reads_beside_it(node, snapshot):
    node.store.hold(B, facts={"read_only": "yes", "claim": "shop/data"})
    steps = [lambda: node.store.hold(B, mode=Mode.PR), lambda: None, snapshot.unmounted, lambda: None]

    async def other_node_goes_on(call):
        if call == "acquire":
            steps.pop()()

    node.store.during = other_node_goes_on
    assert verdict_of(snapshot).reader
    assert (snapshot.replays, steps) == ([], [])


@pytest.mark.parametrize("dirty", [True, False], ids=["a writer has crashed", "another reader has replayed it"])
def test_only_the_journal_under_the_lease_counts(node, snapshot, dirty):
    before, after = (snapshot.unmounted, snapshot.mounted) if dirty else (snapshot.mounted, snapshot.unmounted)
    before()

    async def change(_call):
        node.store.during = None
        after()

    node.store.during = change
    assert verdict_of(snapshot).reader
    assert (snapshot.replays, snapshot.mode) == (ONE_REPLAY * dirty, Mode.PR)


def test_a_device_that_is_read_only_by_itself_is_refused_as_by_the_kernel_and_keeps_its_flag(node, snapshot):
    node.disks.does(Does.SETRO, SECOND)
    verdict = verdict_of(snapshot)
    assert refuses(verdict, errno.EROFS) and "norecovery" in verdict.remedy
    run(node.leases.releaser.release_unused())
    assert (snapshot.replays, snapshot.read_only, snapshot.mode) == ([], True, None)


def test_a_flag_that_an_earlier_reader_has_left_does_not_stop_the_replay(node, snapshot):
    run(snapshot.flags.set_read_only(node.there[SECOND], 1 << 62))
    assert verdict_of(snapshot).reader
    assert snapshot.replays == ONE_REPLAY


@pytest.mark.parametrize("case", ["it fails", "it changes nothing", "another use has the lease", "audit"])
def test_without_a_replay_by_the_daemon_the_mount_is_exclusive_and_its_device_writable(court, node, snapshot, case):
    def fail():
        raise OSError("Invalid argument")

    snapshot.during_replay = fail if case == "it fails" else lambda: None
    if case == "another use has the lease":
        run(node.take(node.there[SECOND]))
    if case == "audit":
        court.rules(replace(SAN, mode=RuleMode.AUDIT))
    verdict = verdict_of(snapshot)
    assert (verdict.effect, verdict.reader, snapshot.mode, snapshot.read_only) == (Effect.PERMIT, False, Mode.EX, False)
    assert snapshot.replays == ONE_REPLAY * case.startswith("it ")


def test_no_reader_starts_under_the_exclusive_lease_of_its_replay(node, snapshot, monkeypatch):
    def still_open():
        snapshot.unmounted()
        node.count(SECOND, uses=1)
        monkeypatch.setattr(replay_stage, "last_try_ns", lambda _: 0)

    snapshot.during_replay = still_open
    assert refuses(verdict_of(snapshot))
    node.count(SECOND, uses=0)
    assert verdict_of(snapshot).reader and snapshot.mode is Mode.PR


def test_a_journal_that_cannot_be_read_gets_no_permit(node, snapshot):
    node.disks.fail(Does.READ, SECOND)
    verdict = verdict_of(snapshot)
    assert refuses(verdict) and "its journal cannot be read" in verdict.reason
    node.store.hold(B, OTHER)
    run(node.leases.releaser.release_unused())
    assert "in use on node-2" in verdict_of(snapshot).reason


def test_an_xfs_is_replayed_with_the_quotas_of_the_pods_mount(snapshot, monkeypatch):
    monkeypatch.setattr(journals, "is_dirty", lambda *_: not snapshot.replays)
    assert verdict_of(snapshot, fstype=b"xfs", options=b"noatime,prjquota,uqnoenforce,x-quota").reader
    assert snapshot.options == ["ro", "nouuid", "prjquota", "uqnoenforce"]


def test_a_btrfs_that_has_opened_a_writable_device_reads_at_the_next_try(node, snapshot):
    assert refuses(verdict_of(snapshot, AskFlag.OPENED, fstype=b"btrfs"))
    run(snapshot.flags.clear_unused())
    assert verdict_of(snapshot, AskFlag.OPENED, fstype=b"btrfs").reader
