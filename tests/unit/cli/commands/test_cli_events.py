# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer events``, at the control socket of a daemon that is also started anew."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from lab_control import Daemon

from enforcer import client as client_module
from enforcer.audit.record import Origin
from enforcer.cli import event_stream
from enforcer.cli.main import main
from enforcer.cli.views.event_lines import format_event
from enforcer.daemon.control.events import EventPublisher
from enforcer.daemon.control.server import ControlServer
from enforcer.frontend.control_client import ControlClient
from enforcer.model.events import GONE, LEASE_GONE, LEASE_TAKEN, MOUNTED
from enforcer.model.mounted import GuardedMount, MountedBy
from enforcer.util.errors import Exit, PermissionRefused
from tools.rig.audit import lab_audit_log

HOSTILE = "/srv/\\x1b[2J\nroot"
DB = GuardedMount(
    "8:16@1", "8:16", "sdb", ("wwn-b",), "ext4", False, ("/srv/db",), "2026-12-24T10:00:00.000Z",
    MountedBy("session-3.scope", "mount", 0), "san",
)  # grouped by meaning  # fmt: skip
WWW = GuardedMount("8:32@2", "8:32", "sdc", ("wwn-c",), "xfs", True, (HOSTILE,), "")
LEASE = {"id": "wwn-b", "resource": "wwn-b", "mode": "EX", "token": 12}


@dataclass
class Telling:
    """A daemon that does nothing but tell events."""

    where: Path
    news: EventPublisher = field(default_factory=lambda: EventPublisher("node-1"))

    @property
    def socket(self) -> Path:
        return self.where / "control.sock"

    @contextmanager
    def running(self) -> Iterator[None]:
        """Its own loop, in a thread. At the end it is gone, with its connections."""
        ready, self.loop, self.over = threading.Event(), asyncio.new_event_loop(), asyncio.Event()

        async def serve() -> None:
            log = lab_audit_log(self.where / "audit.jsonl", Origin("node-1", "boot-1"))
            control = ControlServer(
                self.socket,
                reading={},
                acting={},
                audit=log,
                group=None,
                event_publisher=self.news,
                for_peer={},
                notice=lambda *_: None,
            )
            await control.start()
            ready.set()
            await self.over.wait()
            await control.close()
            log.close()
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)

        thread = threading.Thread(target=self.loop.run_until_complete, args=(serve(),))
        thread.start()
        ready.wait()
        try:
            yield
        finally:
            self.loop.call_soon_threadsafe(self.over.set)
            thread.join()
            self.loop.close()

    def do(self, what: Callable[..., object], *args: object, **more: object) -> None:
        """On the daemon's loop."""
        asyncio.run_coroutine_threadsafe(_call(what, *args, **more), self.loop).result()

    def mounts(self, mount: GuardedMount) -> None:
        self.news.emit_begin(MOUNTED, mount.id, mount.as_json())


async def _call(what: Callable[..., object], *args: object, **more: object) -> None:
    what(*args, **more)


@pytest.fixture
def telling(tmp_path: Path) -> Telling:
    return Telling(tmp_path)


def _short(event: Any) -> tuple[object, ...]:
    return event["event"], event.get("id"), event.get("missed", False)


def test_what_is_in_use_now_is_printed_one_object_a_line(telling: Telling, capsys: pytest.CaptureFixture[str]) -> None:
    telling.mounts(DB)
    telling.mounts(WWW)
    with telling.running():
        assert main(["events", "--now", "--json", "--socket", str(telling.socket)]) == Exit.OK
    first, second = map(json.loads, capsys.readouterr().out.splitlines())
    assert {**first, **DB.as_json()} == first and {**second, **WWW.as_json()} == second
    assert first["now"] is True and first["schema"] == 1


def test_people_read_a_line_for_each(telling: Telling, capsys: pytest.CaptureFixture[str]) -> None:
    telling.mounts(DB)
    telling.mounts(WWW)
    telling.news.emit_begin(LEASE_TAKEN, "wwn-b", LEASE)
    with telling.running():
        main(["events", "--now", "--socket", str(telling.socket)])
    db, www, lease = (row[21:] for row in capsys.readouterr().out.splitlines())
    assert db == "sdb (ext4) is mounted at /srv/db, by mount (session-3.scope, root)"
    assert www == "sdc (xfs) is mounted at /srv/\\x1b[2J\\x0aroot, read-only"
    assert lease == "the lease of wwn-b is held here (EX, token 12)"


