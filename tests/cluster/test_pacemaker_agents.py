# SPDX-License-Identifier: GPL-2.0-or-later
"""What is configured in a real cluster is known as the cluster's, in whatever way it is written, and stops nobody else.

Each resource is really started, and its agent asks the view before it uses the device. The view vouches only for what
it knows to be the cluster's: so a device that it overlooks is a resource that does not start.
"""

from __future__ import annotations

import contextlib
import os
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_pacemaker import Lab, Node, loop_device, wait_for
from lab_pacemaker_node import run

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="needs root"), pytest.mark.timeout(900)]
NOT_MANAGED = "/dev/not-managed"
ONLY_THE_AGENT = "is active here, and only the cluster's own agent may use it"
LABELS = {"by_label": "lab_data", "by_short_label": "My Data", "by_slash": "/1"}
AS_MOUNT_TAKES_IT = {
    "by_uuid": "--uuid={uuid}",
    "by_label": "--label=lab_data",
    "by_short_label": "-L My Data",
    "by_slash": "-L /1",
}
WAYS = ("by_group", "by_clone", "by_template", "by_reference", *AS_MOUNT_TAKES_IT)


def pair(owner: str, name: str, value: str) -> str:
    return f'<nvpair id="{owner}-{name}" name="{name}" value="{value}"/>'


def given(owner: str, *pairs: str) -> str:
    return f'<instance_attributes id="{owner}-i">{"".join(pairs)}</instance_attributes>'


def filesystem(name: str, device: str, *pairs: str, agent: str = 'class="ocf" provider="lab" type="Filesystem"') -> str:
    """A filesystem without a device, unless ``pairs`` name one: only by its directory its agent knows it."""
    own = (pair(name, "directory", f"/run/{Path(device).name}"), pair(name, "fstype", "ext4"), *pairs)
    return f'<primitive id="{name}" {agent}>{given(name, *own)}</primitive>'


def configured(way: str, device: str, identity: str) -> str:
    """One filesystem, whose device is named in this way."""
    named = pair(f"{way}-around", "device", device)
    around, inside = given(f"{way}-around", named), filesystem(way, device)
    if way == "by_group":
        return f'<group id="g">{around}{inside}</group>'
    if way == "by_clone":
        one = '<meta_attributes id="c-m"><nvpair id="c-m1" name="clone-max" value="1"/></meta_attributes>'
        return f'<clone id="c">{one}{around}{filesystem(way, device, pair(way, "force_clones", "true"))}</clone>'
    template = f'<template id="{way}-t" class="ocf" provider="lab" type="Filesystem">{around}</template>'
    if way == "by_template":
        return template + filesystem(way, device, agent=f'template="{way}-t"')
    if way == "by_reference":
        return template + filesystem(way, device, f'<nvpair id-ref="{way}-around-device"/>')
    return filesystem(way, device, pair(way, "device", AS_MOUNT_TAKES_IT[way].format(uuid=identity)))


def udevs_links(way: str, identity: str) -> tuple[str, str]:
    """As 60-persistent-storage.rules of systemd makes them, from ID_FS_UUID_ENC and ID_FS_LABEL_ENC."""
    label = LABELS.get(way, way).replace(" ", r"\x20").replace("/", r"\x2f")
    return f"/dev/disk/by-uuid/{identity}", f"/dev/disk/by-label/{label}"


@pytest.fixture
def filesystems(three_nodes: Lab, tmp_path: Path) -> Iterator[dict[str, tuple[str, str]]]:
    """For each way to name it, a device with a filesystem, and its UUID."""
    with contextlib.ExitStack() as stack:
        made = {}
        for way in WAYS:
            identity = str(uuid.uuid4())
            options = ("-U", identity, "-L", LABELS.get(way, way))
            device = stack.enter_context(loop_device(tmp_path / way, *options))
            for node in three_nodes.nodes:
                node.sees(device, *udevs_links(way, identity))
                node.run("mkdir", "-p", f"/run/{Path(device).name}")
            made[way] = device, identity
        yield made


def nodes_of(lab: Lab, resource: str) -> tuple[Node, Node]:
    """Where it is active, and another one."""
    where = lab.instance(lab.nodes[0], resource)[1]
    return lab.node(where), next(node for node in lab.nodes if node.name != where)


