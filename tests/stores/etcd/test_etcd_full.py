# SPDX-License-Identifier: GPL-2.0-or-later
"""A real etcd reaches its quota. That is known before a lease is refused, and the remedy ends it."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Iterator

import pytest
from lab_tls import PASSWORD, Secured, b64, secured
from lab_waiting import LONG_S
from test_etcd_setup import Host

from enforcer.frontend.control_client import ControlClient
from enforcer.stores.etcd.connection.access import EtcdAccess
from enforcer.stores.etcd.records import KeyLayout
from enforcer.stores.etcd.space_check import EtcdSpaceCheck
from enforcer.util.errors import StoreFull
from tools.lab import debian_etcd, pace


@pytest.fixture
def etcd(tmp_path) -> Iterator[Secured]:
    """A small etcd. Its user may only use the keys of the tests' clusters."""
    made = secured(tmp_path / "etcd", user="node", options=[f"--quota-backend-bytes={1 << 20}"])
    yield made
    made.server.kill()


def fill(etcd: Secured) -> None:
    with pytest.raises(AssertionError, match="database space exceeded"):
        for _ in range(1000):
            etcd.ask("/kv/put", {"key": b64("/another-program"), "value": b64("x" * 100_000)})


def as_root(etcd: Secured, commands: str) -> None:
    access = {"ENDPOINTS": etcd.server.url, "CACERT": str(etcd.pki.ca), "USER": f"root:{PASSWORD}"}
    environment = {f"ETCDCTL_{key}": value for key, value in {**access, "COMMAND_TIMEOUT": "60s"}.items()}
    environment["PATH"] = f"{debian_etcd.program('etcdctl').parent}:{os.defpath}"
    subprocess.run(["sh", "-ec", commands], env=environment, check=True, capture_output=True, timeout=LONG_S)


def commands_in(remedy: str) -> str:
    return remedy[remedy.index("etcdctl ") :]


def test_it_is_known_without_a_write_of_ours_and_until_there_is_space(etcd):
    async def scenario():
        access = EtcdAccess(etcd.store)
        room = EtcdSpaceCheck(access, KeyLayout("test-full"))
        before = etcd.ask("/kv/range", {"key": b64("/")})["header"]["revision"]
        await room.check()
        assert etcd.ask("/kv/range", {"key": b64("/")})["header"]["revision"] == before
        fill(etcd)
        with pytest.raises(StoreFull):
            await room.check()
        as_root(etcd, "etcdctl alarm disarm")
        await access.close()
        etcd.server.process.terminate()
        etcd.server.process.wait()
        etcd.server.command += (f"--quota-backend-bytes={1 << 19}",)  # so that not even the smallest write fits
        etcd.server.start()
        with pytest.raises(StoreFull) as full:
            await room.check()
        as_root(etcd, commands_in(full.value.hint))
        await room.check()
        await access.close()

    asyncio.run(scenario())


def test_it_is_known_where_only_root_gets_the_status(etcd):
    class Strict(EtcdAccess):
        """Gets etcd's refusal for a foreign key in the place of the status."""

        async def call(self, path, body, **more):
            is_status = path == "/maintenance/status"
            return await super().call(*(("/kv/range", {"key": b64("/")}) if is_status else (path, body)), **more)

    async def scenario():
        access = Strict(etcd.store)
        room = EtcdSpaceCheck(access, KeyLayout("test-full"))
        await room.check()
        fill(etcd)
        with pytest.raises(StoreFull):
            await room.check()
        await access.close()

    asyncio.run(scenario())


def test_status_has_the_finding_after_a_refusal_and_its_remedy_lets_the_mount_work(etcd, tmp_path):
    def remedies():
        return [
            each["remedy"]
            for each in ControlClient(node.socket).ask("status")["findings"]
            if each["code"] == "store-full"
        ]

    node, store = Host(tmp_path / "node", "node-1"), etcd.store
    login = "--ca", store.ca, "--user", "node", "--password-file", store.password_file
    try:
        node.set_up("--cluster", "test-full", "--new", "--etcd", etcd.server.url, *login)
        node.policy.write_text('[[rule]]\nid = "san"\nmode = "enforce"\non = ["mount"]\nmatch = { device = "wwn-*" }\n')
        node.ask("typed", "policy", "reload")
        assert not remedies()
        fill(etcd)
        assert node.ask("mount")
        pace.until(LONG_S, remedies, remedies)
        assert "the store is full" in node.ask("typed", "status")
        as_root(etcd, commands_in(remedies()[0]))
        assert node.ask("mount") == 0
        pace.until(LONG_S, lambda: not remedies(), remedies)
    finally:
        node.stop()
