# SPDX-License-Identifier: GPL-2.0-or-later
"""Two nodes and no third machine: leases through sanlock on a small shared disk, and reservations on the SAN."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from tools.lab import moves, pace
from tools.lab.san.initiator import Initiator
from tools.lab.san.pair import Pair
from tools.lab.story import Story

HERE = "/run/m/a"
PROMISED_S = 30
WRITER = f"while :; do dd if=/dev/urandom of={HERE}/busy bs=4k count=1 oflag=direct conv=notrunc; sleep 0.2; done"


@pytest.fixture
def pair(request: pytest.FixtureRequest) -> Iterator[Pair]:
    with Pair(request.config.getoption("--kernel"), save=not request.config.getoption("--no-save")) as made:
        yield made
        for node in made.nodes:
            print(node.run("tail -n 25 /run/enforcerd.log /run/keeper.log /var/log/sanlock.log").out)


def test_a_pair_refuses_a_live_holders_lun_and_takes_that_of_a_paused_one(pair: Pair) -> None:
    one, two = pair.nodes
    device = Initiator.device(pair.lun)
    mount = f"mkdir -p {HERE} && mount -t ext4 {device} {HERE}"
    for host_id, node in enumerate(pair.nodes, 1):
        print((done := pair.set_up(node, host_id)).out, flush=True)
        assert done.ok, done
        assert "use_watchdog=1" in node.run("sanlock client status -D", check=True).out
    assert all(pair.lease_disk.writes_of(node) for node in pair.nodes)

    one.run(f"mkfs.ext4 -qF -E nodiscard {device}", 120, check=True)
    pair.wait_free(one, device)
    one.run(f"{mount} && echo synced > {HERE}/kept && sync {HERE}/kept {HERE}", 120, check=True)
    assert [lease["guarantee"] for lease in pair.leases(two)] == ["reservation"]
    one.spawn(f"exec >/dev/null 2>&1; {WRITER}")

    asked_ns = pair.now_ns(two)
    assert not two.run(mount).ok
    record = pair.new_records(two, asked_ns)[0]
    print(f"refused in {record['latency_us']['total'] / 1e6:.1f} s: {record['reason']}", flush=True)
    assert record["reason"].startswith("in use on node-1") and not pair.array.writes(pair.lun, two)

    one.pause()
    paused, during = time.monotonic(), pace.Watch()
    try:
        pace.until(60, lambda: two.run(mount).ok, lambda: pair.records(two)[-3:], every_s=1)
        took_s = time.monotonic() - paused
        print(f"mounted {took_s:.1f} s after the pause", flush=True)
        two.run(f"grep -qx synced {HERE}/kept && cp /etc/passwd {HERE}/new && sync {HERE}/new", check=True)
    finally:
        one.resume()
    assert pace.judged(took_s, PROMISED_S, during)

    assert not one.run(f"dd if=/dev/zero of={HERE}/kept bs=4k count=1 oflag=direct conv=notrunc,fsync", 120).ok
    writers = [write.node for write in pair.array.writes(pair.lun)]
    assert one.name in writers and set(writers[writers.index(two.name) :]) == {two.name}
    assert not pair.alarms().get(two.name)


def test_ten_moves_in_a_row_need_no_second_try(pair: Pair) -> None:
    for host_id, node in enumerate(pair.nodes, 1):
        assert (done := pair.set_up(node, host_id)).ok, done
    moves.move(Story(pair, print), lambda _: Initiator.device(pair.lun), 10)
    assert not [record for node in pair.nodes for record in pair.records(node) if record.get("effect") == "refuse"]
