# SPDX-License-Identifier: GPL-2.0-or-later
"""A member that btrfs has claimed is no use until it is mounted, whether its caller asks at the moment or not."""

import pytest
from lab_court import mount
from lab_node import SECOND

from enforcer.daemon.usage.counts import UseCounts
from enforcer.kernel import abi
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage.scan import Usage, WritingProcess
from tools.rig.tables import DictTables

MEMBER, FILE, CALLER = DevNum(8, 16), 77, 4242


def _permitted(root, *, held_back=False, flags=abi.UseFlag.EARLY, superblock=0, **counts):
    tables = DictTables()
    tables.ledger.put(MEMBER.to_kernel(), abi.LedgerEntry(**counts))
    tables.uses.put(
        FILE, abi.UseEntry(dev=MEMBER.to_kernel(), since_ns=5, flags=flags | abi.UseFlag.HELD_BACK * held_back)
    )
    tables.writers.put(MEMBER.to_kernel(), abi.Writers(mount_file=FILE, mounter=CALLER, super=superblock))
    return UseCounts(tables, DiskAccess(root=root)).permitted_count(MEMBER)


@pytest.mark.parametrize("writers", [0, 1])
@pytest.mark.parametrize(
    ("held_back", "uses", "unpermitted"),
    [
        pytest.param(False, 2, 1, id="btrfs hangs on another member, or has more than the kernel holds back"),
        pytest.param(True, 2, 2, id="its caller asks"),
        pytest.param(False, 1, 0, id="only a second mount waits"),
    ],
)
def test_the_claim_is_no_use_and_hides_no_writer(tmp_path, held_back, uses, unpermitted, writers):
    assert _permitted(tmp_path, held_back=held_back, uses=uses + writers, unpermitted=unpermitted) == writers


def test_it_is_a_use_once_it_is_mounted_by_any_caller(tmp_path):
    assert _permitted(tmp_path, uses=1, superblock=1) == 1
    listed = tmp_path / "sys/fs/btrfs/an-fsid/devices/sdb"
    listed.mkdir(parents=True)
    (listed / "dev").write_text(f"{MEMBER}\n")
    assert _permitted(tmp_path, uses=1) == 1


def test_the_claim_of_another_filesystem_is_a_use_at_once(tmp_path):
    assert _permitted(tmp_path, uses=1, flags=0) == 1


@pytest.mark.parametrize("writers", [[], [WritingProcess(7, "dd")]], ids=["alone", "beside a writer"])
def test_the_claim_ends_the_note_of_an_earlier_mount_but_not_of_a_writer(court, writers):
    """A slow look may have seen that mount. With its note, the new one would get no reservation."""
    node = court.node
    node.devices.classifier.record_use(SECOND, Usage(mounted_at=["/srv"], writers=writers))
    node.tables.uses.put(FILE, abi.UseEntry(dev=SECOND.to_kernel(), since_ns=5, flags=abi.UseFlag.EARLY))
    node.tables.writers.put(SECOND.to_kernel(), abi.Writers(mount_file=FILE, mounter=CALLER))
    court.judge(mount(op=abi.Op.SB_ALLOC, fstype=b"btrfs", syscall_nr=431))
    assert bool(node.devices.uses.recorded_use(SECOND)) == bool(writers)
