# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk has left sysfs. Its hardware tells whether the kernel may still have requests for it."""

from __future__ import annotations

import pytest

from enforcer.storage import paths

NVME = "sys/class/nvme/nvme1"
SCSI = "sys/bus/scsi/devices/target0:0:0/0:0:0:0"
VIRTIO = "sys/class/pci_bus/0000:00/device/0000:00:05.0/virtio3"
ON_BUS = {SCSI: "sys/bus/scsi/devices/0:0:0:0", VIRTIO: "sys/bus/virtio/devices/virtio3"}


def hardware(root, place, **attributes):
    for directory in (place, ON_BUS.get(place, place)):
        (root / directory).mkdir(parents=True, exist_ok=True)
    for name, text in attributes.items():
        (root / place / name).write_text(f"{text}\n")


@pytest.mark.parametrize("place", ON_BUS)
def test_a_device_that_has_left_its_bus_may_still_write(tmp_path, place):
    hardware(tmp_path, place)
    assert not paths.is_deleting(tmp_path)
    (tmp_path / ON_BUS[place]).rmdir()
    assert paths.is_deleting(tmp_path)


@pytest.mark.parametrize(
    ("state", "deleting"),
    [("deleting", True), ("deleting (no IO)", True), ("connecting", False), ("live", False), ("dead", False)],
)
def test_a_controller_that_ends_may_still_write(tmp_path, state, deleting):
    """A dead one is disabled, and stays in sysfs until the next boot."""
    hardware(tmp_path, NVME, state=state)
    assert paths.is_deleting(tmp_path) is deleting


@pytest.mark.parametrize(
    ("place", "during", "after"),
    [
        (SCSI, {"device_busy": 1}, {"device_busy": 0}),
        (SCSI, {"type": 0, "state": "blocked"}, {"state": "running"}),
        (SCSI, {"type": 0, "state": "blocked"}, {"type": 12}),
        (SCSI, {"device_busy": 1}, {"driver": ""}),
        (VIRTIO, {"status": "0x0000000f"}, {"status": "0x00000001"}),
        (VIRTIO, {"status": "0x0000000f"}, {"driver": ""}),
    ],
)
def test_a_disk_whose_driver_is_being_unbound_may_still_write(tmp_path, place, during, after):
    hardware(tmp_path, place, **during)
    assert paths.is_deleting(tmp_path)
    hardware(tmp_path, place, **after)
    assert not paths.is_deleting(tmp_path)
