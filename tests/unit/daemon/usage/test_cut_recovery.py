# SPDX-License-Identifier: GPL-2.0-or-later
"""What was cut off comes back only to a node that is alive, and that has let go of it."""

from __future__ import annotations

import errno
from dataclasses import replace
from pathlib import Path

import pytest
from lab_court import TABLE
from lab_node import DISK, MAP, PART, SECOND, Node, make_node, multipath, run
from lab_waiting import in_vain

from enforcer.daemon.requests.request import Request
from enforcer.daemon.requests.stages.cut_maps import CutMapStage
from enforcer.daemon.usage import cut_recovery
from enforcer.daemon.usage.cut_recovery import CutRecovery
from enforcer.node import removals, run_files
from enforcer.node.identity import write_session
from enforcer.node.removals import Kind, Removal
from enforcer.node.run_files import RevokerHeartbeat
from enforcer.storage.dmtable import DmTable
from enforcer.storage.usage.scan import Usage
from enforcer.stores.etcd.session import SessionFacts
from enforcer.util.clock import boot_ns
from tools.rig.disks import Does


@pytest.mark.parametrize(
    ("what", "state"),
    [
        ("nothing", "running"),
        ("a part is open", "offline"),
        ("a use that nobody counted", "offline"),
        ("a use that /proc does not show", "offline"),
        ("no session", "offline"),
        ("a session that ends", "offline"),
        ("a boot that was taken over", "offline"),
        ("not ours", "offline"),
    ],
)
def test_a_disk_comes_back_when_nothing_uses_it_and_the_session_lives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, what: str, state: str
) -> None:
    node: Node = make_node(tmp_path, monkeypatch)
    (node.sysfs / "sys/block/sda/device").mkdir(parents=True)
    (node.sysfs / "sys/block/sda/device/state").write_text("offline")
    facts = SessionFacts(1, 1, 20)
    stop_ns = boot_ns() + 9_000_000_000
    cut = ("sda",)
    match what:
        case "a part is open":
            node.count(PART, uses=1)
        case "a use that nobody counted":
            node.used[PART] = Usage(mounted_at=["/lazy"])
        case "a use that /proc does not show":
            node.disks.fail(Does.CLAIM, PART, errno.EBUSY)
        case "a session that ends":
            stop_ns = boot_ns() + 500_000_000
        case "not ours":
            cut = ("sdb",)
            node.count(SECOND, uses=1)
    run_files.write_deadline(tmp_path, 0 if what == "no session" else stop_ns, cut_s=3, watchdog_s=0)
    taken = "this boot of node-1 was confirmed fenced" if what == "a boot that was taken over" else ""
    write_session(tmp_path, None if taken else facts, taken)
    run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns(), 1, cut))
    told: list[str] = []
    back = CutRecovery(
        node.devices,
        node.disks,
        tmp_path,
        busy=node.leases.uses.is_busy,
        notice=lambda kind, _sentence, _more: told.append(kind),
        reconfigure=lambda: None,
    )
    run(back.run_once())
    assert (node.sysfs / "sys/block/sda/device/state").read_text().strip() == state
    assert told == (["cut", "cut-over"] if state == "running" else ["cut"])