@pytest.mark.ci
def test_a_filesystem_is_the_clusters_however_its_device_is_written(
    three_nodes: Lab, filesystems: dict[str, tuple[str, str]]
) -> None:
    text = "".join(configured(way, *made) for way, made in filesystems.items())
    devices = [device for device, _ in filesystems.values()]
    with three_nodes.resources(text, *WAYS):
        active = {way: three_nodes.instance(three_nodes.nodes[0], way)[1] for way in WAYS}
        for node in three_nodes.nodes:
            assert dict(zip(WAYS, node.reasons(*devices), strict=True)) == {
                way: f"{way} {ONLY_THE_AGENT}" if where == node.name else f"{way} is active on {where}"
                for way, where in active.items()
            }
    assert three_nodes.refused() == []


def test_lvm_writes_to_the_disks_of_a_group_for_the_cluster_and_not_for_others(
    three_nodes: Lab, tmp_path: Path
) -> None:
    """The disk itself says to which group it belongs: no volume of the group is active."""
    with loop_device(tmp_path) as device:
        group = f"vg-{Path(device).name}"
        run("vgcreate", "--devices", device, "--yes", "--config", "backup{backup=0 archive=0}", group, device)
        for node in three_nodes.nodes:
            node.sees(device)
        assert three_nodes.nodes[0].reasons(device, kind="write-open") == ["Pacemaker does not manage it"]
        agent = 'class="ocf" provider="lab" type="LVM-activate"'
        text = f'<primitive id="lvm" {agent}>{given("lvm", pair("lvm", "vgname", group))}</primitive>'
        with three_nodes.resources(text, "lvm"):
            here, there = nodes_of(three_nodes, "lvm")
            assert here.reasons(device, kind="write-open") == [f"lvm {ONLY_THE_AGENT}"]
            assert there.reasons(device, kind="write-open") == [f"lvm is active on {here.name}"]
    assert three_nodes.refused() == []


def test_a_clone_that_watches_a_disk_on_every_node_blocks_nobody(three_nodes: Lab) -> None:
    """storage-mon names the disk of the filesystem, which still can be moved from node to node."""
    watcher = f"""<clone id="watchers"><primitive id="watcher" class="ocf" provider="heartbeat" type="storage-mon">
      {given("watcher", pair("watcher", "drives", three_nodes.device))}</primitive></clone>"""
    before = three_nodes.active()
    with three_nodes.resources(watcher, "watcher"):
        seen_by = three_nodes.node(before)
        seen_by.run("crm_standby", "-v", "on", "-N", before)
        wait_for("the filesystem to move", lambda: three_nodes.active() not in ("", before))
        after = three_nodes.active()
        assert seen_by.reasons(three_nodes.device) == [f"fs_lun7 is active on {after}"]
        seen_by.run("crm_standby", "-D", "-N", before)
    assert three_nodes.refused() == []


def test_guests_and_bundles_that_are_stopped_stop_nothing(three_nodes: Lab) -> None:
    """Pacemaker lists them as nodes that are offline."""
    off = '<meta_attributes id="{0}-m"><nvpair id="{0}-m1" name="target-role" value="Stopped"/>{1}</meta_attributes>'
    guest = off.format("vm", '<nvpair id="vm-m2" name="remote-node" value="guest"/>')
    text = f"""<primitive id="vm" class="ocf" provider="pacemaker" type="Dummy">{guest}</primitive>
      <bundle id="box">{off.format("box", "")}<podman image="lab"/><network ip-range-start="10.77.0.50"/>
      <primitive id="inner" class="ocf" provider="pacemaker" type="Dummy"/></bundle>"""
    node = three_nodes.nodes[0]
    with three_nodes.resources(text):
        offline = {"guest", "box-0"}
        wait_for("guests that are offline", lambda: offline <= three_nodes.offline(node))
        said = node.ask(NOT_MANAGED)
        assert said["kind"] == "no objection" and "refused" not in str(said["health"]), said
    three_nodes.close()  # without its resource, a guest can stay listed as a node that nobody has fenced
