# SPDX-License-Identifier: GPL-2.0-or-later
"""When a node leaves the lock space of a real sanlock. systemctl is a script, and no gate is in force."""

from __future__ import annotations

import asyncio
import errno
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from lab_sanlock import JOIN_S, Disk, SanlockHosts, create

from enforcer import settings
from enforcer.install import cluster_change, layout, lock_space, package
from enforcer.install.lock_space import LockSpaces
from enforcer.keeper.watchdog_control import UseProbe
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, Granted, Holder
from enforcer.node.identity import boot_id
from enforcer.settings import StoreKind, StoreSettings, membership
from enforcer.stores.sanlock.area import LOCK_AT, RecordArea
from enforcer.stores.sanlock.client import SanlockDaemon
from enforcer.util.errors import EnforcerError
from tools.rig.tables import DictTables

LUN = ResourceId.parse("wwn-0x5000c50015ea71ac/whole")
SYSTEMCTL = """#!/bin/sh
cd "${0%/*}"
case "$*" in
is-system-running) read -r state < system; echo $state ;;
"is-active enforcerd") read -r state < enforcerd; echo $state ;;
stop*enforcerd) [ -e hangs ] || echo inactive > enforcerd ;;
esac
"""


class Node:
    """Host 1, which has joined. Its system shuts down, and enforcerd still runs."""

    def __init__(self, place: Path, hosts: SanlockHosts) -> None:
        self.place = place
        self.host = hosts.host(1)
        self.disk = Disk(hosts, place, ahead=1)
        self.daemon = SanlockDaemon(self.host.socket)
        (place / "systemctl").write_text(SYSTEMCTL)
        (place / "systemctl").chmod(0o755)
        (place / "system").write_text("stopping\n")
        (place / "enforcerd").write_text("active\n")

    async def join(self, boot: str, *, lease: bool, of: ResourceId = LUN) -> None:
        store = await self.disk.open(Holder("node-1", boot, "session"))
        if lease:
            assert isinstance(await store.acquire(frozenset({Claim(of, Mode.EX)}), {}, budget_s=JOIN_S), Granted)
        await store.close()

    def shut_down(self, in_use: Callable[[], bool] = bool, wait_s: float = 0) -> None:
        LockSpaces(in_use, self.host.socket).leave_at_shutdown(wait_s)

    def is_in(self) -> bool:
        """As the other nodes see it on the disk."""
        return bool(RecordArea(self.disk.device, self.disk.name, timed_access=nullcontext).deltas()[1].timestamp)

    def enforcerd_runs(self) -> bool:
        return (self.place / "enforcerd").read_text() == "active\n"


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    hosts = SanlockHosts(tmp_path)  # of its own, because all our lock spaces are left
    made = Node(tmp_path, hosts)
    # These settings do not name sanlock any more.
    paths = "".join(f'{name} = "{tmp_path}/{name}"\n' for name in ("run_dir", "state_dir", "bpffs"))
    (tmp_path / "enforcer.toml").write_text(f"[paths]\n{paths}")
    monkeypatch.setattr(settings, "DEFAULT_PATH", str(tmp_path / "enforcer.toml"))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(package, "has_systemd", lambda: True)
    monkeypatch.setattr(package, "LockSpaces", partial(LockSpaces, socket=made.host.socket))
    monkeypatch.setattr(package, "_ENABLED", tmp_path)
    for name in ("EARLY", "ON_ZFS"):
        monkeypatch.setattr(layout, name, str(tmp_path / "drop-ins/file"))
    yield made
    hosts.stop()


