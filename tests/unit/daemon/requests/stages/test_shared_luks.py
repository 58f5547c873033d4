# SPDX-License-Identifier: GPL-2.0-or-later
"""A node with DLM unlocks a disk that another node has, and does nothing else to it."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_court import TABLE, entry, refuses
from lab_node import DISK, SECOND, A, B, disk
from lab_view import View
from test_manager_stage import OBJECTS

from enforcer.cluster.view import StorageTool
from enforcer.daemon.requests.stages import shared_luks
from enforcer.kernel.abi import AskFlag
from enforcer.storage import dmtable
from enforcer.storage.dmtable import DmTable, DmTarget
from enforcer.storage.guests import qemu
from tests.unit.daemon.kubernetes.test_driver_maps import INTEGRITY, MAP, loads_freely

LUKS = DmTable("plain", "CRYPT-LUKS2-1-plain", MAP, (DmTarget(0, 2048, "crypt", b"aes-xts-plain64 00 0 8:16 4096"),))


@pytest.fixture(autouse=True)
def dlm(court, node, monkeypatch):
    name = node.sysfs / "sys/kernel/config/dlm/cluster/cluster_name"
    name.parent.mkdir(parents=True)
    name.write_text("lab\n")
    monkeypatch.setattr(dmtable, "with_map_identity", lambda _disks, _told: court.table)
    court.table = LUKS
    return name


def test_the_mapping_needs_no_lease_only_where_dlm_runs(court, dlm):
    assert loads_freely(court)
    dlm.unlink()
    assert not loads_freely(court)


@pytest.mark.parametrize("change", [{"uuid": "CRYPT-PLAIN-plain"}, {"targets": (INTEGRITY,)}])
def test_any_other_table_needs_the_lease(court, change):
    court.table = replace(LUKS, **change)
    assert not loads_freely(court)


@pytest.mark.parametrize(("lun", "below"), [(B, SECOND), (A, DISK)])
def test_a_mapping_that_exists_stays_on_its_disk(court, node, lun, below):
    node.add(disk(MAP, "dm-0", lun, below=(below,), size_bytes=1 << 20))
    assert loads_freely(court) is (lun == B)


def test_the_cluster_manager_can_object(court):
    court.view = View([OBJECTS])
    assert refuses(court.judge(TABLE)[1])


@pytest.mark.parametrize(
    ("tool", "line", "flags", "passes"),
    [
        (StorageTool.CRYPTSETUP, "open /dev/sdb plain", AskFlag.EXCLUSIVE, True),
        (StorageTool.CRYPTSETUP, "open /dev/sdb plain --persistent", 0, False),
        (StorageTool.CRYPTSETUP, "luksFormat /dev/sdb open", AskFlag.EXCLUSIVE, False),
        (StorageTool.CRYPTSETUP, "luksErase /dev/sdb", AskFlag.EXCLUSIVE, False),
        (None, "open /dev/sdb plain", AskFlag.EXCLUSIVE, False),
    ],
)
def test_only_the_probe_before_the_table_passes(court, node, monkeypatch, tool, line, flags, passes):
    monkeypatch.setattr(shared_luks, "tool_of", lambda _: tool)
    monkeypatch.setattr(qemu, "command_line", lambda _: ["cryptsetup", *line.split()])
    node.store.hold(B)
    verdict = court.judge(entry(flags=flags))[1]
    assert (verdict.commands_only, refuses(verdict)) == (passes, not passes)
