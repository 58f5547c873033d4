# SPDX-License-Identifier: GPL-2.0-or-later
"""The indexes of the catalogue follow each change of a device, and its removal."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.known import KnownDevice
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import has_volume_extents
from enforcer.policy.engine import DeviceGuard, PolicyFacts


def known(minor: int, luns: str, volume: bool = False, carrier: bool = False, audit: bool = False) -> KnownDevice:
    """Each letter is a LUN."""
    resources = tuple(ResourceId(lun, ("lv-x",) if volume else ()) for lun in luns)
    extents = tuple((resource, ((0, 8),)) for resource in resources if volume)
    device = Device(DevNum(8, minor), f"sd{minor}", resources, (), carrier=carrier, extents=extents)
    return KnownDevice(device, DeviceGuard(True, audit=audit), PolicyFacts())


def beside(catalogue: Catalogue, lun: str) -> list[int]:
    return [device.dev.minor for device in catalogue.non_volumes_on(lun)]


def test_a_device_is_beside_the_volumes_of_its_lun_until_it_moves_becomes_one_or_goes() -> None:
    catalogue = Catalogue()
    for minor in range(3):
        catalogue.remember(known(minor, "a"))
    assert beside(catalogue, "a") == [0, 1, 2]
    catalogue.remember(known(0, "b"))
    catalogue.remember(known(1, "a", volume=True))
    catalogue.drop(DevNum(8, 2))
    assert (beside(catalogue, "a"), beside(catalogue, "b")) == ([], [0])


def test_a_lun_is_watched_as_the_rules_say_now_although_its_device_is_the_same() -> None:
    catalogue = Catalogue()
    for audit in (False, True, False, True):
        catalogue.remember(known(0, "a", volume=True, audit=audit))
        assert catalogue.is_audited("a") is audit
    catalogue.drop(DevNum(8, 0))
    assert not catalogue.is_audited("a")


def test_luns_are_tied_only_while_a_device_lies_on_both() -> None:
    catalogue = Catalogue()
    for luns in ("ab", "ac", "a", "ab"):
        catalogue.remember(known(0, luns, volume=True))
        assert catalogue.linked_luns("a") == set(luns)
    catalogue.drop(DevNum(8, 0))
    assert (catalogue.linked_luns("a"), catalogue.linked_luns("b")) == ({"a"}, {"b"})


minors = st.integers(0, 2)
devices = st.builds(known, minors, st.sampled_from(["", "a", "b", "ab", "bc"]), *[st.booleans()] * 3)


@given(st.lists(devices | minors, max_size=12))
def test_after_any_changes_the_indexes_say_what_a_scan_of_all_devices_says(changes: list[KnownDevice | int]) -> None:
    catalogue = Catalogue()
    for change in changes:
        if isinstance(change, KnownDevice):
            catalogue.remember(change)
        else:
            catalogue.drop(DevNum(8, change))
        for lun in "abc":
            there = catalogue.on_lun(lun)
            assert catalogue.non_volumes_on(lun) == [d for d in there if d.carrier or not has_volume_extents(d)]
            assert catalogue.is_audited(lun) == any(catalogue.known[d.dev].guarding.audit for d in there)
            assert catalogue.linked_luns(lun) == {lun, *(r.lun for d in there for r in d.resources)}
