# SPDX-License-Identifier: GPL-2.0-or-later
"""What was done before a mount is not taken back while anybody needs it."""

from __future__ import annotations

import asyncio
import errno
import re
from pathlib import Path

import pytest
from lab_court import mount
from lab_node import run
from lab_preparing import WAL, WAL_SOURCE, Site, play
from lab_waiting import until

from enforcer.audit.failures import FailureLog
from enforcer.daemon.prepare import run as prepare_run
from enforcer.daemon.prepare import runs, sessions
from enforcer.daemon.prepare.commands import CommandRunner
from enforcer.daemon.requests import callers
from enforcer.linux.processes.trusted_programs import PREPARED_FOR
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Effect
from enforcer.policy import parse

AFTER_USE = "undo_after_use = true"


@pytest.mark.thorough
@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize("first", [0, 1])
def test_what_two_volumes_share_is_undone_after_the_last_one(site: Site, first: int, restarted: bool) -> None:
    """As the iSCSI session of a volume group: without it, the other filesystem would lose its disk."""
    site.rule(site.session(), site.step("volume"), more=AFTER_USE)

    async def scenario() -> None:
        assert (await site.mount(1)).effect is Effect.PERMIT
        site.ends(1)
        assert (await site.mount(2, source=WAL_SOURCE)).effect is Effect.PERMIT
        site.ends(2, dev=WAL)
        assert site.journal == ["login", "volume", "volume"]
        if restarted:
            site.in_use()
            site.in_use(dev=WAL)
            site.start()
            site.runs.restore()
        devices = [DevNum(8, 16), WAL]
        site.gone(devices[first])
        await until(lambda: site.journal[3:] == ["undo volume"])
        await asyncio.sleep(0.3)
        assert site.journal[3:] == ["undo volume"]
        site.gone(devices[not first])
        await until(lambda: site.journal[3:] == ["undo volume", "undo volume", "undo login"])

    play(site, scenario)


def test_a_mount_that_fails_takes_nothing_from_another_that_has_succeeded(site: Site) -> None:
    site.rule(site.session(), site.step("volume"))

    async def scenario() -> None:
        await site.mount(1)
        assert (await site.mount(2, source=WAL_SOURCE)).effect is Effect.PERMIT
        site.ends(2, dev=WAL)
        site.ends(1, errno.EINVAL)
        await until(lambda: site.journal[3:] == ["undo volume"])
        await asyncio.sleep(0.3)
        assert "undo login" not in site.journal

    play(site, scenario)


@pytest.mark.parametrize("more", ["", AFTER_USE])
def test_nor_does_a_second_mount_of_the_same_filesystem(site: Site, more: str) -> None:
    """As ``mount -o ro`` of what is mounted for writing. Without ``done``, the step is not even done again."""
    site.rule(re.sub(r", done = \[.*?\]", "", site.step("volume")), more=more)

    async def scenario() -> None:
        await site.mount(1)
        site.ends(1)
        site.in_use()
        await site.mount(2)
        site.ends(2, errno.EBUSY)
        await asyncio.sleep(0.3)
        assert site.journal == ["volume"]

    play(site, scenario)
    assert site.journal == ["volume"]


def test_a_mount_that_replays_its_journal_for_long_keeps_its_disk(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "_MOUNT_S", 0.05)
    site.rule(site.step("volume"))

    async def scenario() -> None:
        site.in_use()
        await site.mount(1)
        await asyncio.sleep(0.3)
        assert site.journal == ["volume"]
        site.in_use(False)
        await until(lambda: site.journal == ["volume", "undo volume"])

    play(site, scenario)