def test_a_disk_that_does_not_answer_keeps_one_thread_and_no_other_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node: Node = make_node(tmp_path, monkeypatch)
    for name in ("sda", "sdb"):
        (node.sysfs / f"sys/block/{name}/device").mkdir(parents=True)
        (node.sysfs / f"sys/block/{name}/device/state").write_text("offline")
    run_files.write_deadline(tmp_path, boot_ns() + 9_000_000_000, cut_s=3, watchdog_s=0)
    write_session(tmp_path, SessionFacts(1, 1, 20), "")
    run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns(), 1, ("sda", "sdb")))
    answers = node.disks.hang(Does.CLAIM, DISK)

    def states() -> list[str]:
        return [(node.sysfs / f"sys/block/{name}/device/state").read_text().strip() for name in ("sda", "sdb")]

    back = CutRecovery(
        node.devices,
        node.disks,
        tmp_path,
        busy=node.leases.uses.is_busy,
        notice=lambda *_: None,
        reconfigure=lambda: None,
    )

    async def rounds() -> None:
        try:
            for _ in range(3):
                (node.sysfs / "sys/block/sdb/device/state").write_text("offline")
                await in_vain(back.run_once(), lambda: states()[1] == "running")
            assert states() == ["offline", "running"]
            assert node.disks.times(Does.CLAIM, DISK) == 1
        finally:
            answers.set()

    run(rounds())


def after_a_cut(node: Node, run_dir: Path, *removed: Removal) -> tuple[CutRecovery, list[str]]:
    """The way back of a node whose session lives again, and all that it says or asks of multipathd."""
    run_files.write_deadline(run_dir, boot_ns() + 90_000_000_000, cut_s=3, watchdog_s=0)
    write_session(run_dir, SessionFacts(1, 1, 20), "")
    run_files.write_heartbeat(run_dir, RevokerHeartbeat(boot_ns(), 1, tuple(removal.name for removal in removed)))
    for removal in removed:
        removals.record_removal(run_dir, removal)
    told: list[str] = []
    back = CutRecovery(
        node.devices,
        node.disks,
        run_dir,
        busy=node.leases.uses.is_busy,
        notice=lambda _kind, sentence, _more: told.append(sentence),
        reconfigure=lambda: told.append("reconfigure"),
    )
    return back, told


def is_refused(run_dir: Path, uuid: str) -> bool:
    request = Request.from_entry(TABLE)
    request.resolved = replace(request.resolved, named_table=DmTable("map", uuid, MAP, ()))
    return run(CutMapStage(run_dir).refuse(request)) is not None


def test_a_map_gets_neither_table_nor_paths_before_its_last_use_has_ended(node: Node, tmp_path: Path) -> None:
    multipath(node)
    scan = node.sysfs / "sys/class/scsi_host/host2/scan"
    scan.parent.mkdir(parents=True)
    scan.touch()
    removed = Removal("sdb", Kind.DISK, "2:0:1:7", ("wwn-b",)), Removal("dm-9", Kind.TABLE, "mpath-b", ("wwn-b",))
    back, told = after_a_cut(node, tmp_path, *removed)
    node.count(MAP, uses=1)
    run(back.run_once())
    assert is_refused(tmp_path, "mpath-b") and not is_refused(tmp_path, "mpath-a")
    assert not scan.read_text() and "reconfigure" not in told
    node.count(MAP)
    run(back.run_once())
    assert not is_refused(tmp_path, "mpath-b")
    assert scan.read_text() == "0 1 7\n" and "reconfigure" in told
    assert node.disks.times(Does.DROP, MAP) == 1, "no dirty page of the old use is left for the new table"


def test_a_controller_that_does_not_connect_ends_the_cut_and_is_tried_again(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cut_recovery, "RETRY_NS", 0)
    back, _ = after_a_cut(node, tmp_path, Removal("nvme0n1", Kind.CONTROLLER, "nqn=a", ("nvme-a",)))
    run(back.run_once())
    assert not removals.read_removals(tmp_path)
    fabrics = node.sysfs / "dev/nvme-fabrics"
    fabrics.parent.mkdir(exist_ok=True)
    fabrics.touch()
    run(back.run_once())
    assert fabrics.read_text() == "nqn=a\n"


def test_a_controller_with_a_key_is_left_to_the_administrator(node: Node, tmp_path: Path) -> None:
    back, told = after_a_cut(node, tmp_path, Removal("nvme0n1", Kind.CONTROLLER, "", ("nvme-a",)))
    run(back.run_once())
    assert "connect them again yourself" in told[-1]
