# SPDX-License-Identifier: GPL-2.0-or-later
"""Two nodes and no third machine: leases through sanlock on a small LUN of the array, and reservations."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator

import pytest

from tools.chaos import pair as chaos
from tools.lab import pace
from tools.lab.cluster import CHECKOUT
from tools.lab.ends import KEEPER_KILLED
from tools.lab.san.array import Volume
from tools.lab.san.fabric import ISCSI, PORTALS
from tools.lab.san.initiator import Initiator
from tools.lab.san.pair import Pair
from tools.lab.story import Story
from tools.lab.uses import moves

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
        assert "/dev/disk/by-id/dm-uuid-mpath-" in node.run("sanlock client gets", check=True).out
    assert all(pair.array.writes(pair.lease_lun, node) for node in pair.nodes)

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


def test_udev_does_not_probe_the_disk_of_the_leases_until_the_package_is_removed(pair: Pair) -> None:
    node = pair.nodes[0]

    def is_watched(volume: Volume) -> bool:
        number = f"$(stat -Lc %Hr:%Lr {Initiator.device(volume)})"
        return node.run(f"sleep 1; udevadm settle; test -L /run/udev/watch/b{number}", 120).ok

    assert is_watched(pair.lease_lun)
    assert (done := pair.set_up(node, 1)).ok, done
    pair.ready(node)
    node.run(f"mkfs.ext4 -qF -E nodiscard {Initiator.device(pair.lun)}", 120, check=True)  # it changes the records
    pace.until(60, lambda: not is_watched(pair.lease_lun), "udev still watches the disk of the leases")
    assert is_watched(pair.lun)
    node.run(f"cd {CHECKOUT}; {sys.executable} -m enforcer.install.package remove", 120, check=True)
    assert is_watched(pair.lease_lun)


def test_a_join_by_the_wwn_waits_for_the_map_and_one_on_a_single_path_is_a_finding(pair: Pair) -> None:
    node = pair.nodes[0]
    initiator = pair.initiators[node]
    link = f"/dev/disk/by-id/{pair.lease_lun.lun}"
    assert (done := pair.set_up(node, 1)).ok, done
    node.run(f"""sed -i 's|^device *=.*|device = "{link}"|' /etc/enforcer/enforcer.toml""", check=True)  # as of 0.4.0
    node.run(KEEPER_KILLED, check=True)  # it would keep the map open
    node.run(pair.cli("store confirm"), 120, check=True)

    def boot_with_a_slow_multipathd() -> None:
        pair.stop_daemon(node)
        node.run("rm -f /run/enforcer/{cluster.toml,terms.json}", check=True)  # the settings of this boot
        node.run("sanlock client rem_lockspace -s $(sanlock client gets | cut -d' ' -f2)", check=True)
        node.run(f"multipath -f {initiator.device(pair.lease_lun)}", check=True)
        initiator.logout(ISCSI)
        pair.start_daemon(node)
        pace.until(90, lambda: pair.ask(node, "status"), "enforcerd does not start", every_s=1)
        node.run("kill -STOP $(cat /run/multipathd.pid)", check=True)
        initiator.login(ISCSI, 1)
        pace.until(60, lambda: "for the multipath map" in _detail(pair, node), lambda: _detail(pair, node), every_s=1)

    def create_the_map() -> None:
        node.run("kill -CONT $(cat /run/multipathd.pid)", check=True)
        initiator.login(ISCSI, 2, 3)
        initiator.wait_for(pair.lease_lun)

    def has_the_finding() -> bool:
        pair.ready(node)
        return "store-single-path" in {each["code"] for each in pair.ask(node, "status")["findings"]}

    boot_with_a_slow_multipathd()
    create_the_map()
    assert not has_the_finding()
    assert "/dev/sd" not in node.run("readlink /proc/$(cat /run/sanlock/sanlock.pid)/fd/*", check=True).out

    boot_with_a_slow_multipathd()
    assert has_the_finding()
    create_the_map()
    assert has_the_finding()
    print(node.run(pair.cli("status"), 120).out)


def _detail(pair: Pair, node) -> str:
    return pair.ask(node, "status").get("store", {}).get("detail", "")


@pytest.mark.soak
@pytest.mark.timeout(0)  # each step has its own limits
def test_a_pair_survives_twenty_stalls_of_its_array_and_the_loss_of_each_path(request: pytest.FixtureRequest) -> None:
    seconds = (10, 60, 60, 10, 5, 5, 8, 12, 14, 16, 18, 20, 22, 24, 26, 28, 32, 36, 45, 15)
    faults = [{"fault": chaos.STALLS[at % 2], "seconds": each} for at, each in enumerate(seconds)]
    faults += [{"fault": "lose-path", "portal": portal} for portal in PORTALS[ISCSI]]
    steps = [chaos.Step(number, **each) for number, each in enumerate([*faults, {"fault": "pause-holder"}], 1)]
    assert not chaos.run(steps, request.config.getoption("--kernel"), lambda line: print(line, flush=True))
