# SPDX-License-Identifier: GPL-2.0-or-later
"""A name that an administrator gave to a disk comes before all that its hardware says."""

from __future__ import annotations

from pathlib import Path

from lab_machine import A, C

from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.policy.match import MatchResult, match_device
from enforcer.policy.rules import Match, Rule
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.sysfs import Unreadable
from tools.rig.machine import Machine

WHERE = "/etc/enforcer/enforcer.toml:12"


class Given:
    """What an administrator wrote: kernel name of a disk -> its name in the cluster. ``?`` cannot be told."""

    def __init__(self, **names: str) -> None:
        self.names = names

    def name_of(self, disk: Path, dev: DevNum) -> tuple[str, str] | None:
        name = self.names.get(disk.name)
        if name == "?":
            raise Unreadable(f"{disk.name} ({dev}) does not answer")
        return (name, WHERE) if name else None

    def refresh(self) -> bool:
        return False


def at(machine: Machine, number: str, **names: str) -> Device:
    return Identities(machine.root, given=Given(**names), volumes=None, memory=None).resolve(DevNum.parse(number))


def taken(device: Device) -> list[str]:
    return list(map(str, device.resources))


def test_a_given_name_is_the_first_name_of_the_disk_and_what_the_hardware_says_is_leased_too(san: Machine) -> None:
    disk, part = at(san, "8:0", sda="db"), at(san, "8:1", sda="db")
    assert (taken(disk), taken(part)) == (["given-db", A], ["given-db/p1", f"{A}/p1"])
    assert (disk.named_by, disk.unidentified, disk.former) == (WHERE, "", ())
    assert A in disk.aliases and taken(at(san, "8:32", sda="db")) == [C]


def test_a_rule_means_the_disk_by_either_name(san: Machine) -> None:
    for mask in ("given-db", A, "given-*", f"{A}/p1"):
        assert (
            match_device(Rule("r", frozenset({UseKind.MOUNT}), match=Match(device=(mask,))), at(san, "8:1", sda="db"))
            is MatchResult.YES
        ), mask


def test_a_disk_without_an_identity_gets_one_by_a_given_name(machine: Machine) -> None:
    machine.plain("vdb", "254:16")
    nameless, named = at(machine, "254:16"), at(machine, "254:16", vdb="db")
    assert taken(nameless) == ["node-node1:vdb"] and "reports no identity" in nameless.unidentified
    assert (taken(named), named.unidentified, named.former) == (["given-db"], "", (ResourceId("node-node1:vdb"),))


def test_a_disk_on_a_fabric_that_reports_nothing_is_refused_until_it_gets_a_name(machine: Machine) -> None:
    machine.scsi("sda", "8:0", wire="host2/session1")
    assert not taken(at(machine, "8:0")) and "reports no identity" in at(machine, "8:0").problem
    assert taken(at(machine, "8:0", sda="db")) == ["given-db"] and not at(machine, "8:0", sda="db").problem


def test_a_multipath_map_has_the_given_name_that_its_paths_have(san: Machine) -> None:
    san.dm(0, "mpatha", "mpath-36aaaa", "sda", "sdb")
    assert taken(at(san, "253:0", sda="db", sdb="db")) == ["given-db", A]
    assert "different LUNs" in at(san, "253:0", sda="db").problem


def test_where_it_cannot_be_determined_whether_a_name_was_given_the_disk_is_refused(san: Machine) -> None:
    part = at(san, "8:1", sda="?")
    assert part.problem == part.unidentified == "sda (8:0) does not answer"
    assert taken(part) == [f"{A}/p1"], "the hardware's name goes on to keep the lease that it has"


def test_a_device_that_the_kernel_knows_no_name_of_gets_one_too(machine: Machine) -> None:
    for minor, (name, attributes) in enumerate(
        (("nbd0", {"pid": "7\n"}), ("ublkb0", {}), ("drbd7", {}), ("rnbd0", {}))
    ):
        machine.virtual(name, f"43:{minor}", **attributes)
        device = at(machine, f"43:{minor}", **{name: "db"})
        assert (taken(device), device.problem, device.unidentified) == (["given-db"], "", "")


def test_a_drbd_volume_with_a_given_name_keeps_others_off_the_disk_below(san: Machine) -> None:
    san.virtual("drbd7", "147:7")
    san.stack("drbd7", "sdc")
    assert taken(at(san, "147:7", drbd7="db")) == ["given-db", C]
