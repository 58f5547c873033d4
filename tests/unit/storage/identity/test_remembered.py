# SPDX-License-Identifier: GPL-2.0-or-later
"""What is remembered of disks and of their groups never outlives a change."""

from __future__ import annotations

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.disks.resource import DevNum
from enforcer.storage import disk_access
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.lvm import metadata
from tools.rig.machine import Machine, naa, page83

SDA, SDC = DevNum(8, 0), DevNum(8, 32)

# -- the name of a disk's node ---------------------------------------------------------------------------------------


class Nodes:
    """Plain files count as the nodes of /dev. Each has its own name and its number as contents."""

    def __init__(self, machine: Machine) -> None:
        self._machine, self._disks = machine, DiskAccess(root=machine.root)

    def make(self, name: str, dev: DevNum) -> None:
        self._machine.write(f"dev/{name}", f"{name} {dev}")

    def number_of(self, found: os.stat_result) -> DevNum:
        node = next(each for each in (self._machine.root / "dev").iterdir() if os.path.samestat(each.stat(), found))
        return DevNum(*map(int, node.read_text().split()[1].split(":")))

    def kernel_calls(self, disk: str, name: str) -> None:
        self._machine.write(self._machine.dirs[disk] / "uevent", f"DEVNAME={name}\n")

    def opened(self, dev: DevNum) -> str:
        with self._disks.opened(dev) as disk:
            return disk.read(0, 100).decode()