def test_so_does_a_filesystem_without_a_device(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel tells nothing of what comes of its mount."""
    monkeypatch.setattr(runs, "_MOUNT_S", 0.05)
    step = site.step("tunnel")
    policy = parse.parse(
        f'[[rule]]\nid = "n"\nmode = "off"\non = "mount"\nmatch = {{ fstype = "nfs" }}\nprepare = {step}\n{AFTER_USE}'
    )
    site.court.rules(*policy.rules)

    async def scenario() -> None:
        _, verdict = await site.court.judging(mount(None, fstype=b"nfs", source=b"server:/export"))
        assert verdict.effect is not Effect.REFUSE
        await asyncio.sleep(0.3)

    play(site, scenario)
    assert site.journal == ["tunnel"]


def test_a_caller_that_mounts_again_while_it_is_undone_has_it_done_again(site: Site) -> None:
    """As ``umount /srv/db; mount /srv/db``."""
    step = site.session()
    undo = site.where / "login.undo"
    undo.write_text(undo.read_text().replace("rm ", f"touch {site.where}/undoing; sleep 0.3; rm "))
    site.rule(step, more=AFTER_USE)

    async def scenario() -> None:
        await site.mount(1)
        site.ends(1)
        site.gone()
        await until((site.where / "undoing").exists)
        assert (await site.mount(2)).effect is Effect.PERMIT
        assert (site.where / "session").exists()
        site.ends(2)

    play(site, scenario)
    assert site.journal == ["login", "undo login", "login"]


def test_enforcer_mount_and_the_mount_that_it_makes_share_one_run(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Although mount(8) names the device in another way, and fsconfig(2) tells no mount point."""
    site.rule(site.step("volume"), more=AFTER_USE)
    monkeypatch.setattr(callers, "read_env", lambda _tid, name: "client" if name == PREPARED_FOR else "")

    async def scenario() -> None:
        hands = site.court.preparation()
        rule = hands.rule_for("/dev/mapper/vg-db", "/srv", "ext4")
        assert rule is not None
        prepared = hands.start_for_client("client", rule, "/dev/mapper/vg-db", "/srv")
        await until(lambda: prepared.ready)
        assert (await site.mount(1, target=b"")).effect is Effect.PERMIT
        site.ends(1)
        hands.finish_for_client("client", mounted=True)
        await asyncio.sleep(0.2)
        assert site.journal == ["volume"]
        site.gone()
        await until(lambda: site.journal == ["volume", "undo volume"])

    play(site, scenario)


def test_long_names_that_begin_alike_are_two_mounts(site: Site) -> None:
    site.rule(site.step("volume"))

    async def scenario() -> None:
        where = b"/srv/" + b"x" * 900
        await asyncio.gather(site.mount(1, target=where + b"1"), site.mount(2, target=where + b"2"))

    play(site, scenario)
    assert site.journal.count("volume") == 2


def test_a_caller_that_leaves_does_not_end_the_undo(site: Site) -> None:
    """As Ctrl-C just after a step has failed."""
    site.rule(site.step("first"), site.step("second", "exit 1"))
    undo = site.where / "second.undo"
    undo.write_text(undo.read_text() + f"touch {site.where}/undoing; sleep 0.2\n")

    async def scenario() -> None:
        mounting = asyncio.create_task(site.mount(1))
        await until((site.where / "undoing").exists)
        site.runs.stop(1)
        await mounting

    play(site, scenario)
    assert site.journal == ["first", "second", "undo second", "undo first"]


def test_what_a_daemon_cannot_undo_before_it_ends_is_left_to_the_next_one(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runs, "_CLOSE_S", 0.1)
    site.rule(site.step("first"), site.step("second", "sleep 1000"))
    undo = site.where / "second.undo"
    undo.write_text(undo.read_text() + f"test -e {site.where}/next || sleep 1000\n")

    async def ends() -> None:
        mounting = asyncio.create_task(site.mount(1))
        await until(lambda: "second" in site.journal)
        await site.runs.close()
        mounting.cancel()

    async def next_one() -> None:
        (site.where / "next").touch()
        site.start()
        site.runs.restore()
        await until(lambda: site.journal[-1] == "undo first")

    run(ends())
    assert "undo first" not in site.journal
    run(next_one())


@pytest.mark.parametrize(
    "text", ["", "{}", '{"version": 2, "prepared": [{"rule": "x"}]}', '{"version": 2, "prepared": 7}']
)
def test_a_damaged_list_does_not_keep_the_daemon_from_its_start(site: Site, text: str) -> None:
    (site.where / "prepared.json").write_text(text)
    site.start()
    site.runs.restore()


def test_nobody_is_logged_out_of_a_target_whose_disk_somebody_uses(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such as a second disk, which was mounted by hand: iscsiadm(8) would take it away."""
    target, logout = "iqn.2026-01.org.example:db", tmp_path / "logged-out"
    session, partition = tmp_path / "sys/session1", DevNum(8, 33)
    disk = session / "device/target2:0:0/2:0:0:1/block/sdc"
    for place, dev in ((disk, "8:32"), (disk / "sdc1", str(partition))):
        (place / "holders").mkdir(parents=True)
        (place / "dev").write_text(f"{dev}\n")
    (disk / "sdc1/partition").write_text("1\n")
    (session / "targetname").write_text(f"{target}\n")
    monkeypatch.setattr(sessions, "_SESSIONS", tmp_path / "sys")
    monkeypatch.setattr(prepare_run, "_PAUSE_S", 0.01)
    undo = prepare_run.Undo(f"iscsi {target}", ("touch", str(logout)), 10, True)

    async def taken_back() -> list[str]:
        one = prepare_run.PreparationRun((), CommandRunner(scopes=False, failures=FailureLog(tmp_path)), site.runs)
        one.undos = [undo]
        return await one.roll_back()

    site.in_use(dev=partition)
    (trouble,) = run(taken_back())
    assert trouble.startswith("sdc1 is still in use; by hand: touch") and not logout.exists()
    site.in_use(False, dev=partition)
    assert run(taken_back()) == [] and logout.exists()
