# SPDX-License-Identifier: GPL-2.0-or-later
"""What was written for the released version, or by it, means the same to today's.

released_program.py is a program for the released version. answers.json has what it said with that version.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import shutil
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import released_program as program
from lab_waiting import LONG_S

from enforcer.audit import reader
from enforcer.cli import this_node
from enforcer.cluster.etcd.same_cluster import SameCluster
from enforcer.cluster.etcd.session import SessionFacts
from enforcer.cluster.external.store import ExternalStore
from enforcer.cluster.highest_tokens import HighestTokens
from enforcer.cluster.identity import read_session, read_tiers
from enforcer.cluster.sqlite_store import SqliteStore
from enforcer.lost import files as lost
from enforcer.model.errors import StoreUnavailable
from enforcer.model.guarantee import Tiers
from enforcer.model.lease import Claim, Denied, Granted, Holder
from enforcer.model.resource import ResourceId

SAMPLES = Path(__file__).parent / "samples"
RELEASED = json.loads((SAMPLES / "answers.json").read_text())
REPLIES = json.loads((SAMPLES / "replies.json").read_text())
ONE_WORD = "each outcome has one word, where people read it"
CORRECTED = (  # a text of the released version, today's, and why it was changed
    ("implicit allow,", "implicit permit,", ONE_WORD),
    ("multi_attached deny,", "multi_attached refuse,", ONE_WORD),
    (
        "unknown deny, on_deadline deny, on_daemon_dead deny-",
        "unknown refuse, on_deadline refuse, on_daemon_dead refuse-",
        ONE_WORD,
    ),
    ("the uses pass and", "the uses are permitted and", ONE_WORD),
    ("policy generation 8, digest", f"policy generation 8, digest {'cd' * 8}", "the digest was not printed"),
    ('action is "pass", expected', 'verdict is "permit", expected', ONE_WORD),
)


@pytest.fixture(autouse=True)
def in_samples(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Where and how the released version was asked."""
    monkeypatch.chdir(SAMPLES)
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr(this_node, "look", lambda _socket: this_node.ThisNode((), None))  # not this machine's disks
    with monkeypatch.context() as here:
        here.setenv("TZ", "UTC")
        time.tzset()
        yield
    time.tzset()


def still(now: object, before: object) -> object:
    """What is said now, without keys that came later."""
    if isinstance(now, dict) and isinstance(before, dict):
        return {key: still(value, before[key]) for key, value in now.items() if key in before}
    if isinstance(now, list) and isinstance(before, list) and len(now) == len(before):
        return [still(*pair) for pair in zip(now, before, strict=True)]
    return now


def corrected(answer: object) -> object:
    """What the released version said, with today's texts."""
    if isinstance(answer, dict):
        return {key: corrected(value) for key, value in answer.items()}
    if isinstance(answer, list):
        return [corrected(value) for value in answer]
    if isinstance(answer, str):
        for old, new, _why in CORRECTED:
            answer = answer.replace(old, new)
    return answer


@pytest.mark.parametrize("name", program.POLICIES)
def test_a_policy_decides_as_it_did(name: str) -> None:
    assert program.decisions(program.POLICIES[name]) == RELEASED["decisions"][name]


@pytest.mark.parametrize("name", program.SETTINGS)
def test_settings_say_what_they_said(name: str) -> None:
    before = RELEASED["settings"][name]
    assert still(program.settings(name), before) == before


def test_a_log_is_read_whole_and_each_record_is_printed_as_it_stands_there() -> None:
    assert program.log() == corrected(RELEASED["log"])
    written = [
        json.loads(line) for file in reader.files(Path(program.LOG)) for line in reader.lines(file) if is_json(line)
    ]
    assert [record.raw for record in reader.read(Path(program.LOG), rotated=True)] == written


def is_json(line: bytes) -> bool:
    """All but the one that a crash has torn."""
    return line.endswith(b"}\n")


TABLE = f"audit --file {program.LOG} --since 2020-01-01"  # for people: its layout is no promise


def test_the_table_shows_the_events_that_it_showed() -> None:
    now, before = (re.findall(r"E-\w+-\d+", str(each)) for each in (program.run(TABLE), RELEASED["commands"][TABLE]))
    assert now == before != []


@pytest.mark.thorough
@pytest.mark.parametrize("command", [each for each in RELEASED["commands"] if each != TABLE])
def test_a_command_answers_as_it_did(command: str) -> None:
    before = corrected(RELEASED["commands"][command])
    assert still(program.run(command), before) == before


