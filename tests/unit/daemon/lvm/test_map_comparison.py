# SPDX-License-Identifier: GPL-2.0-or-later
"""Which table an idle map should get, by the text of its group."""

from __future__ import annotations

import pytest

from enforcer.daemon.devices.guard.volume_loads import VolumeTable
from enforcer.daemon.lvm.comparison import fits, is_behind, is_being_changed, plain_volume
from enforcer.daemon.lvm.groups import GroupSnapshot
from enforcer.model.disks.resource import DevNum
from enforcer.storage.dmtable import DmTarget
from enforcer.storage.identity.names import LvmUuid
from enforcer.storage.lvm import metadata, tables

A, B = DevNum(8, 0), DevNum(8, 16)
ON_A = 'type = "striped" stripes = ["pv0", 0]'
ON_B = 'type = "striped" stripes = ["pv1", 3]'
STRIPED = 'type = "striped" stripe_size = 4 stripes = ["pv0", 5, "pv1", 7]'
FIRST = DmTarget(0, 16, "linear", b"8:0 2048")


def volume(name: str, *segments: str, uuid: str = "", status: str = '"VISIBLE"') -> str:
    """Each segment has two extents of eight sectors."""
    parts = (f"segment{n} {{ start_extent = {2 * n} extent_count = 2 {each} }}" for n, each in enumerate(segments))
    return f'{name} {{ id = "{uuid or name}" status = [{status}] {" ".join(parts)} }}'


def group(*volumes: str) -> metadata.VolumeGroupMetadata:
    disks = 'pv0 { id = "a" pe_start = 2048 } pv1 { id = "b" pe_start = 2048 }'
    body = f"physical_volumes {{ {disks} }} logical_volumes {{ {' '.join(volumes)} }}"
    return metadata.parse(f'vg {{ id = "g" seqno = 1 extent_size = 8 {body} }}'.encode())


def seen(*volumes: str) -> GroupSnapshot:
    return GroupSnapshot((group(*volumes),), {A: "a", B: "b"})


def mapped(*both: DmTarget) -> VolumeTable:
    return VolumeTable.from_targets("vg-x", LvmUuid("g", "x", ""), both or (FIRST,), (A, B))


def test_the_map_of_a_grown_volume_fits_and_is_behind_until_it_has_the_table_of_the_group():
    grown = seen(volume("x", ON_A, ON_B, STRIPED))
    assert fits(mapped(), grown) and is_behind(mapped(), grown)
    targets = tables.targets_for(plain_volume(mapped(), grown), {"a": A, "b": B})
    assert targets == (
        FIRST,
        DmTarget(16, 16, "linear", b"8:16 2072"),
        DmTarget(32, 16, "striped", b"2 4 8:0 2088 8:16 2104"),
    )
    assert fits(mapped(*targets), grown) and not is_behind(mapped(*targets), grown)


def test_no_map_is_behind_a_group_of_which_a_disk_was_not_read():
    assert not is_behind(mapped(), GroupSnapshot((group(volume("x", ON_A, ON_A)),), {A: "a"}))


@pytest.mark.parametrize(
    "volumes",
    [
        [],
        [volume("x", ON_A, uuid="new")],
        [volume("old", ON_A, uuid="x"), volume("x", ON_B, uuid="new")],
        [
            volume("x", ON_A),
            volume("s", ON_B),
            volume("snapshot0", 'type = "snapshot" origin = "x" cow_store = "s"', status='"READ"'),
        ],
        [volume("x", ON_A), volume("s", 'type = "thin" external_origin = "x"')],
        [volume("x", ON_A, 'type = "striped" stripes = ["pvmove0", 0]'), volume("pvmove0", ON_B, status='"READ"')],
        [volume("x", 'type = "raid1" raids = ["x_rimage_0"]'), volume("x_rimage_0", ON_A, status='"READ"')],
        [volume("x", ON_A, 'type = "zero"')],
        [volume("pool_tdata", ON_A, uuid="x", status='"READ"')],
    ],
    ids=["removed", "made anew", "name taken", "snapshot", "thin snapshot", "move", "raid", "hole", "part"],
)
def test_only_a_plain_volume_gives_its_map_a_table(volumes):
    assert plain_volume(mapped(), seen(*volumes)) is None


def test_a_renamed_volume_keeps_its_map_until_another_has_its_name():
    renamed = volume("old", ON_A, uuid="x")
    assert plain_volume(mapped(), seen(renamed)) and not is_behind(mapped(), seen(renamed))
    assert is_behind(mapped(), seen(renamed, volume("x", ON_B, uuid="new")))


def test_an_error_table_has_the_size_and_the_disks_of_the_old_one_and_never_fits():
    errors = tables.error_targets(
        tables.mapped_segments([FIRST, DmTarget(16, 16, "striped", b"2 4 8:0 2088 8:16 2104")])
    )
    assert [(each.start, each.length, each.params) for each in errors] == [
        (0, 16, b"8:0 0"),
        (16, 8, b"8:0 0"),
        (24, 8, b"8:16 0"),
    ]
    assert tables.is_error_table(errors) and not fits(mapped(*errors), seen(volume("x", ON_A, STRIPED)))


def test_a_loaded_table_is_left_to_a_command_that_has_yet_to_commit_and_else_is_replaced():
    now, left_over = seen(volume("x", ON_A)), mapped(FIRST, DmTarget(0, 16, "error", b""))
    assert is_behind(left_over, now)
    changing = GroupSnapshot((*now.states, group(volume("x", ON_A, ON_B))), now.disks)
    assert is_being_changed(left_over, changing) and not is_behind(left_over, changing)
    assert not is_being_changed(mapped(), changing), "a command that has died must not keep other nodes' maps back"
