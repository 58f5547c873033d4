# SPDX-License-Identifier: GPL-2.0-or-later
"""How Pacemaker and corosync are asked: anew for every use, never longer than a limit, and no answer is unknown."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from lab_waiting import HANG_S, LONG_S, until
from test_pacemaker_state import STATE

from enforcer.cluster.pacemaker import corosync, pacemaker
from enforcer.cluster.pacemaker.corosync import Corosync, Votes
from enforcer.cluster.pacemaker.pacemaker import PacemakerView
from enforcer.cluster.view import FencingEvent, Opinion, OpinionKind, Quorum, ResolvedDevice, UseQuery
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.util.errors import StoreUnavailable
from tools.rig.pacemaker import pacemaker_view

CONFIGURATION = """<configuration><resources><primitive id="fs"><instance_attributes id="a">
<nvpair id="b" name="device" value="/dev/sdb1"/></instance_attributes></primitive></resources></configuration>"""
DEV = DevNum(8, 17)
USE = UseQuery(DEV, (ResourceId("wwn-b", ("p1",)),))
WHOLE = Votes(2, quorate=True, two_node=False, total=3, expected=3)
HEALTHY = STATE[: STATE.index("<fence_history>")] + STATE[STATE.index("</fence_history>") + len("</fence_history>") :]


def locate(path: str) -> ResolvedDevice | None:
    return ResolvedDevice(DEV, USE.resources) if path == "/dev/sdb1" else None


class Cluster:
    """Programs that say what a test gives them, and a corosync that is whole unless told otherwise."""

    def __init__(self, place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.place = place
        self.votes: Votes | StoreUnavailable = WHOLE
        self.says("crm_mon", HEALTHY)
        self.says("cibadmin", CONFIGURATION)
        monkeypatch.setattr(pacemaker, "SEARCH_PATH", str(place))
        monkeypatch.setattr(pacemaker, "TIMEOUT_S", LONG_S)

    def says(self, program: str, text: str, *, first: str = ":", last: str = ":") -> None:
        (self.place / f"{program}.xml").write_text(text)
        script = self.place / program
        script.write_text(f"#!/bin/sh\n{first}\n/bin/cat {self.place}/{program}.xml\n{last}\n")
        script.chmod(0o755)

    def view(self, **more: Any) -> PacemakerView:
        view = pacemaker_view(locate, lease_store=True, **more)

        async def votes() -> Votes:
            if isinstance(self.votes, StoreUnavailable):
                raise self.votes
            return self.votes

        view._corosync.votes = votes
        return view

    def opinion(self, use: UseQuery = USE, **more: Any) -> Opinion:
        async def scenario() -> Opinion:
            view = self.view(**more)
            try:
                return await view.opinion(use)
            finally:
                await view.close()

        return asyncio.run(scenario())


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    return Cluster(tmp_path, monkeypatch)


def test_the_output_of_the_programs_is_judged(cluster: Cluster) -> None:
    assert cluster.opinion().reason == "fs is active on ha1"
    cluster.says(
        "crm_mon",
        HEALTHY.replace('role="Started"', 'role="Starting"').replace('name="ha1" id="1"/>', 'name="ha2" id="2"/>'),
    )
    assert cluster.opinion().kind is OpinionKind.VOUCHES


def test_an_opinion_names_the_nodes_of_the_cluster(cluster: Cluster) -> None:
    assert {"ha1", "ha2"} <= set(cluster.opinion().members)


@pytest.mark.thorough
@pytest.mark.parametrize("program", ["crm_mon", "cibadmin"])
@pytest.mark.parametrize(
    ("first", "last", "text", "why"),
    [
        ("exec /bin/sleep 99", ":", "", "does not answer within"),
        (":", "exec /bin/sleep 99", HEALTHY, "does not answer within"),
        ("exit 1", ":", "", "says nothing"),
        ("kill -9 $$", ":", "", "says nothing"),
        (":", ":", "<a/>", "something other"),
        (":", ":", "crm_mon: Error", "no XML"),
        ("exec /usr/bin/yes", ":", "", "too much output"),
    ],
)
def test_a_program_that_hangs_dies_or_talks_nonsense_is_unknown_in_its_time(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, program: str, first: str, last: str, text: str, why: str
) -> None:
    if "within" in why:
        monkeypatch.setattr(pacemaker, "TIMEOUT_S", 0.2)
    monkeypatch.setattr(pacemaker, "MAX_BYTES", 1 << 20)
    cluster.says(program, text, first=first, last=last)
    began = time.monotonic()
    opinion = cluster.opinion()
    assert opinion.objects and opinion.reason.startswith("the cluster's state is unknown")
    assert why in opinion.reason and time.monotonic() - began < LONG_S


@pytest.mark.thorough
def test_a_program_may_take_as_long_as_the_caller_can_wait(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The start of a resource is not refused because crm_mon is slow on a busy machine."""
    monkeypatch.setattr(pacemaker, "TIMEOUT_S", 0.2)
    cluster.says("crm_mon", HEALTHY, first="/bin/sleep 0.5")
    assert "does not answer within 0.2 s" in cluster.opinion().reason
    assert cluster.opinion(replace(USE, budget_s=LONG_S)).reason == "fs is active on ha1"