@pytest.mark.parametrize("command", program.ASKING)
def test_a_command_understands_the_released_daemon(command: str, tmp_path: Path) -> None:
    """Whoever updates a node has both for a while."""
    before, heard = REPLIES[command], []
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "control.sock"))
        listener.listen()

        def answer() -> None:
            for talk in before["talk"]:
                peer, _ = listener.accept()
                with peer, peer.makefile("rb") as lines:
                    heard.append(json.loads(lines.readline()))
                    peer.sendall(json.dumps({"ok": True, "data": talk["reply"]}).encode() + b"\n")

        daemon = threading.Thread(target=answer, daemon=True)
        daemon.start()
        said = program.run(f"--socket {tmp_path}/control.sock {command}")
        daemon.join(LONG_S)
    assert said == corrected(before["said"])
    assert heard == [talk["request"] for talk in before["talk"]]


def test_the_daemons_understand_each_other_while_one_of_them_is_older() -> None:
    run = SAMPLES / "run"
    assert read_session(run) == (SessionFacts(lease_id=17, create_revision=5, ttl_s=30), "")
    assert read_tiers(run) == Tiers(3.0, 10.0)
    deadline, beat = lost.read_deadline(run), lost.read_beat(run)
    assert deadline is not None and (deadline.stop_ns, deadline.cut_s, deadline.watchdog_s) == (90 * 10**9, 3.0, 10.0)
    assert lost.read_promises(run) == (lost.Promise("8:16", "sdb", ("wwn-a",), ("sdb", "sdc")),)
    assert lost.read_resets(run) == ("wwn-b",)
    assert beat == lost.Beat(80 * 10**9, 7, ("sdb",), 79 * 10**9, "", "sdc has no state")


@pytest.mark.thorough
@pytest.mark.parametrize("verb", RELEASED["options"])
def test_a_command_takes_the_options_that_it_took(verb: str) -> None:
    name, *words = verb.split()
    assert set(RELEASED["options"][verb]) <= set(program.options(name, tuple(words))[verb])


def test_the_sqlite_store_goes_on_with_its_leases(tmp_path: Path) -> None:
    path = tmp_path / "leases.sqlite"
    path.write_bytes(gzip.decompress((SAMPLES / "stores/leases.sqlite.gz").read_bytes()))
    before = RELEASED["records"]["sqlite"]

    async def scenario() -> None:
        store = SqliteStore(Holder("node-1", "boot-of-node-1", "s2"), path, multi_attached=lambda _lun: False)
        await store.open()
        assert await program.records(store) == before
        held = await store.adopt()
        assert [f"live: {program.lease(lease)}" for lease in held] == before["leases"][:2]
        again = await store.acquire(frozenset(Claim(lease.resource) for lease in held), {}, budget_s=30)
        assert isinstance(again, Granted) and again.token == held[0].token, "what it holds it gets under its old token"
        fresh = await store.acquire(frozenset({Claim(ResourceId("wwn-0x5000c500d"))}), {}, budget_s=30)
        assert isinstance(fresh, Granted) and fresh.token > again.token, "a fenced node's lease is taken over"
        await store.release(frozenset(lease.resource for lease in held), again.token)
        await store.close()

    asyncio.run(scenario())


def test_the_etcd_cluster_that_held_the_leases_is_still_known(tmp_path: Path) -> None:
    class Other:
        async def call(self, *_: object, **__: object) -> dict[str, object]:
            return {"header": {"cluster_id": "18"}}

    shutil.copy(SAMPLES / "stores/etcd-cluster.json", tmp_path)
    with pytest.raises(StoreUnavailable, match="another etcd cluster"):
        asyncio.run(SameCluster(Other(), tmp_path, "c/1").call("/kv/range", {}, budget_s=LONG_S))


def test_the_highest_tokens_are_remembered(tmp_path: Path) -> None:
    for name in ("sanlock", "external"):
        shutil.copy(SAMPLES / f"stores/{name}-tokens.json", tmp_path)
    tokens = HighestTokens(tmp_path / "sanlock-tokens.json", "c1")
    tokens.load()
    assert tokens.known[""] > 0

    async def scenario() -> None:
        store = ExternalStore(Holder("node-1", "b", "s"), "c1", tmp_path, path=str(tmp_path / "nobody"))
        await store.open()
        answer = await store.acquire(frozenset({Claim(ResourceId("wwn-0x5000c500a"))}), {}, budget_s=LONG_S)
        assert isinstance(answer, Denied) and "the store forgot" in answer.reason
        await store.close()

    asyncio.run(scenario())
