# SPDX-License-Identifier: GPL-2.0-or-later
"""The story of ``make run`` on the devices that a SAN gives its nodes. The array's record is the judge."""

from __future__ import annotations

from tools.lab.san.story import SanStory


def tell(san, volume, device=""):
    SanStory(san, print, volume, device).tell()
    assert san.nodes[0].name not in san.alarms()


def test_on_a_multipath_map(san):
    tell(san, san.lun)


def test_on_an_lvm_volume_on_a_multipath_map(san):
    story, (one, two) = SanStory(san, print, san.lun), san.nodes
    story.works(one, f"vgcreate -qy vg {story.part(one)} && lvcreate -qy -L 64M -n data vg")
    san.wait_free(one, "/dev/vg/data")
    story.works(two, "vgchange -qay vg")
    tell(san, san.lun, "/dev/vg/data")


def test_on_a_partition_of_a_multipath_map(san):
    story, (one, two) = SanStory(san, print, san.lun), san.nodes
    whole = story.part(one)
    story.works(one, f"echo 1MiB,64MiB | sfdisk -q --no-reread --no-tell-kernel {whole}")
    san.wait_free(one, whole)
    for node in (one, two):
        story.works(node, f"kpartx -u -p -part {whole} && udevadm settle")
    tell(san, san.lun, f"{whole}-part1")


def test_on_an_nvme_namespace(san):
    tell(san, san.namespace)
