# SPDX-License-Identifier: GPL-2.0-or-later
"""Every device that a resource of the cluster may come to use is known as managed, however its parameter gets there."""

from __future__ import annotations

import contextlib
import ctypes
from xml.sax.saxutils import quoteattr

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.cluster.pacemaker.pacemaker_agents import link_name
from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource, read_configuration
from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput

CONFIGURATION = """<configuration>
  <crm_config><cluster_property_set id="o"><nvpair id="x" name="startup-fencing" value="{startup}"/>
  </cluster_property_set></crm_config>
  <resources>
    <primitive id="power" class="stonith" type="sbd"><instance_attributes id="a">
      <nvpair id="a1" name="devices" value="/dev/sdz"/></instance_attributes></primitive>
    <template id="t"><instance_attributes id="b"><nvpair id="b1" name="device" value="/dev/sdt"/>
    </instance_attributes></template>
    <group id="g"><primitive id="made" template="t"/></group>
    <primitive id="fs"><instance_attributes id="c"><nvpair id="c1" name="device" value="/dev/sdb1"/>
      <nvpair id="c2" name="fstype" value="ext4"/></instance_attributes>
      <instance_attributes id="d"><rule id="r"/><nvpair id="d1" name="device" value="UUID=12-34"/></instance_attributes>
    </primitive>
    <primitive id="labelled"><instance_attributes id="e"><nvpair id="e1" name="device" value="-L data"/>
      </instance_attributes></primitive>
    <primitive id="lent"><instance_attributes id-ref="c"/></primitive>
    <clone id="cl"><primitive id="gfs"><instance_attributes id="f"><nvpair id="f1" name="fstype" value="gfs2"/>
      <nvpair id="f2" name="device" value="/dev/vg/gfs"/></instance_attributes></primitive></clone>
    <primitive id="vg"><instance_attributes id="h"><nvpair id="h1" name="vgname" value="data"/>
      <nvpair id="h2" name="activation_mode" value="shared"/></instance_attributes></primitive>
    <primitive id="ip"><instance_attributes id="i"><nvpair id="i1" name="ip" value="192.0.2.1"/></instance_attributes>
    </primitive>
    <primitive id="nfs"><instance_attributes id="j"><nvpair id="j1" name="device" value="server:/srv"/>
      <nvpair id="j2" name="options" value="-Udead"/></instance_attributes></primitive>
  </resources>
</configuration>"""


def test_every_device_that_a_parameter_may_come_to_name_is_managed() -> None:
    """Of all sets, whichever rule chooses between them; of templates and of sets that are lent; but not of stonith."""
    read = read_configuration(CONFIGURATION.format(startup="false").encode())
    assert read.managed == (
        ManagedResource("made", ("/dev/sdt",)),
        ManagedResource("fs", ("/dev/disk/by-uuid/12-34", "/dev/sdb1")),
        ManagedResource("labelled", ("/dev/disk/by-label/data",)),
        ManagedResource("lent", ("/dev/sdb1",)),
        ManagedResource("gfs", ("/dev/vg/gfs",), shareable=True),
        ManagedResource("vg", (), ("data",), shareable=True),
        ManagedResource("nfs", ("/dev/disk/by-uuid/dead",)),
    )


@pytest.mark.parametrize("agent", ["", 'class="stonith" type="fence_scsi" '])
def test_the_disks_through_which_a_fence_device_of_a_template_fences_are_not_its_own(agent: str) -> None:
    """It is active on one node, and the disks are in use on others."""
    text = f"""<configuration><resources>
      <template id="t" class="stonith" type="fence_scsi"><instance_attributes id="a">
        <nvpair id="b" name="devices" value="/dev/mapper/lun7"/></instance_attributes></template>
      <primitive id="paths" {agent}template="t"/></resources></configuration>"""
    assert read_configuration(text.encode()).managed == ()


@pytest.mark.parametrize(("value", "on"), [("true", True), ("Yes", True), ("false", False), ("0", False), ("", False)])
def test_startup_fencing_is_on_only_if_it_is_not_turned_off(value: str, on: bool) -> None:
    assert read_configuration(CONFIGURATION.format(startup=value).encode()).startup_fencing is on
    assert read_configuration(b"<configuration><resources/></configuration>").startup_fencing


@given(st.binary(max_size=200), st.integers(0, len(CONFIGURATION)), st.integers(0, 60))
def test_no_garbage_escapes_as_another_error(garbage: bytes, at: int, cut: int) -> None:
    text = CONFIGURATION.encode()
    for damaged in (garbage, text[:at] + garbage + text[at + cut :]):
        with contextlib.suppress(UnreadableOutput):
            read_configuration(damaged)


