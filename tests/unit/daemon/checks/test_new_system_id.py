# SPDX-License-Identifier: GPL-2.0-or-later
"""A whole daemon publishes a new system ID with the lease that may write it, and does not wait for its next round."""

import asyncio
from unittest.mock import Mock

import pytest
from lab_group import BLANK, on_a_host
from lab_waiting import wait_for

from enforcer.daemon.reconcile.reconcile import EVERY_S
from enforcer.model.disks.disk_facts import read
from enforcer.storage.marks import system_id
from enforcer.stores.sqlite import SqliteStore
from tools.rig.group import map_of


@pytest.fixture
def published(monkeypatch):
    ids, publish = [], SqliteStore.publish

    async def noting(store, entries, digest):
        await publish(store, entries, digest)
        ids.append(read(entries).system_id)

    monkeypatch.setattr(SqliteStore, "publish", noting)
    monkeypatch.delenv("LVM_SYSTEM_DIR", raising=False)
    return ids


def rename(host):
    host.machine.write("etc/lvm/lvmlocal.conf", 'global/system_id_source = "lvmlocal" local/system_id = "ha2"')


async def until_published(published):
    """The daemon's clock stands still meanwhile."""
    await asyncio.to_thread(wait_for, lambda: published[-1] == "ha2")


def test_the_lease_of_a_disk_publishes_it_at_once(tmp_path, published):
    async def scenario(host):
        rename(host)
        assert await host.mount(BLANK)
        await until_published(published)

    on_a_host(tmp_path, scenario)


def test_the_lease_of_a_volume_leaves_it_to_the_round(tmp_path, published, monkeypatch):
    async def scenario(host):
        await host.activate(0)
        rename(host)
        monkeypatch.setattr(system_id, "read_system_ids", learn := Mock(wraps=system_id.read_system_ids))
        assert await host.mount(map_of(0))
        assert not learn.called
        await host.pass_s(EVERY_S)
        await until_published(published)

    on_a_host(tmp_path, scenario)


def test_the_rounds_go_on_after_a_failed_read_of_the_settings(tmp_path, published):
    def fail(*_):
        raise RuntimeError("can't start new thread")

    async def scenario(host):
        rename(host)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(system_id, "read_system_ids", fail)
            assert await host.mount(BLANK)
        await host.pass_s(EVERY_S)
        await until_published(published)

    on_a_host(tmp_path, scenario)