HISTORY = """<fence_history>
  <fence_event action="reboot" target="ha3" client="c.1" origin="ha1" status="success" completed="{at}" {more}/>
</fence_history><status """
DEVICE = '<resources><primitive id="power" class="stonith" type="{}"/>'


@pytest.mark.parametrize(("agent", "is_doubtful"), [("fence_ipmilan", False), ("fence_scsi", True)])
def test_the_read_for_an_opinion_shows_its_fencings_for_a_moment(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, agent: str, is_doubtful: bool
) -> None:
    cluster.says("crm_mon", HEALTHY.replace("<status ", HISTORY.format(at="2026-12-18 00:34:42Z", more="")))
    cluster.says("cibadmin", CONFIGURATION.replace("<resources>", DEVICE.format(agent)))
    monkeypatch.setattr(pacemaker, "boot_ns", lambda: 100 * 10**9)

    async def scenario() -> None:
        view = cluster.view()
        assert not view.recent_fencings()
        await view.opinion(USE)
        assert [(each.node, bool(each.uncertain_reason)) for each in view.recent_fencings()] == [("ha3", is_doubtful)]
        monkeypatch.setattr(pacemaker, "boot_ns", lambda: 105 * 10**9)
        assert not view.recent_fencings()
        await view.close()

    asyncio.run(scenario())


def test_a_fencing_is_uncertain_unless_the_devices_of_then_and_of_now_turn_nodes_off(cluster: Cluster) -> None:
    """A device that is taken out of the configuration may be the one that did it."""

    def configured(agent: str) -> None:
        cluster.says("cibadmin", CONFIGURATION.replace("<resources>", DEVICE.format(agent)))

    async def told(view: PacemakerView) -> FencingEvent:
        (fencing,) = await view.fencings()
        return fencing

    async def scenario() -> None:
        cluster.says("crm_mon", HEALTHY.replace("<status ", HISTORY.format(at="2026-12-18 00:34:42Z", more="")))
        view, doubts = cluster.view(), list[bool]()
        for agent in "fence_ipmilan", "fence_scsi", "fence_ipmilan", "fence_ipmilan":
            configured(agent)
            doubts.append(bool((await told(view)).uncertain_reason))
        assert doubts == [False, True, True, False]
        configured("fence_scsi")
        by_hand = HISTORY.format(at="2026-12-18 00:34:42Z", more='delegate="a human"')
        cluster.says("crm_mon", HEALTHY.replace("<status ", by_hand))
        assert not (await told(view)).uncertain_reason, "stonith_admin --confirm: somebody answers for it"
        await view.close()

    asyncio.run(scenario())


