# SPDX-License-Identifier: GPL-2.0-or-later
"""The real daemon tells who holds the parts of a volume, and names nobody whose lease the gate would get."""

from __future__ import annotations

import pytest
from lab_hold import THIN, rule, wwn
from lab_homes import METADATA

from enforcer.boot.hold.hold_list import dashed
from enforcer.daemon.fencing.blockers import BlockerHandler
from enforcer.daemon.leases.release import release_notices
from enforcer.model.disks.disk_facts import USE
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import Liveness
from tools.rig.labels import Volume, lvm_id


def told(node, name="thin", **more):
    return node.ask("volume-holder", **{"name": f"vg/{name}", "uuid": "", "disks": ["/dev/sdc"], **more})


def test_the_node_that_runs_a_pool_is_named_on_the_other_until_it_stops_it(site):
    one, two = site.one.up().run_stacks(), site.two.up()
    assert "in use on node-1" in told(two)["held"] and "held" not in told(one)
    assert "in use on node-1" in told(two, "renamed", uuid=dashed(lvm_id("thin")))["held"]
    assert told(two, "plain") == told(two, "absent") == told(two, disks=["/dev/sda"]) == told(two, disks=[]) == {}
    one.stop_stacks()
    assert "held" not in told(two)


@pytest.mark.parametrize(("whole", "is_held"), [((), False), (("vg",), True)])
def test_another_volume_of_the_group_blocks_only_if_that_is_leased_whole(site, whole, is_held):
    site.one.set("lvm", whole_groups=whole)
    site.old_peer().take("sdc", f"lv-{lvm_id('plain')}")
    assert ("held" in told(site.one.up())) is is_held is ("held" in told(site.one, "plain"))


@pytest.mark.parametrize("liveness", Liveness)
def test_a_holder_that_the_gate_would_take_over_or_evict_does_not_block(site, liveness):
    site.old_peer().take("sdc", METADATA)
    site.told["old"] = liveness
    answer = told(site.one.up())
    assert ("held" in answer) is (liveness in (Liveness.LIVE, Liveness.STRANDED))
    assert ("enforcer fence confirm old" in answer.get("remedy", "")) is (liveness is Liveness.STRANDED)


def test_a_node_that_runs_the_pool_without_a_lease_is_named_until_it_is_fenced(site):
    site.old_peer().publish(f"{USE}data:{wwn('sdc')}/{METADATA}")
    assert "old" in told(site.one.up())["held"]
    site.fenced.add(("old", "old-0"))
    del site.alive["old"]
    assert "held" not in told(site.one)


def test_an_external_store_decides_about_a_stranded_lease_itself(site, monkeypatch):
    monkeypatch.setattr("lab_homes.Store.name", "external")
    site.old_peer().take("sdc", METADATA)
    assert "held" in told(site.one.up())
    del site.alive["old"]
    assert "held" not in told(site.one)


def test_a_stranded_holder_meets_the_fence_agents_and_the_fencings_of_the_cluster_manager(site, monkeypatch):
    async def freed(_self, _blocking):
        site.fenced.add(("old", "old-0"))
        return True

    demands, explain = [], BlockerHandler.explain
    monkeypatch.setattr(BlockerHandler, "explain", lambda self, denied: demands.append(denied) or explain(self, denied))
    site.old_peer().take("sdc", METADATA)
    del site.alive["old"]
    assert "held" in told(site.one.up()) and len(demands) == 1
    monkeypatch.setattr(BlockerHandler, "check_fenced", freed)
    assert "held" not in told(site.one)


def test_the_answer_has_the_time_for_which_the_gate_would_wait(site):
    old, one = site.old_peer(), site.one.up()
    (lease,) = old.take("sdc", METADATA).leases
    assert told(one)["wait_s"] == 0
    assert told(one.policy(rule("enforce", "wwn-*", more='wait = "7s"')))["wait_s"] == 7
    old.take_resource(ResourceId(WISHES, ("old", "leaving-1")), leaving0=f"{release_notices._lease_tag(lease)}.01")
    assert told(one)["wait_s"] > 7


def test_nobody_is_named_where_the_gate_only_records_or_the_store_is_away(site):
    site.old_peer().take("sdc", METADATA)
    one = site.one.up()
    site.is_away = True
    assert told(one) == {}
    site.is_away = False
    assert "held" in told(one) and "held" not in told(one.policy(rule("audit", "wwn-*")))


def test_the_siblings_are_the_volumes_of_the_pool_without_those_of_the_ha_of_proxmox(site):
    one = site.one.has({"etc/pve/.members": "{}", "etc/pve/ha/resources.cfg": "vm: 100\n"})
    one.group("sdc", (*THIN, *(Volume(f"vm-{guest}-disk-0", "thin", ("pool",)) for guest in (100, 101))))
    assert [name for _, name, *_ in told(one.up())["siblings"]] == ["vg/pool", "vg/vm-101-disk-0"]
