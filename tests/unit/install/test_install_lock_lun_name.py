# SPDX-License-Identifier: GPL-2.0-or-later
"""The disk of the leases is named by a link that its copy cannot take."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from lab_day import enforcer

from enforcer import settings
from enforcer.cli.doctor import node_checks, sanlock_checks
from enforcer.cli.setup import pair
from enforcer.frontend.control_client import ControlClient
from enforcer.install.pair import disk, links
from enforcer.stores.sanlock import initialise

BY_ID = "/dev/disk/by-id/"
LABEL = "/dev/disk/by-partlabel/leases"
STORE = '[store]\nkind = "sanlock"\nhost_id = 1\ndevice = "{}"\n'


def link(root, device, *names):
    for name in names:
        (root / name[1:]).parent.mkdir(parents=True, exist_ok=True)
        (root / name[1:]).symlink_to(root / "dev" / device)


@pytest.mark.parametrize(
    ("typed", "own"),
    [
        (LABEL, "wwn-0x6a-part1"),
        (LABEL, "dm-uuid-part1-mpath-36a"),
        ("/dev/mapper/leases", "dm-uuid-mpath-36a"),
        (BY_ID + "dm-name-leases", "dm-uuid-mpath-36a"),
        (BY_ID + "wwn-0x6a", "dm-uuid-mpath-36a"),
        ("/dev/disk/by-path/ip-a-lun-1", "wwn-0x6a"),
        (BY_ID + "nvme-Array_1", "nvme-eui.0a"),
        (BY_ID + "nvme-Array_1", "nvme-uuid.0a"),
    ],
)
def test_the_set_up_writes_the_link_with_the_wwn_and_any_other_gets_a_warning(tmp_path, typed, own):
    link(tmp_path, "x", typed, BY_ID + own)
    assert disk.persistent_name(typed, SimpleNamespace(name="x"), tmp_path) == BY_ID + own
    assert own in links.warnings(typed, tmp_path)[0][1] and not links.warnings(BY_ID + own, tmp_path)


def test_without_a_wwn_a_serial_number_will_do_but_no_label(tmp_path):
    link(tmp_path, "vdb", LABEL, BY_ID + "virtio-a")
    assert links.warnings(LABEL, tmp_path) and not links.warnings(BY_ID + "virtio-a", tmp_path)


def test_init_on_one_path_advises_the_link_of_its_map(tmp_path, monkeypatch):
    link(tmp_path, "dm-0", BY_ID + "dm-uuid-mpath-36a", "/sys/class/block/sdx/holders/dm-0")
    monkeypatch.setattr(links, "wwn_link", partial(links.wwn_link, root=tmp_path))
    monkeypatch.setattr(initialise, "initialise_area", AsyncMock())
    assert f'device = "{BY_ID}dm-uuid-mpath-36a"' in enforcer("sanlock", "init", "/dev/sdx").out


def test_doctor_warns_of_a_label(tmp_path, monkeypatch):
    monkeypatch.setattr(sanlock_checks, "node_warnings", lambda *_: ())
    (file := tmp_path / "enforcer.toml").write_text(STORE.format(LABEL))
    (found,) = (each for each in node_checks.check(file, ControlClient(tmp_path / "none")) if "a copy" in each.sentence)
    assert found.ok and found.remedy


def test_a_node_that_is_set_up_again_keeps_the_name_by_which_sanlock_has_joined(tmp_path, monkeypatch):
    (older := tmp_path / "leases").symlink_to("/dev/sdx")
    monkeypatch.setattr(pair.this_node, "devices", lambda *_: ())
    monkeypatch.setattr(pair.find_device, "find", lambda *_, **__: SimpleNamespace(name="sdx", system="", problem=""))
    assert pair.choose_disk(BY_ID + "wwn-0x6a", [], settings.parse(STORE.format(older))) == str(older)
