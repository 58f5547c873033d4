# SPDX-License-Identifier: GPL-2.0-or-later
"""A request names a disk that has been deleted. That neither brings the disk back nor frees its lease."""

import shutil

import pytest
from lab_gone import Host
from lab_gone_stacks import bare, in_use, restart
from lab_node import ME, Store, run
from lab_waiting import LONG_S

from enforcer.daemon.leases.release import releaser
from enforcer.daemon.usage.uncounted_uses import UncountedUses


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(releaser, "RESCAN_USES_NS", 0)
    made = Host(tmp_path / "root", Store(), ME)
    made.disk("sda")
    made.start()
    return made


def test_a_late_request_for_a_deleted_disk_does_not_keep_it_among_the_disks_of_its_lun(host):
    async def scenario():
        await in_use(host, bare)
        (resource,) = host.device("sda").resources
        host.delete("sda")
        (asked,) = await host.devices.scanner.scan_for_use([host.numbers["sda"]])
        assert asked.problem and asked.resources == (resource,)
        host.disk("sdb")
        host.disks.write(host.number("sdb"), 0, b"")
        await host.devices.scanner.scan(
            [host.number("sdb")]
        )  # as for its event: a look at all would find the other gone
        host.count("sda", 0)
        assert await host.held() == 0
        host.devices.classifier.forget_closed()
        assert [disk.name for disk in host.devices.catalogue.with_resource(resource)] == ["sdb"]

    run(scenario())


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_counted", [False, True])
def test_a_late_request_for_a_disk_that_is_being_deleted_does_not_free_its_lease(host, is_counted, restarts):
    async def scenario():
        if is_counted:
            await in_use(host, bare)
        else:
            host.process(77, "agent", 2, "sda")
            await UncountedUses(host.devices, host.leases.uses, host.disks).scan()
            assert await host.leases.acquire_for_existing_use(host.device("sda"), budget_s=LONG_S) is None
        hardware = host.leave_sysfs("sda")
        if restarts:
            await restart(host)
            await UncountedUses(host.devices, host.leases.uses, host.disks).scan()
        await host.devices.scanner.scan_for_use([host.numbers["sda"]])
        assert await host.held() == 1
        shutil.rmtree(hardware)
        assert await host.held() == 0

    run(scenario())


def test_a_device_without_a_name_that_is_present_makes_no_lease_wait_for_the_deletion_of_another_disk(host):
    async def scenario():
        host.disk("sdb", "b")
        host.virtual("bcache0", "252:0")
        host.look()
        host.count("bcache0")
        await in_use(host, bare)
        await restart(host)
        host.leave_sysfs("sdb")
        host.count("sda", 0)
        assert await host.held() == 0

    run(scenario())
