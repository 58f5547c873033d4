# SPDX-License-Identifier: GPL-2.0-or-later
"""Which etcd cluster holds the leases outlives every restart; no other one is believed."""

from __future__ import annotations

import asyncio
import json
import os
import stat
import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from lab_waiting import LONG_S

from enforcer.linux.files import file_lock
from enforcer.stores.etcd import verifying_client
from enforcer.stores.etcd.verifying_client import FILE, LOCK, VerifyingClient
from enforcer.util.errors import StoreUnavailable


class Answers:
    """An etcd that says this, whatever is asked."""

    def __init__(self, answer: Mapping[str, Any]) -> None:
        self.answer = dict(answer)

    async def call(self, _path: str, _body: object, *, budget_s: float, retry: bool = True) -> dict[str, Any]:
        return self.answer

    async def close(self) -> None: ...


TXN = {"header": {"cluster_id": "17"}}
KEEPALIVE = {"result": {"header": {"cluster_id": "17"}, "ID": "1"}}


def ask(place: Path, answer: Mapping[str, Any], cluster: str = "san", path: str = "/kv/txn") -> object:
    """A process that begins, asks once and ends."""

    async def scenario() -> object:
        same = VerifyingClient(Answers(answer), place, cluster)
        try:
            return await same.call(path, {}, budget_s=LONG_S)
        finally:
            await same.close()

    return asyncio.run(scenario())


@pytest.mark.parametrize("first", [TXN, KEEPALIVE])
@pytest.mark.parametrize("other", [{"header": {"cluster_id": "18"}}, {"result": {"header": {"cluster_id": "18"}}}])
def test_another_cluster_is_no_answer_even_after_a_restart(
    tmp_path: Path, first: Mapping[str, Any], other: Mapping[str, Any]
) -> None:
    assert ask(tmp_path, first) == first
    for _ in range(2):
        with pytest.raises(StoreUnavailable, match=r"another etcd cluster \(18\)") as refused:
            ask(tmp_path, other)
    assert "drain all nodes and stop the old etcd first" in refused.value.hint
    assert "correct the endpoints" in refused.value.hint and f"rm {tmp_path / FILE}" in refused.value.hint
    assert ask(tmp_path, first) == first, "and the right one is believed again"
    assert ask(tmp_path, other, "another name") == other, "which is another cluster by our own word"


def test_an_answer_without_an_id_proves_nothing(tmp_path: Path) -> None:
    assert ask(tmp_path, {"grantedTTL": "3"}) and not (tmp_path / FILE).exists()


def at(revision: int) -> dict[str, Any]:
    return {"header": {"cluster_id": "17", "revision": str(revision)}}


def test_an_etcd_that_was_set_back_is_trusted_no_more_not_even_when_it_has_caught_up(tmp_path: Path) -> None:
    """Restored from a copy: what it knows of leases is old, whatever its revision is later."""
    for revision in (7, 9, 9):
        ask(tmp_path, at(revision))
    ask(tmp_path, {"result": at(3)}, path="/lease/keepalive")  # of a member that lags behind
    ask(tmp_path, at(3), "another name")
    for revision in (8, 8, 20):
        with pytest.raises(StoreUnavailable, match=r"went back in time \(revision 8 after 9\)") as refused:
            ask(tmp_path, at(revision))
        assert f"rm {tmp_path / FILE}" in refused.value.hint
    (tmp_path / FILE).unlink()
    ask(tmp_path, at(20))


@pytest.mark.parametrize("content", ["", "{", "[]", '{"san": 17}', '{"san": {"id": "17"}}', "\0"])
def test_what_is_damaged_denies(tmp_path: Path, content: str) -> None:
    (tmp_path / FILE).write_text(content)
    with pytest.raises(StoreUnavailable, match="cannot determine which"):
        ask(tmp_path, TXN)


