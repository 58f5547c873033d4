# SPDX-License-Identifier: GPL-2.0-or-later
"""The holder of a volume says that the standby's map of it cannot follow its group, and nothing if it can."""

import pytest
from lab_site import ask, check, end, hold, works

from tools.rig import labels
from tools.rig.group import map_of
from tools.rig.mapper import Linear
from tools.simulation.episodes.standby import NEWS_S
from tools.simulation.scheduler import sleep, until

X = map_of(0)
SNAPSHOT = """snapshot0 { id = "s" status = ["READ"] segment1 {
start_extent = 0 extent_count = 1 type = "snapshot" origin = "lv0" cow_store = "lv1" } }
"""


def findings(node):
    return ask(node, "status")["findings"]


def standby_maps(site):
    for node in site.nodes:
        node.boot.kernel.block.mapper.takes_tables = True
    return site.nodes[1].boot.kernel.block.mapper


def write_group(site, extents, seqno, more=""):
    site.luns[0].labels[0] = labels.lvm_head(extents, seqno=seqno, more=more)


def warning(site):
    assert until(lambda: findings(site.nodes[0]), NEWS_S, every_s=3)
    (found,) = findings(site.nodes[0])
    assert (found["code"], found["subject"]) == ("standby-not-ready", "node-1")
    return found


def test_a_snapshot_is_an_obstacle_until_it_is_removed():
    def story(site):
        machine = site.nodes[0].boot.kernel.block.machine  # on the holder, the sectors of an origin have a layer
        machine.write(machine.dirs["dm-0"] / "dm/uuid", f"{labels.volume_names(0)[1]}-real\n")
        mapper, use = standby_maps(site), hold(site, "mount")
        sleep(15)
        write_group(site, {0: 0, 1: 1}, 2, SNAPSHOT)
        found = warning(site)
        assert "vg/lv0" in found["message"] and "snapshot" in found["remedy"]
        assert X in mapper.others and not works(site, "mount", 1)
        write_group(site, {0: 0}, 3)
        assert until(lambda: not findings(site.nodes[0]), 21, every_s=3)
        end(use)
        assert works(site, "mount", 1)

    check(story, stack="volumes")


def test_the_error_table_of_a_volume_that_nobody_uses_is_no_obstacle():
    def story(site):
        mapper, use = standby_maps(site), hold(site, "mount")
        write_group(site, {0: 0}, 2)
        sleep(NEWS_S)
        assert mapper.others == {map_of(1): "error"} and not findings(site.nodes[0])
        end(use)
        assert works(site, "mount", 1)

    check(story, stack="volumes")


@pytest.mark.parametrize(
    ("table", "remedy"), [("error", ""), ("old", "fuser")], ids=["a first use ends its error table", "it stays old"]
)
def test_a_map_under_a_reader_is_an_obstacle_only_if_a_failover_is_refused(table, remedy, monkeypatch):
    def story(site):
        mapper, use = standby_maps(site), hold(site, "mount")
        mapper.linear[X] = Linear(labels.FIRST + 7 * labels.EXTENT, labels.EXTENT, mapper.linear[X].below)
        if table == "error":
            mapper.others[X] = table
        monkeypatch.setattr(site.nodes[1].boot.kernel.block, "is_open", lambda _: True)
        assert not works(site, "mount", 1)  # so the daemon reads the table again
        sleep(NEWS_S)
        assert mapper.others.get(X, "old") == table
        assert [remedy in each["remedy"] for each in findings(site.nodes[0])] == [True] * bool(remedy)
        end(use)
        assert works(site, "mount", 1) is (not remedy)

    check(story, stack="volumes")


def test_the_error_table_of_a_volume_that_was_recreated_is_an_obstacle():
    def story(site):
        mapper, use = standby_maps(site), hold(site, "mount", disk=1)
        site.luns[0].labels[0] = labels.lvm_head({1: 1}, seqno=2, names={1: "lv0"})
        assert "dmsetup remove vg-lv0" in warning(site)["remedy"]
        assert X in mapper.others
        end(use)

    check(story, stack="volumes")