def test_only_a_shutdown_without_a_use_leaves_and_then_sanlock_ends(node: Node) -> None:
    asyncio.run(node.join("an earlier boot", lease=True))
    (node.place / "system").write_text("running\n")
    node.shut_down()
    assert node.is_in() and node.enforcerd_runs(), "a stop of the unit by hand does nothing"

    (node.place / "system").write_text("stopping\n")
    with pytest.raises(EnforcerError, match="still holds leases"):
        node.shut_down(lambda: True)
    assert node.is_in() and node.enforcerd_runs(), "a later umount can still give the lease back"

    (node.place / "hangs").touch()
    with pytest.raises(EnforcerError, match="enforcerd has not stopped"):
        node.shut_down()
    (node.place / "hangs").unlink()
    with pytest.raises(EnforcerError, match="still holds leases"):
        node.shut_down(lambda: not node.enforcerd_runs())  # a use began at the last moment
    assert node.is_in()

    (node.place / "enforcerd").write_text("active\n")
    ends_soon = iter([True, True])
    node.shut_down(lambda: next(ends_soon, False), JOIN_S)
    assert not node.is_in() and not node.enforcerd_runs()
    node.host.signal(signal.SIGTERM)
    assert node.host.process is not None and node.host.process.wait(JOIN_S) == 0
    node.shut_down()  # a sanlock that has ended is no error


def test_a_wish_that_is_left_over_keeps_no_node_in_the_lock_space(node: Node) -> None:
    asyncio.run(node.join(boot_id(), lease=True, of=ResourceId.parse("wishes/leaving-1")))
    node.shut_down()
    assert not node.is_in()


def test_a_node_that_changes_its_store_leaves(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_change, "LockSpaces", partial(LockSpaces, socket=node.host.socket))
    asyncio.run(node.join(boot_id(), lease=False))
    written = settings.load()
    store = StoreSettings(StoreKind.SANLOCK, cluster=node.disk.name, device=node.disk.device, host_id=1)
    membership.remember(replace(written, store=store))
    monkeypatch.setattr(UseProbe, "tables", lambda _: DictTables())
    (note,) = cluster_change.move(settings.load(), written, None)
    assert "enforcer node retire" in note, "no daemon has run here, so the old cluster cannot be told"
    assert not node.is_in() and settings.load() == written


def test_a_removal_leaves_our_lock_space_and_no_other(node: Node, capsys: pytest.CaptureFixture[str]) -> None:
    other = replace(node.disk.space(1), name="lvm_vg", device=str(node.place / "other.img"))

    async def join_both() -> None:
        create(Path(other.device))
        Path(other.device).write_bytes(bytes(4 << 20))
        await node.daemon.format(other, "VGLK", LOCK_AT, budget_s=JOIN_S)
        await node.daemon.join(other, budget_s=JOIN_S)
        await node.join(boot_id(), lease=False)

    asyncio.run(join_both())
    package.remove()
    assert not node.is_in() and "lock space" not in capsys.readouterr().err
    assert [space.name for space in asyncio.run(node.daemon.spaces(budget_s=JOIN_S))] == [other.name]


def test_a_removal_goes_on_and_warns_if_it_cannot_leave(node: Node, monkeypatch, capsys) -> None:
    """After ``enforcerd --detach`` the kernel knows of no use, but the disk still has the lease."""
    asyncio.run(node.join(boot_id(), lease=True))
    package.remove()
    assert f"sanlock client rem_lockspace -s {node.disk.name}:1:{node.disk.device}:0" in capsys.readouterr().err
    monkeypatch.setattr(lock_space, "_ASK_TIMEOUT_S", 0.1)
    node.host.signal(signal.SIGSTOP)
    package.remove()
    assert "did not answer" in capsys.readouterr().err and node.is_in()


def test_a_disk_that_is_silent_or_fails_proves_nothing_and_does_not_hold_a_removal_up(node, monkeypatch, capsys):
    asyncio.run(node.join(boot_id(), lease=False))
    answers = threading.Event()

    def fails(*_):
        raise OSError(errno.EIO, "Input/output error")

    for method, instead, limit_s in (("_headers", fails, 30), ("_leader", lambda *_: answers.wait(120), 0.1)):
        with monkeypatch.context() as patch:
            patch.setattr(lock_space, "_READ_TIMEOUT_S", limit_s)
            patch.setattr(RecordArea, method, instead)
            package.remove()
        assert "cannot be read, so this node stays" in capsys.readouterr().err and node.is_in()
    answers.set()
