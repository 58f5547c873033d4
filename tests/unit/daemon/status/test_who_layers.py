# SPDX-License-Identifier: GPL-2.0-or-later
"""Every layer's word on a device held against every other's, and the look that fetches them."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace

import pytest
from lab_marks import mmp
from lab_node import ME, OTHER, B, disk, run
from lab_waiting import LONG_S

from enforcer.cluster.view import Quorum
from enforcer.daemon.status import readers
from enforcer.daemon.status.layers import HOST, LayerStates, ObservedMark, ReservationState, compare
from enforcer.daemon.status.readers import LayerReader
from enforcer.model.disks.resource import DevNum, Mode
from enforcer.model.lease import HeldLease, Holder, Lease, Liveness
from tools.rig.array import WE, Array, ScsiPath
from tools.rig.disks import Does, LabDisks


def held(holder: Holder, token: int, liveness: Liveness = Liveness.LIVE, **facts: str) -> HeldLease:
    return HeldLease(Lease(B, Mode.EX, holder, token, "2026-01-01T00:00:00Z", facts=facts), liveness)


FREE = LayerStates("sdb", ME.node, (B,), own_names=frozenset({"node-1", "host-1"}))
OURS = replace(FREE, stored=(held(ME, 7),), state="live", token=7, uses=1, found="mounted at /srv")
THEIRS = replace(FREE, stored=(held(OTHER, 8, host="host-2"),), state="elsewhere")
MMP = ObservedMark("ext4-mmp", "node-2", "its MMP block: mounted on node-2", moves=True)
LVM = ObservedMark("lvm-system-id", "node-2", "the system ID of its volume group vg: node-2")
RESERVED = ReservationState(0xA1, "Write Exclusive", ("iqn.two",))


@pytest.mark.parametrize(
    "agrees",
    [
        FREE,
        OURS,
        THEIRS,
        replace(THEIRS, state="free"),  # not told of it yet
        replace(OURS, signs=(replace(MMP, owner="host-1"),), key=replace(RESERVED, ours=True)),
        replace(THEIRS, signs=(MMP,), key=RESERVED),
        replace(THEIRS, signs=(replace(MMP, owner="host-2"),)),  # the host name that the lease tells
        replace(THEIRS, signs=(ObservedMark("ext4-mmp", None, "damaged"),)),
        replace(FREE, signs=(LVM,)),  # says whose it is, and not that it is used
        replace(OURS, key=replace(RESERVED, key=7)),  # the key is our token
        replace(FREE, enforced=False, uses=1, found="mounted at /srv"),
        replace(OURS, quorum=Quorum.HELD, runs_on=("node-1",)),
        replace(FREE, quorum=Quorum.LOST),
        replace(FREE, stored=None, state="live", uses=1, signs=(MMP,)),  # there is nothing to hold it against
    ],
)
def test_what_agrees_is_not_reported(agrees: LayerStates) -> None:
    assert compare(agrees) == ()


NOBODY = "the store says that nobody holds it"


@pytest.mark.parametrize(
    ("differs", "said"),
    [
        (replace(FREE, signs=(MMP,)), f"{NOBODY}, but its MMP block: mounted on node-2, and it is being written now"),
        (replace(FREE, signs=(replace(MMP, moves=False),)), "left over from a crash"),
        (replace(FREE, key=RESERVED), f"{NOBODY}, and the SCSI reservation (Write Exclusive) is held by iqn.two"),
        (replace(OURS, signs=(MMP,)), "node-1 (token 7, live) holds it, and its MMP block: mounted on node-2"),
        (replace(OURS, signs=(LVM,)), "holds it, and the system ID of its volume group vg: node-2"),
        (replace(OURS, key=RESERVED), "held by iqn.two: the storage would refuse our writes"),
        (
            replace(THEIRS, key=replace(RESERVED, ours=True)),
            "node-2 (token 8, live) holds it, and the SCSI reservation",
        ),
        (replace(FREE, found="mounted at /srv"), f"mounted at /srv here, and {NOBODY}"),
        (
            replace(THEIRS, found="mounted at /srv"),
            "IN USE ON TWO NODES: mounted at /srv here, and the store says that",
        ),
        (replace(THEIRS, uses=2), "IN USE ON TWO NODES: counted 2 times as in use by the kernel here"),
        (replace(FREE, state="live", token=7), f"the kernel's table says live under token 7, and {NOBODY}"),
        (replace(THEIRS, state="live", token=7), "says live under token 7, and the store says that node-2 (token 8"),
        (replace(OURS, token=6), "the kernel's table says token 6, and the store says that node-1 (token 7"),
        (replace(OURS, state="elsewhere"), "says that it is held elsewhere, and the store says that node-1 (token 7"),
        (replace(OURS, deadline_left_s=-3.0), "its deadline passed 3 s ago"),
        (replace(OURS, quorum=Quorum.LOST), "the cluster manager has no quorum here"),
        (replace(OURS, quorum=Quorum.UNKNOWN), "does not say whether there is a quorum"),
        (replace(OURS, runs_on=("node-2",)), "the cluster manager runs it on node-2"),
    ],
)
def test_what_differs_is_reported_with_both_layers(differs: LayerStates, said: str) -> None:
    (sentence,) = compare(differs)
    assert sentence.startswith("sdb: ") and said in sentence


def test_a_stranded_holder_is_no_second_user() -> None:
    gone = replace(THEIRS, stored=(held(OTHER, 8, Liveness.STRANDED),), found="mounted at /srv")
    (sentence,) = compare(gone)
    assert "TWO NODES" not in sentence and "stranded" in sentence
    assert HOST == "host", "what other versions read"


# -- the look ----------------------------------------------------------------------------------------------------

ONE, TWO = disk(DevNum(8, 16), "sdb", B), disk(DevNum(8, 32), "sdc", B)


@pytest.fixture
def disks(monkeypatch: pytest.MonkeyPatch) -> LabDisks:
    """Two, each with an ext4 that is mounted on node-2."""
    there = LabDisks()
    for each in (ONE, TWO):
        there.write(each.dev, 0, mmp("node-2"))
    monkeypatch.setattr(readers, "READ_S", LONG_S)
    monkeypatch.setattr(readers, "WATCH_S", 0.2)
    monkeypatch.setattr(readers, "POLL_S", 0.05)
    return there


def test_a_mark_moves_or_stands_still(disks: LabDisks) -> None:
    def beat() -> None:
        disks.write(ONE.dev, 0, mmp("node-2", beat=disks.times(Does.MARKS, ONE.dev) // 3))

    disks.first[Does.MARKS, ONE.dev] = beat
    disks.targets[TWO.dev] = ScsiPath(Array({"node-1": 7}, WE, "node-1"), "node-1")
    found = run(LayerReader("node-1", disks).read_disks([ONE, TWO]))
    assert [found[each.dev].signs[0].moves for each in (ONE, TWO)] == [True, False]
    assert found[TWO.dev].reserved is not None and found[ONE.dev].reserved is None


def test_a_disk_that_cannot_be_read_says_why(disks: LabDisks) -> None:
    disks.fail(Does.MARKS, ONE.dev)
    assert run(LayerReader("node-1", disks).read_disks([ONE]))[ONE.dev].unread == "Input/output error"


@pytest.mark.thorough
def test_a_disk_that_hangs_delays_nobody_and_is_not_asked_twice(
    disks: LabDisks, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(readers, "READ_S", 2.0)  # the other one has so long to answer
        hangs = disks.hang(Does.MARKS, ONE.dev)
        looks, ticks = LayerReader("node-1", disks), 0

        async def tick() -> None:
            nonlocal ticks
            while True:
                await asyncio.sleep(0.01)
                ticks += 1

        ticking, began = asyncio.create_task(tick()), time.monotonic()
        found = await looks.read_disks([ONE, TWO])
        assert found[ONE.dev].unread == "no answer within 2 s" and found[TWO.dev].signs
        assert time.monotonic() - began < LONG_S and ticks > 5, "the loop went on"
        assert (await looks.read_disks([ONE]))[ONE.dev].unread == "an earlier scan of it has not finished"
        ticking.cancel()
        hangs.set()

    run(scenario())
