# SPDX-License-Identifier: GPL-2.0-or-later
"""When multipathd is told to try again. tests/vm/san/test_paths.py has the real one."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from lab_waiting import until

from enforcer.daemon.hotplug import multipathd
from enforcer.model.intent import Effect


@pytest.fixture
def lab(tmp_path, monkeypatch):
    program, clock = tmp_path / "multipathd", SimpleNamespace(now=1000.0)
    program.write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/told\ntest ! -e {tmp_path}/fails\n')
    program.chmod(0o755)
    (tmp_path / "told").touch()
    monkeypatch.setattr(multipathd, "untrusted_reason", lambda _: "")
    monkeypatch.setattr(multipathd, "time", SimpleNamespace(monotonic=lambda: clock.now))
    store = SimpleNamespace(error="")

    def after(daemon, seconds):
        clock.now += seconds
        asyncio.run(daemon.run_once())
        return (tmp_path / "told").read_text().split()

    def start():
        return multipathd.MultipathdRetry(tmp_path, store, lambda *_: None, [str(program)])

    return SimpleNamespace(start=start, after=after, store=store, fails=tmp_path / "fails")


def hear(daemon, comm="multipathd", effect=Effect.REFUSE):
    daemon.on_verdict(SimpleNamespace(caller=SimpleNamespace(comm=comm)), SimpleNamespace(effect=effect))


def test_multipathd_is_notified_once_and_only_after_it_was_refused(lab):
    daemon = lab.start()
    hear(daemon, comm="mount")
    hear(daemon, effect=Effect.PERMIT)
    assert lab.after(daemon, 1) == []
    hear(daemon)
    assert lab.after(daemon, 1) == lab.after(daemon, 600) == lab.after(lab.start(), 1) == ["reconfigure"]


def test_the_next_daemon_notifies_it_if_this_one_has_not(lab):
    hear(lab.start())
    assert lab.after(lab.start(), 1) == ["reconfigure"]


def test_one_that_is_refused_again_and_again_is_notified_ever_more_seldom(lab):
    daemon = lab.start()
    for _ in range(64):
        hear(daemon)
        told = lab.after(daemon, 1)
    assert len(told) == 6


def test_multipathd_is_notified_at_once_when_the_store_is_back(lab):
    daemon, lab.store.error = lab.start(), "no answer"
    for _ in range(20):
        hear(daemon)
        told = lab.after(daemon, 1)
    lab.store.error = ""
    assert (len(told), len(lab.after(daemon, 0))) == (1, 2)


def test_multipathd_is_notified_at_once_when_a_cut_is_over(lab):
    daemon = lab.start()
    for _ in range(20):
        hear(daemon)
        told = lab.after(daemon, 1)
    daemon.schedule_now()
    assert len(lab.after(daemon, 0)) == len(told) + 1


def test_a_failed_try_is_repeated(lab):
    daemon = lab.start()
    lab.fails.touch()
    hear(daemon)
    lab.after(daemon, 1)
    lab.fails.unlink()
    assert len(lab.after(daemon, 2)) == len(lab.after(daemon, 600)) == 2


def test_the_loop_sleeps_until_it_is_refused(lab, tmp_path, monkeypatch):
    rounds = []

    async def tick(_every_s):
        rounds.append(await asyncio.sleep(0.001))

    async def scenario():
        daemon = lab.start()
        running = asyncio.create_task(daemon.run())
        await asyncio.sleep(0.02)
        assert not rounds
        hear(daemon)
        await until((tmp_path / "told").read_text)
        await until(lambda: len(rounds) > 1)
        running.cancel()

    monkeypatch.setattr(multipathd, "tick", tick)
    asyncio.run(scenario())
