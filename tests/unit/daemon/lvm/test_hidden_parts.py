# SPDX-License-Identifier: GPL-2.0-or-later
"""The first table of a hidden part is refused if LVM would leave that part behind after a later refusal."""

from __future__ import annotations

import pytest
from lab_court import TABLE, refuses
from lab_node import A1, PART, SECOND, B, run
from lab_volumes import GROUP, Shared, X, linear, resource

from enforcer.daemon.lvm.groups import GroupReader, GroupSnapshot
from enforcer.model.intent import Effect
from enforcer.storage.dmtable import DmTable
from enforcer.storage.lvm.maps import VolumeMaps
from enforcer.storage.lvm.metadata import Segment, Volume, VolumeGroupMetadata
from enforcer.util.errors import StoreUnavailable

# The kind of each volume that has parts, and these parts. The first part is the one that LVM loads.
LAYERED = {
    "cache volume": {"top": ("cache", "x_corig y_cvol")},
    "raid with integrity": {"top": ("raid1", "x_rmeta_0 r_rimage_0"), "r_rimage_0": ("integrity", "y_iorig")},
    "thin pool on raid": {"top": ("thin-pool", "x_tmeta r_tdata"), "r_tdata": ("raid1", "y_rimage_0")},
}
FLAT = {
    "raid": {"top": ("raid1", "x_rimage_0 y_rimage_1")},
    "thin volume": {"pool": ("thin-pool", "x_tmeta y_tdata"), "top": ("thin", "pool")},
    "cache pool": {"top": ("cache", "x_corig c_cpool"), "c_cpool": ("cache-pool", "y_cdata")},
}


def loads_first_part(court, monkeypatch, stack, *, whole=False):
    """The part x lies on the second LUN, and the part y on a partition of the first."""
    shared = Shared(court, monkeypatch)
    shared.parts.maps = VolumeMaps(court.node.disks, ("vg",) * whole, lambda _: False)
    volumes = {
        name: Volume(name, name[0] * 32, name == "top", kind, (), frozenset(parts.split()))
        for name, (kind, parts) in stack.items()
    }
    for name in {part for volume in volumes.values() for part in volume.made_of} - volumes.keys():
        place = Segment(0, 10, 0, ((f"pv-{name[0]}", 100),))
        volumes[name] = Volume(name, name[0] * 32, False, "striped", (place,), frozenset())
    by_uuid = {volume.uuid: volume for volume in volumes.values()}
    group = VolumeGroupMetadata("vg", GROUP, 1, frozenset({"pv-x", "pv-y"}), volumes, by_uuid, frozenset())

    async def seen(_groups, _asked, _starts=None):
        return GroupSnapshot((group,), {SECOND: "pv-x", PART: "pv-y"})

    monkeypatch.setattr(GroupReader, "read_group", seen)
    court.table = DmTable(f"vg-{by_uuid['x' * 32].name}", f"LVM-{GROUP}{'x' * 32}", X, linear(100, 10))
    return run(court.judging(TABLE))[1]


@pytest.mark.parametrize("name", [*LAYERED, *FLAT])
def test_a_part_of_a_volume_on_another_node_is_refused_only_if_it_has_layers(court, monkeypatch, name):
    court.node.store.hold(resource("x"), extents=((100, 10),))
    assert refuses(loads_first_part(court, monkeypatch, (LAYERED | FLAT)[name])) is (name in LAYERED)


@pytest.mark.parametrize("store_is_away", [False, True])
def test_otherwise_a_part_loads_without_a_lease(court, monkeypatch, store_is_away):
    async def away(_call):
        raise StoreUnavailable("away")

    if store_is_away:
        court.node.store.during = away
    assert loads_first_part(court, monkeypatch, LAYERED["cache volume"]).effect is Effect.PERMIT
    assert not court.node.store.ours()


def test_in_a_group_that_is_leased_whole_a_leg_is_refused_for_the_disk_of_another_leg(court, monkeypatch):
    court.node.store.hold(A1)
    verdict = loads_first_part(court, monkeypatch, FLAT["raid"], whole=True)
    assert refuses(verdict) and "another part of this volume lies on sda1" in verdict.reason
    assert not court.node.store.ours()


def test_a_leg_takes_only_its_own_disk_if_no_other_blocks(court, monkeypatch):
    assert loads_first_part(court, monkeypatch, FLAT["raid"], whole=True).token
    assert set(court.node.store.ours()) == {B}