def test_a_node_that_is_being_unfenced_blocks_nobody(cluster: Cluster) -> None:
    """fence_scsi and fence_mpath do that with every node that joins; to switch one off is another matter."""
    other = replace(USE, dev=DevNum(8, 33), resources=(ResourceId("wwn-c"),))
    event = '<fence_history><fence_event action="{}" target="ha2" status="pending"/></fence_history><status '
    cluster.says("crm_mon", HEALTHY.replace("<status ", event.format("on")))
    assert cluster.opinion(other).kind is OpinionKind.NO_OBJECTION
    for action in "off", "reboot", "a new word":
        cluster.says("crm_mon", HEALTHY.replace("<status ", event.format(action)))
        assert cluster.opinion(other).reason == "fencing not confirmed for ha2"


def test_the_programs_print_times_in_one_zone(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "America/New_York")
    cluster.says("crm_mon", HEALTHY, first=f'echo "$TZ" >{cluster.place}/zone')
    cluster.opinion()
    assert (cluster.place / "zone").read_text() == "UTC0\n"


def test_a_program_that_is_not_there_is_unknown(cluster: Cluster) -> None:
    (cluster.place / "crm_mon").unlink()
    assert cluster.opinion().objects


def test_without_corosync_it_is_unknown_whatever_pacemaker_says(cluster: Cluster) -> None:
    cluster.votes = StoreUnavailable("corosync is not running")
    opinion = cluster.opinion()
    assert opinion.objects and "corosync is not running" in opinion.reason


def test_an_answer_that_cannot_be_judged_is_unknown(cluster: Cluster) -> None:
    async def scenario() -> None:
        view = cluster.view()

        def fail(_path: str) -> ResolvedDevice | None:
            raise RuntimeError("a mistake of ours")

        view._locate = fail
        assert (await view.opinion(USE)).objects

    asyncio.run(scenario())


def test_no_use_stands_on_an_answer_that_was_asked_for_before_it_came(cluster: Cluster) -> None:
    """Uses that come together share one look; one that comes while it is under way waits for the next."""
    count, go = cluster.place / "count", cluster.place / "go"
    cluster.says("crm_mon", HEALTHY, first=f"echo x >>{count}; until [ -e {go} ]; do /bin/sleep 0.01; done")

    async def scenario() -> None:
        view = cluster.view()
        together = [asyncio.create_task(view.opinion(USE)) for _ in range(5)]
        await until(count.exists)
        cluster.says(
            "crm_mon",
            HEALTHY.replace('expected_up="true"', 'expected_up="false"').replace('online="true"', 'online="false"'),
            first=f"echo x >>{count}",
        )
        late = [asyncio.create_task(view.opinion(USE)) for _ in range(5)]
        await asyncio.sleep(0)
        go.touch()
        assert {(await task).reason for task in late} == {"this node has not joined the cluster yet"}
        assert len({(await task).reason for task in together}) == 1
        await view.close()

    asyncio.run(scenario())
    assert count.read_text().split() == ["x", "x"]


def test_the_line_for_people_says_what_is_wrong(cluster: Cluster) -> None:
    async def said() -> tuple[Quorum, str]:
        health = await cluster.view().health()
        return health.quorum, health.summary

    assert (
        asyncio.run(said())[0] is Quorum.HELD
        and "quorate (3 of 3 votes), 2 of 2 nodes online" in asyncio.run(said())[1]
    )
    cluster.votes = Votes(2, quorate=False, two_node=False, total=1, expected=3)
    quorum, line = asyncio.run(said())
    assert quorum is Quorum.LOST and "guarded devices are refused: no quorum" in line
    cluster.votes = StoreUnavailable("corosync is not running")
    assert asyncio.run(said())[0] is Quorum.UNKNOWN


