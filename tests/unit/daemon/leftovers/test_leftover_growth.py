# SPDX-License-Identifier: GPL-2.0-or-later
"""The watch over leftovers grows no faster than the number of filesystems."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest
from lab_calls import calls_of

from enforcer.cluster.pacemaker import leftovers
from enforcer.cluster.pacemaker.pacemaker_configuration import STORED, ManagedResource
from enforcer.cluster.pacemaker.pacemaker_state import ResourceInstance
from enforcer.daemon.leftovers.watch import LeftoverWatch
from enforcer.kernel.abi import EventKind
from enforcer.model.disks.resource import DevNum, ResourceId


async def _at_once(work, *arguments):
    return work(*arguments)


def calls(root, count, controller_runs):
    """Count a check that stops so many leftovers."""
    devices = {
        f"fs{x}": SimpleNamespace(dev=DevNum(8, x), name=f"sd{x}", below=(), resources=(ResourceId(f"wwn-{x}"),))
        for x in range(count)
    }
    (root / STORED).parent.mkdir(parents=True, exist_ok=True)
    primitives = "".join(f'<primitive id="{name}"/>' for name in devices)
    (root / STORED).write_text(f"<cib><configuration><resources>{primitives}</resources></configuration></cib>")
    running = [ResourceInstance(name, "Stopped", True, False, False, ()) for name in devices]
    context = SimpleNamespace(
        me=SimpleNamespace(name="ha1", maintenance=False),
        state=SimpleNamespace(running=running, members=(), maintenance=False, leaving=True),
        configuration=SimpleNamespace(managed=[ManagedResource(x, (x,), agent="Filesystem") for x in devices]),
        locate=devices.get,
    )
    read, stopped, is_up = partial(_at_once, leftovers.filesystems, context), [], True
    io = SimpleNamespace(
        read=read if controller_runs else partial(_at_once, lambda: None),
        last_read=read,
        controller_runs=lambda: is_up,
        left_alone=partial(leftovers.unmanaged, root),
        unmounted=partial(_at_once, set),
        sync=len,
    )
    guarding = SimpleNamespace(guarded=True, audit=False)
    known = {each.dev: SimpleNamespace(guarding=guarding, device=each) for each in devices.values()}
    stop = partial(_at_once, lambda lost, *_: stopped.extend(lost) or [])
    stopper = SimpleNamespace(is_used=lambda _: True, stop=stop)
    watch = LeftoverWatch(io, SimpleNamespace(known=known), stopper, lambda *_: None)

    async def story():
        nonlocal is_up
        for dev in known:
            watch.on_kernel_event(SimpleNamespace(kind=EventKind.UMOUNT, dev=dev))
        is_up = controller_runs
        await watch.run_once()

    found = calls_of(asyncio.run, story())
    assert sorted(each.dev for each in stopped) == sorted(known)
    return found


@pytest.mark.parametrize("controller_runs", [True, False], ids=["while it leaves", "after its exit"])
def test_eight_times_the_filesystems_take_no_more_than_eight_times_the_calls(tmp_path, monkeypatch, controller_runs):
    monkeypatch.setattr(asyncio, "to_thread", _at_once)  # so that those calls count too
    few, many = (calls(tmp_path, count, controller_runs) for count in (40, 320))
    assert many <= 8 * few
