# SPDX-License-Identifier: GPL-2.0-or-later
"""A second mount of a btrfs shares the members that the first has opened, and may wait longer than that one."""

from pathlib import Path

from enforcer.kernel import abi
from enforcer.model.resource import DevNum
from enforcer.storage.disk_access import DiskAccess
from enforcer.workflow.disks.use_counts import Uses
from tools.rig.tables import DictTables

MEMBER, FILE, FIRST = DevNum(8, 16), 77, 4242


def _claimed(**counts):
    tables = DictTables()
    tables.ledger.put(MEMBER.to_kernel(), abi.Ledger(**counts))
    tables.uses.put(FILE, abi.Use(dev=MEMBER.to_kernel(), since_ns=5))
    tables.writers.put(MEMBER.to_kernel(), abi.Writers(mount_file=FILE, mounter=FIRST))
    return tables, Uses(tables, DiskAccess(root=Path("/nonexistent")))


def test_the_member_is_no_use_until_the_last_mount_has_its_verdict():
    _, uses = _claimed(uses=1)
    ends = [uses.await_verdict([MEMBER]) for _ in range(2)]
    for end in ends:
        assert uses.permitted(MEMBER) == 0
        end()
    assert uses.permitted(MEMBER) == 1


def test_a_waiting_mount_hides_no_other_writer():
    tables, uses = _claimed(uses=2, unpermitted=1)
    tables.asks.put(FIRST, abi.Ask())
    uses.await_verdict([MEMBER])
    assert uses.permitted(MEMBER) == 1


def test_a_mounted_member_is_a_use_while_another_mount_waits():
    tables, uses = _claimed(uses=1)
    uses.await_verdict([MEMBER])
    tables.writers.get(MEMBER.to_kernel()).super = 1
    assert uses.permitted(MEMBER) == 1