class Libraries:
    """What stands for both libraries: calls wait as long as ``stopped`` is set."""

    stopped = threading.Event()
    running = threading.Event()
    fails: Exception | None = None
    said = WHOLE
    closed = 0

    def __init__(self, heard: Callable[[bool], None]) -> None:
        self.fd, self.heard = -1, heard

    def votes(self) -> Votes:
        if self.stopped.is_set():
            self.running.wait(HANG_S)
        if self.fails:
            raise self.fails
        return self.said

    def close(self) -> None:
        type(self).closed += 1


@pytest.fixture
def libraries(monkeypatch: pytest.MonkeyPatch) -> type[Libraries]:
    class Own(Libraries):
        stopped, running = threading.Event(), threading.Event()

    monkeypatch.setattr(corosync, "_Libraries", Own)
    monkeypatch.setattr(Corosync, "_listen", lambda self, fd: None)
    return Own


def test_a_corosync_that_hangs_is_silent_for_everybody_and_comes_back(
    libraries: type[Libraries], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        asked = Corosync(changed=lambda quorate: None)
        assert await asked.votes() == WHOLE
        monkeypatch.setattr(corosync, "TIMEOUT_S", 0.3)
        libraries.stopped.set()
        began = time.monotonic()
        answers: list[Any] = await asyncio.gather(*(asked.votes() for _ in range(4)), return_exceptions=True)
        assert [type(answer) for answer in answers] == [StoreUnavailable] * 4 and time.monotonic() - began < LONG_S
        monkeypatch.setattr(corosync, "TIMEOUT_S", LONG_S)
        libraries.stopped.clear()
        libraries.running.set()
        assert await asked.votes() == WHOLE
        await asked.close()

    asyncio.run(scenario())


def test_a_corosync_that_died_is_silent_until_it_is_reconnected(libraries: type[Libraries]) -> None:
    async def scenario() -> None:
        asked = Corosync(changed=lambda quorate: None)
        assert await asked.votes() == WHOLE
        libraries.fails = corosync._CorosyncError("corosync is not running")
        with pytest.raises(StoreUnavailable, match="not running"):
            await asked.votes()
        libraries.fails = None
        assert await asked.votes() == WHOLE
        await asked.close()

    asyncio.run(scenario())
    assert libraries.closed >= 1


def test_a_loss_of_quorum_that_was_pushed_counts_before_an_answer_that_was_slower(libraries: type[Libraries]) -> None:
    heard = list[bool]()

    async def scenario() -> None:
        asked = Corosync(heard.append)
        await asked.votes()
        asked._on_quorum(False)
        asked._on_quorum(False)
        with pytest.raises(StoreUnavailable, match="do not agree"):
            await asked.votes()
        asked._on_quorum(True)
        assert (await asked.votes()).quorate
        await asked.close()

    asyncio.run(scenario())
    assert heard == [False, True]


def test_without_the_libraries_it_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(_heard: object) -> None:
        raise OSError("libvotequorum.so.8: cannot open shared object file")

    monkeypatch.setattr(corosync, "_Libraries", missing)
    view = pacemaker_view(locate, lease_store=True)
    assert asyncio.run(view.quorum()) is Quorum.UNKNOWN


@pytest.mark.parametrize(
    ("fails", "closed"),
    [
        ("votequorum_initialize", []),
        ("quorum_initialize", ["votequorum_finalize"]),
        ("quorum_fd_get", ["quorum_finalize", "votequorum_finalize"]),
    ],
)
def test_a_connection_that_fails_halfway_is_closed(
    fails: str, closed: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []

    class Library:
        def __getattr__(self, name: str) -> Callable[..., int]:
            return lambda *_: calls.append(name) or (6 if name == fails else corosync.CS_OK)

    monkeypatch.setattr(corosync.ctypes, "CDLL", lambda _: Library())
    with pytest.raises(StoreUnavailable, match="corosync is busy"):
        asyncio.run(Corosync(changed=lambda quorate: None).votes())
    assert calls[calls.index(fails) + 1 :] == closed