def parameters(score: str = "", rule: str = "", **values: str) -> str:
    """One set of parameters."""
    pairs = "".join(f"<nvpair id='{name}-1' name='{name}' value={quoteattr(value)}/>" for name, value in values.items())
    return f"<instance_attributes id='i'{score and f' score={score!r}'}>{rule}{pairs}</instance_attributes>"


def resource(inside: str, agent: str = "Filesystem", **more: str) -> str:
    words = "".join(f" {name}={value!r}" for name, value in more.items())
    return f"<primitive id='r' class='ocf' provider='heartbeat' type='{agent}'{words}>{inside}</primitive>"


def managed(resources: str) -> list[ManagedResource]:
    return list(
        read_configuration(f"<configuration><resources>{resources}</resources></configuration>".encode()).managed
    )


def devices(resources: str) -> tuple[str, ...]:
    """Those of the only resource that has any."""
    found = managed(resources)
    assert len(found) <= 1
    return found[0].devices if found else ()


INHERITED = {
    "from its group": f"<group id='g'>{parameters(device='/dev/sdb')}{resource('')}</group>",
    "from the clone around its group": (
        f"<clone id='c'>{parameters(device='/dev/sdb')}<group id='g'>{resource('')}</group></clone>"
    ),
    "from its template": f"<template id='t' type='Filesystem'>{parameters(device='/dev/sdb')}</template>"
    + resource("", template="t"),
    "by a reference to one parameter": resource(
        "<instance_attributes id='x'><nvpair id-ref='p'/></instance_attributes>"
    )
    + f"<template id='t'>{parameters(device='/dev/sdb').replace('device-1', 'p')}</template>",
    "by a reference to a set of its group": (
        f"<group id='g'><instance_attributes id-ref='i'/>{resource('')}</group><template id='t'>"
        f"{parameters(device='/dev/sdb')}</template>"
    ),
    "for one operation only": resource(
        f"<operations><op id='o' name='start' interval='0'>{parameters(device='/dev/sdb')}</op></operations>"
    ),
}


@pytest.mark.parametrize("resources", INHERITED.values(), ids=INHERITED)
def test_a_parameter_gets_to_its_resource(resources: str) -> None:
    assert devices(resources) == ("/dev/sdb",)


RULE = "<rule id='u' score='0'><expression id='e' attribute='site' operation='eq' value='a'/></rule>"


def test_a_value_counts_unless_another_always_comes_before_it() -> None:
    group, own = parameters(device="/dev/sdb"), parameters(device="/dev/sdc")
    assert devices(f"<group id='g'>{group}{resource(own)}</group>") == ("/dev/sdc",)
    sometimes = parameters(rule=RULE, device="/dev/sdc")
    assert devices(f"<group id='g'>{group}{resource(sometimes)}</group>") == ("/dev/sdb", "/dev/sdc")
    taken_back = resource(own + parameters(score="-1", device="#default"))
    assert devices(f"<group id='g'>{group}{taken_back}</group>") == ("/dev/sdb", "/dev/sdc")


@pytest.mark.parametrize(
    ("first", "second", "counts"),
    [
        ("INFINITY", "7", ("/dev/sdb",)),
        ("-INFINITY", "-7", ("/dev/sdc",)),
        ("1", "2", ("/dev/sdc",)),
        ("1", "1", ("/dev/sdb", "/dev/sdc")),
        ("1", "", ("/dev/sdb",)),
    ],
)
def test_the_set_with_the_higher_score_counts(first: str, second: str, counts: tuple[str, ...]) -> None:
    sets = parameters(score=first, device="/dev/sdb") + parameters(score=second, device="/dev/sdc")
    assert devices(resource(sets)) == counts


@pytest.mark.parametrize(
    ("written", "link"),
    [
        ("--uuid=0a1b-2c3d", "by-uuid/0a1b-2c3d"),
        ("--uuid 0a1b-2c3d", "by-uuid/0a1b-2c3d"),
        ("-U0a1b-2c3d", "by-uuid/0a1b-2c3d"),
        ("-U 0a1b-2c3d", "by-uuid/0a1b-2c3d"),
        ("UUID=0a1b-2c3d", "by-uuid/0a1b-2c3d"),
        ('UUID="0a1b-2c3d"', "by-uuid/0a1b-2c3d"),
        ("PARTUUID=0a1b-2c3d", "by-partuuid/0a1b-2c3d"),
        ("PARTLABEL=my data", r"by-partlabel/my\x20data"),
        ("--label=data", "by-label/data"),
        ("--label My Data", r"by-label/My\x20Data"),
        ("-L My Data", r"by-label/My\x20Data"),
        ('-L "My Data"', r"by-label/My\x20Data"),
        ("LABEL='My Data'", r"by-label/My\x20Data"),
        ("-L /1", r"by-label/\x2f1"),
        ('-L 5" disk', r"by-label/5\x22\x20disk"),
        ("-L Größe", "by-label/Größe"),
        (r"/dev/disk/by-label/My\x20Data", r"by-label/My\x20Data"),
    ],
)
def test_a_filesystem_is_named_as_mount_takes_it(written: str, link: str) -> None:
    assert devices(resource(parameters(device=written))) == (f"/dev/disk/{link}",)