@pytest.fixture
def nodes(san: Machine, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    """The first disk was opened once."""
    nodes = Nodes(san)
    monkeypatch.setattr(disk_access, "number_of", nodes.number_of)
    nodes.make("sda", SDA)
    assert nodes.opened(SDA) == "sda 8:0"
    return nodes


def test_a_disk_is_opened_again_without_sysfs(nodes: Nodes, san: Machine) -> None:
    (san.dirs["sda"] / "uevent").unlink()
    assert nodes.opened(SDA) == "sda 8:0"


def test_a_node_that_has_another_number_now_is_not_opened(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes.make("sda", SDC)
    paths, real = list[str](), os.open
    monkeypatch.setattr(os, "open", lambda path, *more: paths.append(str(path)) or real(path, *more))
    with pytest.raises(FileNotFoundError):
        nodes.opened(SDA)
    assert not any(path.endswith("/dev/sda") for path in paths)


def test_a_disk_that_was_renamed_is_opened_by_its_new_name(nodes: Nodes, san: Machine) -> None:
    (san.root / "dev/sda").unlink()
    nodes.make("sdz", SDA)
    nodes.kernel_calls("sda", "sdz")
    assert nodes.opened(SDA) == "sdz 8:0"


def test_two_disks_that_have_swapped_their_names_are_not_mixed_up(nodes: Nodes) -> None:
    for disk, name, dev in (("sda", "sdc", SDA), ("sdc", "sda", SDC)):
        nodes.make(name, dev)
        nodes.kernel_calls(disk, name)
    assert (nodes.opened(SDA), nodes.opened(SDC)) == ("sdc 8:0", "sda 8:32")


# -- devices that are described together -----------------------------------------------------------------------------


def test_devices_are_the_same_together_as_one_by_one(san: Machine) -> None:
    san.dm(0, "mpatha", "mpath-36a", "sda", "sdb")
    san.dm(1, "one", "", "dm-0", "sdc1")
    san.dm(2, "two", "", "dm-0", "dm-1")
    ids = san.ids()
    devices = (*ids.devices(), DevNum(8, 240))
    for order in (devices, devices[::-1]):
        assert ids.resolve_many(order) == [(ids.generation(dev), ids.resolve(dev)) for dev in order]


def test_the_disk_below_is_read_again_for_the_next_batch(san: Machine) -> None:
    ids, maps = san.ids(), [san.dm(number, f"map{number}", "", "sdc") for number in range(2)]
    ids.resolve_many(maps)
    san.write(san.dirs["sdc"] / "device/vpd_pg83", page83(naa("6" + "e" * 31)))
    assert {r.lun for _, device in ids.resolve_many(maps) for r in device.resources} == {"wwn-0x6" + "e" * 31}


# -- the volumes of a group ------------------------------------------------------------------------------------------


def on_disk(first: int) -> str:
    return f'type = "striped"\nstripes = ["pv0", {first}]'


def group(
    volumes: dict[str, str], *, extent: int = 10, start: int = 100, disk: str = "a"
) -> metadata.VolumeGroupMetadata:
    """Each volume has one segment of two extents."""
    written = "".join(
        f'{name} {{\nid = "{name}"\nstatus = ["READ"]\n'
        f"segment1 {{\nstart_extent = 0\nextent_count = 2\n{rest}\n}}\n}}\n"
        for name, rest in volumes.items()
    )
    return metadata.parse(
        f'vg {{\nid = "g"\nseqno = 1\nextent_size = {extent}\nphysical_volumes {{\npv0 {{\nid = "{disk}"\n'
        f"pe_start = {start}\n}}\n}}\nlogical_volumes {{\n{written}}}\n}}\n".encode()
    )


def place(volume: metadata.Volume) -> tuple[str, int, int]:
    """Its disk, its first sector there, and its length."""
    (segment,) = volume.segments
    return *segment.areas[0], segment.length


def test_a_volume_that_has_moved_is_read_again() -> None:
    for first in (3, 4, 3):
        volumes = group({"x": on_disk(first), "y": on_disk(9)}).volumes
        assert (place(volumes["x"]), place(volumes["y"])) == (("a", 100 + 10 * first, 20), ("a", 190, 20))


@pytest.mark.parametrize(
    ("change", "there"),
    [({"start": 200}, ("a", 230, 20)), ({"extent": 5}, ("a", 115, 10)), ({"disk": "b"}, ("b", 130, 20))],
)
def test_a_volume_with_the_same_text_follows_its_disk_and_the_size_of_extents(change, there) -> None:
    assert place(group({"x": on_disk(3)}).volumes["x"]) == ("a", 130, 20)
    assert place(group({"x": on_disk(3)}, **change).volumes["x"]) == there


def test_a_volume_is_made_of_another_only_while_that_is_there() -> None:
    thin = {"thin": 'type = "thin"\nthin_pool = "pool"'}
    for pool in ({}, {"pool": on_disk(0)}, {}):
        assert group(thin | pool).volumes["thin"].made_of == pool.keys()


def test_the_store_of_a_snapshot_is_hidden_again_when_the_snapshot_has_gone() -> None:
    parts = {"origin": on_disk(0), "cow": on_disk(2)}
    snapshot = {"snapshot0": 'type = "snapshot"\norigin = "origin"\ncow_store = "cow"'}
    assert [group(each).volumes["cow"].visible for each in (parts, parts | snapshot, parts)] == [False, True, False]


def test_an_external_origin_is_one_only_while_a_volume_names_it() -> None:
    origin, thin = {"origin": on_disk(0)}, {"thin": 'type = "thin"\nexternal_origin = "origin"'}
    found = [group(each).in_snapshots for each in (origin | thin, origin | thin, origin)]
    assert found == [{"origin"}, {"origin"}, set()]


ASIDES = ["", '# } " {', 'tags = ["}", "#", "a\\"{"]', "policy_settings {\nmigration_threshold = 2\n}"]
some_volumes = st.dictionaries(st.sampled_from("xyz"), st.tuples(st.integers(0, 2), st.sampled_from(ASIDES)))


@given(st.lists(st.tuples(some_volumes, st.sampled_from([5, 10]), st.sampled_from([100, 200])), max_size=6))
def test_each_state_of_a_group_is_read_as_it_was_written_whatever_came_before(states) -> None:
    for volumes, extent, start in states:
        written = {name: f"{on_disk(first)}\n{aside}" for name, (first, aside) in volumes.items()}
        found = group(written, extent=extent, start=start).volumes
        assert {name: place(volume) for name, volume in found.items()} == {
            name: ("a", start + first * extent, 2 * extent) for name, (first, _) in volumes.items()
        }