def test_the_end_of_a_use_says_why() -> None:
    gone = {**DB.as_json(), "event": GONE, "time": "?"}
    assert format_event({**gone, "why": "unmounted"}) == "?  sdb (ext4) is not mounted any more; it was at /srv/db"
    assert "is not guarded any more" in format_event({**gone, "why": "unguarded"})
    assert "the lease of wwn-b IS LOST" in format_event({**LEASE, "event": LEASE_GONE, "why": "lost"})


def test_a_restart_of_the_daemon_is_bridged(telling: Telling) -> None:
    """What has ended or begun meanwhile is told as missed, and what has not changed is not told again."""
    away: list[str] = []
    telling.mounts(DB)
    telling.news.emit_begin(LEASE_TAKEN, "wwn-b", LEASE)
    events = event_stream.follow(ControlClient(telling.socket), away.append, pause_s=0.01)
    with telling.running():
        assert [_short(next(events)) for _ in range(3)] == [
            ("mounted", DB.id, False),
            ("lease-taken", "wwn-b", False),
            ("live", None, False),
        ]
        telling.do(telling.mounts, WWW)
        assert _short(next(events)) == ("mounted", WWW.id, False)
    again = Telling(telling.where)
    again.news.emit_begin(LEASE_TAKEN, "wwn-b", LEASE)
    again.mounts(GuardedMount("8:48@3", "8:48", "sdd", (), "ext4", False, ("/mnt",), ""))
    with again.running():
        missed = sorted(_short(next(events)) for _ in range(3))
        assert missed == [("gone", DB.id, True), ("gone", WWW.id, True), ("mounted", "8:48@3", True)]
        again.do(again.news.emit_end, LEASE_TAKEN, "wwn-b", LEASE_GONE, why="given back")
        assert _short(next(events)) == ("lease-gone", "wwn-b", False)
    assert away == ["enforcerd has ended"]


class Refusing(ControlClient):
    """Has been connected once, and may not read after that."""

    tries = 0

    def stream(self, verb: str, fields: Mapping[str, object]) -> Iterator[Mapping[str, object]]:
        self.tries += 1
        if self.tries > 1:
            raise PermissionRefused("you may not ask the daemon")
        yield {"event": "live"}


def test_a_subscriber_that_may_not_read_any_more_is_notified_at_once_and_not_at_the_first_refusal() -> None:
    client = Refusing()
    events = event_stream.follow(client, lambda _: None, pause_s=0)
    assert next(events)["event"] == "live"
    with pytest.raises(PermissionRefused):
        next(events)
    assert client.tries == 1 + event_stream.MAX_REFUSALS + 1


def test_a_program_reads_events_by_the_client_module(telling: Telling) -> None:
    telling.mounts(DB)
    with telling.running():
        client = client_module.Client(str(telling.socket))
        assert [event["event"] for event in client.events(now=True)] == ["mounted", "live"]
        events = client.events()
        assert [_short(next(events))[:2] for _ in range(2)] == [("mounted", DB.id), ("live", None)]
        telling.do(telling.mounts, WWW)
        assert next(events)["id"] == WWW.id
    assert list(events) == [], "the daemon has ended"
    with pytest.raises(client_module.ClientError, match="does not answer"):
        next(client.events())


def test_without_a_daemon_it_ends_at_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["events", "--socket", str(tmp_path / "none")]) == Exit.NOT_RUNNING
    assert "enforcerd is not running" in capsys.readouterr().err


def test_a_daemon_of_an_older_version_says_that_it_has_no_events(
    daemon: Daemon, capsys: pytest.CaptureFixture[str]
) -> None:
    daemon.replies["events"] = {"ok": False, "error": "unknown verb 'events'", "hint": "the same version?", "exit": 2}
    assert main(["events", "--socket", str(daemon.path)]) == Exit.USAGE
    assert "unknown verb" in capsys.readouterr().err
