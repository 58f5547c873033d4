# SPDX-License-Identifier: GPL-2.0-or-later
"""A new daemon that cannot tell whether a named lease is in use gives it to nobody."""

from __future__ import annotations

import asyncio
import errno
import os
from unittest import mock

import pytest
from lab_node import ME, run, turn

from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.named_leases import leases
from enforcer.daemon.named_leases.leases import NamedLeaseRequest, NamedLeases
from enforcer.linux.processes import process
from enforcer.model.lease_names import resource_of
from enforcer.node import cgroups
from enforcer.node.named_lease_file import NAMED, NamedLeaseEntry, write_named
from enforcer.util.errors import EnforcerError, StoreStopped


def restored(node, run_dir):
    names = NamedLeases(LeaseClient(node.store, ME, lambda: None, multi_attached=None), run_dir, None, lambda *_: None)
    names.restore()
    return names


def test_a_node_whose_list_of_names_is_damaged_does_not_report_to_a_restored_store(node, tmp_path):
    (tmp_path / NAMED).write_text("{")
    rebuild = node.round_parts().store_rebuild(restored(node, tmp_path))
    with pytest.raises(StoreStopped, match="is damaged"):
        run(rebuild._gather())


@pytest.mark.parametrize(("error", "stays"), [(errno.EMFILE, True), (errno.ENOENT, False)])
def test_a_lease_goes_only_if_its_process_is_known_to_have_ended(node, tmp_path, error, stays):
    async def scenario():
        token = node.store.hold(resource_of("job"), ME).token
        write_named(
            tmp_path, [NamedLeaseEntry("job", token, pid=os.getpid(), began=process.stat(os.getpid()).start_ticks)]
        )
        with mock.patch.object(process, "stat", side_effect=OSError(error, os.strerror(error))):
            restored(node, tmp_path)
        await turn(50)
        assert bool(node.store.ours()) == stays

    run(scenario())


def test_a_caller_is_answered_while_the_command_of_a_lost_lease_cannot_be_killed(node, tmp_path, monkeypatch):
    """Such a command waits for a dead disk. Its lease stays until it has ended."""
    ended = False
    monkeypatch.setattr(cgroups, "remove", lambda _: ended)
    monkeypatch.setattr(cgroups, "mark_lost", lambda _: None)
    monkeypatch.setattr(cgroups, "kill", lambda _: None)
    for pause in ("KILLED_S", "GRACE_S", "RETRY_S"):
        monkeypatch.setattr(leases, pause, 0.01)

    async def scenario():
        nonlocal ended
        token = node.store.hold(resource_of("job"), ME).token
        write_named(tmp_path, [NamedLeaseEntry("job", token, group=str(tmp_path / "removed by the revoker"))])
        names = restored(node, tmp_path)
        release = asyncio.create_task(names.release("job", token, within_s=60))
        await turn(5)
        async with asyncio.timeout(30):
            with pytest.raises(EnforcerError, match="its command was killed, and does not end"):
                await names.acquire(NamedLeaseRequest("job", mock.Mock()))
        assert node.store.ours()
        ended = True
        assert await release and not node.store.ours()

    run(scenario())
