# SPDX-License-Identifier: GPL-2.0-or-later
"""A request says where it waits: the whole daemon, with the shipped limits, on a clock that the test moves."""

import asyncio
import contextlib
import json
import logging
import os
import re
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from lab_group import BLANK, LOCAL, SAN, on_a_host
from lab_waiting import wait_for

from enforcer.cli.main import main
from enforcer.cluster.pacemaker import corosync
from enforcer.daemon import assembly
from enforcer.daemon.prepare.commands import CommandRunner
from enforcer.kernel import abi
from enforcer.util.clock import boot_ns
from tools.rig import HANG_S
from tools.rig.disks import Does
from tools.rig.gate import c_text
from tools.rig.pacemaker import pacemaker_view


class Slow:
    """Lets time pass on a host while some of its threads hang."""

    def __init__(self, host, where, capsys):
        self.host = host
        self.where = where
        self.log = where / "log/audit.jsonl"
        self.ends = contextlib.ExitStack()
        self._capsys = capsys
        self._hung = []
        self._locked = False
        self._behind_lock = []
        hand_over = host.loop.run_in_executor

        def noted(executor, *work):
            future = hand_over(executor, *work)
            if executor is not None and self._locked:  # the database has a thread of its own
                self._behind_lock.append(future)
            return future

        host.loop.run_in_executor = noted

    def hang(self, what, dev=BLANK):
        """Returns the call that lets the disk answer."""
        answers = threading.Event()
        self.host.disks.first[what, dev] = lambda: (self._hung.append(answers), answers.wait(HANG_S))
        return self.ends.callback(answers.set)

    def lock_store(self):
        (path,) = (self.where / "state").glob("*.sqlite")
        self.ends.enter_context(contextlib.closing(sqlite3.connect(path))).execute("begin immediate")
        self._locked = True

    async def pass_s(self, seconds):
        await self._settle()
        for _ in range(seconds * 4):
            self.host.loop.now_s += 0.25
            await self._settle()

    async def _settle(self):
        loop = self.host.loop
        quiet = 0
        while quiet < 3:
            await asyncio.sleep(0)
            loop.handed[:] = [each for each in loop.handed if not each.done() and each not in self._behind_lock]
            busy = len(loop.handed) > sum(not each.is_set() for each in self._hung)
            quiet = 0 if busy or loop._ready else quiet + 1

    def mount(self, number, dev=BLANK, target="/srv"):
        """Returns the number of the caller's read."""
        ask = abi.Ask(op=abi.Op.SB_MOUNT, intent=number, tid=os.getpid(), tgid=os.getpid(), asked_ns=boot_ns())
        ask.dev = dev.to_kernel()
        ask.syscall_nr = 165
        ask.comm = c_text("mount", len(ask.comm))
        ask.fstype = c_text("ext4", len(ask.fstype))
        ask.target = c_text(target, len(ask.target))
        self.ends.callback(self.host.gate.tell, abi.EventKind.MOUNT_DONE, dev, intent=number)  # or the stop waits
        return self.host.gate.submit(ask, lambda _: None)

    def record(self, number):
        def found():
            records = map(json.loads, self.log.read_text().split("\n")[:-1])
            return [each for each in records if each["id"].endswith(f"-{number}") and "effect" in each]

        wait_for(found)
        return found()[0]

    async def typed(self, *words):
        with ThreadPoolExecutor(1) as thread:
            await asyncio.wrap_future(thread.submit(main, ["--socket", f"{self.where}/run/control.sock", *words]))
        return self._capsys.readouterr().out


