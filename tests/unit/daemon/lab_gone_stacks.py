# SPDX-License-Identifier: GPL-2.0-or-later
"""Stacks on the disk sda of a ``lab_gone.Host``, and steps with them. A stack returns what its use opens, top first."""

from __future__ import annotations

from lab_court import TABLE
from lab_waiting import LONG_S

from enforcer.daemon.requests.request import Request
from enforcer.daemon.requests.stages.cut_maps import refuse_dead_map
from enforcer.storage import dmtable
from enforcer.storage.dmtable import DmTable, DmTarget
from tools.rig.machine import lv_uuid
from tools.rig.mapper import Linear


def partition(host):
    host.part("sda", 1, "8:1", start=2048)
    host.disks.partition(host.numbers["sda"], 2048, 1024)
    return ("sda1",)


def crypt(host):
    host.dm(0, "secret", "CRYPT-LUKS2-x", "sda")
    return "dm-0", "sda"


def volume(host):
    host.dm(0, "vg-lv", lv_uuid("l"), "sda")
    return ("dm-0",)


def crypt_on_volume(host):
    volume(host)
    host.dm(1, "secret", "CRYPT-LUKS2-x", "dm-0")
    return "dm-1", "dm-0"


def multipath(host):
    host.disks.mapper.multipath[host.dm(0, "mpatha", "mpath-36a", "sda")] = [host.numbers["sda"]]
    return ("dm-0",)


def crypt_on_multipath(host):
    multipath(host)
    host.dm(1, "secret", "CRYPT-LUKS2-x", "dm-0")
    return "dm-1", "dm-0"


def piece(host):
    multipath(host)
    host.disks.mapper.linear[host.dm(1, "mpatha1", "part1-mpath-36a", "dm-0")] = Linear(2048, 2048)
    host.look()
    for name in ("sda", "dm-0"):
        host.disks.partition(host.numbers[name], 2048, 2048)
    return ("dm-1",)


def bare(_host):
    return ("sda",)


async def in_use(host, stack, *, raw=False):
    """Make a stack, and use its top by a mount that the host does not have. Returns the name of that top."""
    names = stack(host)
    host.look()
    await host.use(host.device(names[0]), *names)
    if not raw:
        host.filesystem(names[0])
    assert await host.held() == 1
    return names[0]


async def restart(host):
    host.start()
    await host.leases.adopt_with_facts()


async def table(host, name, target="linear"):
    """Ask for a table. Returns the verdict of the stage, if it has one. Without a ``name``, no map was found."""
    request = Request.from_entry(TABLE)
    targets = (DmTarget(0, 8, target, b"8:16 0" * (target == "linear")),)
    request.resolved.named_table = DmTable("map", "", host.numbers[name], targets) if name else None
    request.resolved.table = DmTable("map", "", None, targets)
    request.deadline_ns = TABLE.asked_ns + int(100 * LONG_S * 1e9)
    return await refuse_dead_map(host.leases.idle_check.gone_disks, request)


def error_table(host, monkeypatch):
    (host.dirs["dm-0"] / "slaves/sda").unlink()
    monkeypatch.setattr(dmtable, "status_of", lambda *_: (DmTarget(0, 8, "error", b""),))
    host.look()