def test_a_uuid_in_upper_case_means_both_since_fat_has_one_and_ext4_the_other() -> None:
    found = devices(resource(parameters(device="-U 0A1B-2C3D")))
    assert found == ("/dev/disk/by-uuid/0A1B-2C3D", "/dev/disk/by-uuid/0a1b-2c3d")


@pytest.mark.parametrize(
    ("agent", "values", "expected"),
    [
        ("Filesystem", {"device": "/dev/sdb", "options": "noatime,logdev=/dev/sdc"}, ("/dev/sdb", "/dev/sdc")),
        ("Filesystem", {"device": "/srv/links/data", "fstype": "xfs"}, ("/srv/links/data",)),
        ("Filesystem", {"device": "/srv/data", "fstype": "none", "options": "bind"}, ()),
        ("Filesystem", {"device": "server:/dev/sdb", "fstype": "nfs"}, ()),
        ("Raid1", {"raiddev": "/dev/md0", "raidconf": "/etc/mdadm.conf"}, ("/dev/md0",)),
        ("mdraid", {"md_dev": "/dev/md/3"}, ("/dev/md/3",)),
        ("iSCSILogicalUnit", {"path": "/dev/vg/lun1"}, ("/dev/vg/lun1",)),
        ("ZFS", {"pool": "tank"}, ("/dev/disk/by-label/tank",)),
        ("crypt", {"encrypted_dev": "0a1b-2c3d", "crypt_dev": "x"}, ("/dev/disk/by-uuid/0a1b-2c3d", "/dev/mapper/x")),
        ("podman", {"run_opts": "--rm --device=/dev/sdb:/dev/xvda"}, ("/dev/sdb",)),
        ("drbd", {"drbd_resource": "r0"}, ()),
        ("Dummy", {"fake": "x"}, ()),
    ],
)
def test_each_agent_names_its_devices_in_its_own_way(
    agent: str, values: dict[str, str], expected: tuple[str, ...]
) -> None:
    assert devices(resource(parameters(**values), agent)) == expected


@pytest.mark.parametrize(
    ("agent", "name"),
    [
        ("storage-mon", "drives"),
        ("sg_persist", "devs"),
        ("mpathpersist", "devs"),
        ("HealthSMART", "drives"),
        ("SysInfo", "disks"),
    ],
)
def test_an_agent_that_only_watches_or_reserves_disks_does_not_use_them(agent: str, name: str) -> None:
    assert managed(f"<clone id='c'>{resource(parameters(**{name: '/dev/sdb /dev/sdc'}), agent)}</clone>") == []


def test_a_volume_group_is_shared_only_where_its_locks_are_the_clusters() -> None:
    for access, shareable in (("lvmlockd", True), ("clvmd", True), ("system_id", False), ("tagging", False)):
        values = {"vgname": "data", "lvname": "a", "vg_access_mode": access, "activation_mode": "shared"}
        found = managed(resource(parameters(**values), "LVM-activate"))
        assert found == [ManagedResource("r", (), ("data",), shareable=shareable, volumes=("data/a",))]


@given(st.text(st.characters(min_codepoint=1, max_codepoint=0x2FF), max_size=40))
def test_a_label_is_spelled_as_libblkid_spells_it_for_udev(label: str) -> None:
    blkid, spelled = ctypes.CDLL("libblkid.so.1"), ctypes.create_string_buffer(1000)
    assert blkid.blkid_encode_string(label.encode(), spelled, ctypes.c_size_t(1000)) == 0
    assert link_name(label) == spelled.value.decode()


NAMES = st.sampled_from(["device", "options", "devs"])
WORDS = st.text(st.sampled_from("-LU=\"'/,: \t\\adev1"), max_size=12)


@given(NAMES, WORDS, WORDS)
def test_a_path_is_found_whatever_stands_around_it(name: str, before: str, after: str) -> None:
    """As a word of its own; and nothing that a hand may have written stops the reader."""
    devices(resource(parameters(**{name: before + after})))
    quotes = (before + after).count('"') + (before + after).count("'")
    if name != "device" and not quotes and not before.rstrip().endswith(("-L", "-U")):
        assert "/dev/sdb" in devices(resource(parameters(**{name: f"{before} /dev/sdb {after}"})))