@pytest.fixture
def play(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")

    def run(scenario, policy=SAN):
        async def on(host):
            slow = Slow(host, tmp_path, capsys)
            with slow.ends:
                return await scenario(slow)

        return on_a_host(tmp_path, on, policy=policy)

    return run


def names(record, step, least_s=18):
    """The reason and the data must agree, and the stages must have their times."""
    waited = record["waited"]
    assert waited["step"] == step and waited["us"] >= least_s * 1e6, record["reason"]
    assert record["reason"].endswith(f"waited {waited['us'] / 1e6:.1f} s for {step}")
    assert sum(us for key, us in record["latency_us"].items() if key != "total") >= waited["us"]
    return True


async def late_mount(slow):
    slow.mount(70)
    await slow.pass_s(21)
    return slow.record(70)


@pytest.mark.parametrize(
    ("what", "step"),
    [(Does.READ, "superblock"), (Does.DROP, "cached blocks"), (Does.TABLE, "partition table"), (Does.MARKS, "marks")],
)
def test_a_slow_disk_is_named(play, what, step):
    async def scenario(slow):
        slow.hang(what)
        return await late_mount(slow)

    record = play(scenario)
    assert record["effect"] == "refuse" and names(record, f"the {step} of sdb")


def test_a_slow_store_is_named_also_to_the_next_caller_for_that_disk(play):
    async def scenario(slow):
        slow.lock_store()
        slow.mount(69, target="/first")
        await slow.pass_s(1)
        second = await late_mount(slow)
        assert slow.record(69)["effect"] == "refuse" and names(slow.record(69), "the lease store")
        assert names(second, "its turn after request 69, which waited for the lease store")

    play(scenario)


def test_a_slow_cluster_manager_is_named(play, monkeypatch):
    def no_corosync(_heard):
        raise OSError("corosync is not running")

    monkeypatch.setattr(corosync, "_Libraries", no_corosync)
    monkeypatch.setattr(assembly, "make_view", lambda *_: pacemaker_view(lambda _: None, lease_store=False))

    async def scenario(slow):
        answers = threading.Event()
        slow.ends.callback(answers.set)
        monkeypatch.setattr(corosync, "_Libraries", lambda _: no_corosync(answers.wait(HANG_S)))
        return await late_mount(slow)

    record = play(scenario)
    assert record["effect"] == "refuse" and names(record, "the cluster manager (pacemaker)")


def test_the_step_that_took_the_time_is_named_and_not_the_last(play):
    async def scenario(slow):
        answer = slow.hang(Does.DROP)
        slow.hang(Does.MARKS)
        slow.mount(70)
        await slow.pass_s(18)
        answer()
        await slow.pass_s(3)
        return slow.record(70)

    record = play(scenario)
    assert record["reason"].startswith("no answer within 20 s: waited") and names(
        record, "the cached blocks of sdb", 17
    )


def test_a_slow_preparation_is_named_without_its_command(play, monkeypatch):
    async def run(_self, command, *_, **__):
        await asyncio.sleep(15 if "S3CRET" in command else 5)

    monkeypatch.setattr(CommandRunner, "run_checked", run)
    record = play(late_mount, SAN + 'prepare = [{ run = ["/bin/true", "S3CRET"] }, { run = ["/bin/true"] }]')
    assert "step 2 of 2" in record["reason"] and record["waited"]["step"] == "step 1 of its preparation"
    assert record["latency_us"]["prepare"] >= 19e6


def test_a_caller_behind_a_release_names_it(play):
    async def scenario(slow):
        assert await slow.host.mount(BLANK)
        answer = slow.hang(Does.DROP)
        slow.host.gate.tables.ledger.put(BLANK.to_kernel(), abi.LedgerEntry())
        slow.host.gate.tell(abi.EventKind.USE_END, BLANK)
        await slow.pass_s(3)
        slow.mount(70)
        await slow.pass_s(2)
        answer()
        await slow.pass_s(1)
        return slow.record(70)

    record = play(scenario)
    assert (record["effect"], record["reason"]) == ("permit", "the lease is held here")
    assert record["waited"] == {"step": "its turn after the release of a lease of the same disk", "us": 2_000_000}


def test_the_kernels_record_in_mode_audit_names_the_step_of_a_restarted_call(play):
    async def scenario(slow):
        gate = slow.host.gate
        answer = slow.hang(Does.DROP)
        slow.hang(Does.MARKS)
        read = slow.mount(70)
        await slow.pass_s(18)
        gate.requests.on_interrupt(read)
        slow.mount(71)
        answer()
        await slow.pass_s(3)
        gate.tell(abi.EventKind.NO_ANSWER, BLANK, intent=71)
        gate.tell(abi.EventKind.GUARD_WOULD, BLANK, intent=71, flags=abi.EventFlag.FAIL_MODE)
        return slow.record(71)

    record = play(scenario, SAN.replace('"enforce"', '"audit"'))
    assert record["effect"] == "would-refuse" and names(record, "the cached blocks of sdb", 17)


def test_the_commands_show_the_step_of_a_caller_that_waits_and_then_gives_up(play):
    async def scenario(slow):
        slow.hang(Does.MARKS)
        read = slow.mount(70)
        await slow.pass_s(5)
        assert json.loads(await slow.typed("status", "--json"))["waiting"][0]["step"] == "the marks of sdb"
        line = f"5.0 s  mount[{os.getpid()}]  mount sdb, waits for the marks of sdb"
        assert line in await slow.typed("status")
        assert line in await slow.typed("top", "--once", "--file", str(slow.log))
        slow.host.gate.requests.on_interrupt(read)
        await slow.pass_s(4)
        record = slow.record(70)
        assert record["reason"] == "the caller was killed or gave up while it waited for the marks of sdb"
        assert record["latency_us"]["store"] >= 5e6
        explained = await slow.typed("explain", record["id"], "--file", str(slow.log))
        assert re.search(r"waited +5\.\d s for the marks of sdb", explained)

    play(scenario)


def test_the_verbose_log_shows_the_steps_of_a_quick_request_and_its_record_does_not(play, caplog):
    async def scenario(slow):
        with caplog.at_level(logging.DEBUG, "enforcer"):
            slow.mount(70)
            slow.mount(71, LOCAL)
            await slow.pass_s(0)
        assert "waited" not in slow.record(70)

    play(scenario)
    way = [line.partition(": ")[2] for line in caplog.messages if line.startswith("request 70,")]
    assert (way[0], way[-1]) == (f"mount[{os.getpid()}] asks: mount", "permit (store)")
    assert re.search("policy.*paths of sdb.*for the lease store.*reservation of sdb.*marks of sdb", " ".join(way))
    assert "sdc" not in " ".join(way)