def test_a_full_disk_takes_nothing_from_a_node_that_knows_its_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The keeper starts anew, say: the session must be renewed all the same."""
    ask(tmp_path, at(7))
    monkeypatch.setattr(VerifyingClient, "_save", full)
    assert believed(tmp_path, at(7)) and believed(tmp_path, at(9))


def test_what_was_set_back_is_not_trusted_later_either_if_that_cannot_be_written_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask(tmp_path, at(9))
    monkeypatch.setattr(VerifyingClient, "_save", full)
    answers = Answers(at(8))
    same = VerifyingClient(answers, tmp_path, "san")

    async def scenario() -> None:
        for revision in (8, 20, 21):
            answers.answer = at(revision)
            with pytest.raises(StoreUnavailable):
                await same.call("/kv/txn", {}, budget_s=LONG_S)

    asyncio.run(scenario())


def believed(place: Path, answer: Mapping[str, Any]) -> bool:
    try:
        return ask(place, answer) == answer
    except StoreUnavailable:
        return False


def full(*_: object) -> None:
    raise OSError(28, "No space left on device")


def test_what_cannot_be_written_denies(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreUnavailable, match="cannot determine which"):
        ask(tmp_path / "file", TXN)


def test_the_file_and_its_directory_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(stat.S_IFMT(os.fstat(fd).st_mode)))
    ask(tmp_path, at(7))
    assert synced == [stat.S_IFREG, stat.S_IFDIR]


def test_writers_at_the_same_time_lose_nothing_of_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verifying_client, "LOCK_S", LONG_S)
    names = [f"cluster-{number}" for number in range(8)]
    with ThreadPoolExecutor(len(names)) as threads:
        list(threads.map(lambda name: ask(tmp_path, at(7), name), names))
    assert sorted(json.loads((tmp_path / FILE).read_text())) == names


def test_the_keeper_goes_on_while_a_stopped_daemon_holds_the_lock_and_writes_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verifying_client, "LOCK_S", 0.0)
    answers = Answers(KEEPALIVE)
    keeper = VerifyingClient(answers, tmp_path, "san")

    def renew() -> object:
        return asyncio.run(keeper.call("/lease/keepalive", {}, budget_s=LONG_S))

    with file_lock.locked(tmp_path / LOCK, 0):
        assert renew() == renew() == KEEPALIVE
        answers.answer = {"header": {"cluster_id": "18"}}
        with pytest.raises(StoreUnavailable, match="another etcd cluster"):
            renew()
        assert not (tmp_path / FILE).exists()
    answers.answer = KEEPALIVE
    renew()
    assert json.loads((tmp_path / FILE).read_text())["san"]["id"] == "17"


def test_the_keeper_goes_on_while_its_disk_hangs_and_starts_one_write_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = threading.Event()
    synced: list[bool] = []
    monkeypatch.setattr(os, "fsync", lambda _: synced.append(disk.wait(LONG_S)))

    async def scenario() -> None:
        keeper = VerifyingClient(Answers(KEEPALIVE), tmp_path, "san")
        for _ in range(3):
            assert await keeper.call("/lease/keepalive", {}, budget_s=LONG_S) == KEEPALIVE
        disk.set()

    asyncio.run(scenario())
    assert synced == [True, True], "one file and its directory"


def test_the_daemon_trusts_no_cluster_that_it_cannot_write_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verifying_client, "LOCK_S", 0.0)
    daemon = VerifyingClient(Answers(TXN), tmp_path, "san", grants=True)
    with file_lock.locked(tmp_path / LOCK, 0), pytest.raises(StoreUnavailable, match="holds the lock") as refused:
        asyncio.run(daemon.call("/kv/txn", {}, budget_s=LONG_S))
    assert refused.value.hint.startswith("try again")
    assert asyncio.run(daemon.call("/kv/txn", {}, budget_s=LONG_S)) == TXN


def test_first_calls_at_the_same_time_share_one_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)

    async def scenario() -> None:
        daemon = VerifyingClient(Answers(TXN), tmp_path, "san", grants=True)
        await asyncio.gather(*(daemon.call("/kv/txn", {}, budget_s=LONG_S) for _ in range(6)))

    asyncio.run(scenario())
    assert len(synced) == 2, "one file and its directory"


def test_a_failed_write_is_raised_or_logged_but_not_both(tmp_path: Path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(verifying_client, "SAVE_WAIT_S", LONG_S)
    monkeypatch.setattr(VerifyingClient, "_save", full)
    assert not believed(tmp_path, at(7)) and not caplog.records
