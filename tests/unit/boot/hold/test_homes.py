# SPDX-License-Identifier: GPL-2.0-or-later
"""Which node starts a held stack at boot, after each order of events. Two real daemons share a lease store."""

from __future__ import annotations

import pytest
from lab_hold import THIN, rule, wwn
from lab_homes import METADATA, MIRROR

from enforcer.boot.fstab import homes
from enforcer.boot.hold.hold_list import dashed
from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource
from enforcer.cluster.view import NoCluster, Opinion, OpinionKind
from enforcer.daemon import assembly
from enforcer.daemon.homes import users
from enforcer.daemon.requests import callers
from enforcer.daemon.wiring import leftovers
from enforcer.kernel import abi
from enforcer.model.disks import disk_facts
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import Liveness
from enforcer.settings import StoreKind
from tools.rig.labels import Volume, group_head, lvm_id

pytestmark = pytest.mark.thorough

ARRAY, POOL = ["/dev/md/books"], ["vg/thin", "vg/pool"]
BOTH = ARRAY + POOL
BOOKS, GUESTS = "the md array books", "the volume vg/pool"


def test_stacks_come_back_on_their_node_once_in_each_boot_also_after_a_crash_or_a_stop(site):
    one, two = site.one.up().run_stacks(), site.two.up()
    assert one.starts() == [] and one.reboot().starts() == BOTH and two.reboot().starts() == []
    one.run_stacks().stop_stacks()
    assert one.start().starts() == []
    assert one.reboot().starts() == BOTH
    one.run_stacks().crash()
    assert one.up().starts() == BOTH


@pytest.mark.parametrize("then", ["runs", "stop_stacks", "shut_down", "crash"])
@pytest.mark.parametrize("keeps_grants", [True, False], ids=["etcd", "kubernetes"])
def test_after_a_failover_the_old_home_starts_nothing_whatever_has_become_of_the_new_one(site, then, keeps_grants):
    one, two = site.one.up().run_stacks(), site.two.up()
    site.fence(one)
    one.crash()
    getattr(two.run_stacks(), then, lambda: None)()
    if not keeps_grants:
        site.turns.clear()
    assert one.noted().keys() == {BOOKS, GUESTS}
    assert one.up().starts() == [] and one.reasons() == {"node-2 has used it last"} and one.noted() == {}
    assert (two.reboot() if two.name in site.alive else two.up()).starts() == BOTH


def test_a_move_back_makes_the_first_node_the_home_again(site):
    one, two = site.one.up(), site.two.up()
    for node in (one, two, one):
        node.run_stacks().stop_stacks()
    assert two.reboot().starts() == [] and one.reboot().starts() == BOTH


def test_a_use_that_is_over_before_the_next_scan_moves_the_home_too(site):
    one, two = site.one.up(), site.two.up()
    one.run_stacks().stop_stacks()
    site.pass_s(9.5 - site.now_s % 9)  # the hold has just looked
    two.run_stacks(for_s=3).stop_stacks()
    assert one.reboot().starts() == [] and two.reboot().starts() == BOTH


def test_the_ranks_of_an_earlier_store_do_not_outlast_a_new_use(site):
    one, two = site.one.up().run_stacks(), site.two.up()
    one.shut_down()
    noted = {key: home._replace(rank=1 << 50) for key, home in homes.read(one.root).items()}
    one.write(homes.FILE, homes.text(noted))
    one.up().shut_down()
    two.run_stacks().shut_down()
    assert one.up().starts() == [] and two.up().starts() == BOTH


def test_a_node_whose_entries_sanlock_has_dropped_at_its_join_is_waited_for_but_not_for_ever(site):
    one, two = site.one.up().run_stacks(), site.two.up()
    one.shut_down()
    two.run_stacks().shut_down()
    site.turns.clear()
    site.keeps_entries = False
    two.join()
    assert one.up().reasons() == {"the report of node-2"}
    assert one.starts() == BOTH
    two.up()
    assert one.starts() == [] and two.starts() == BOTH


@pytest.mark.parametrize("first", ["idle", "busy"])
def test_of_two_nodes_that_ran_a_stack_before_the_gate_the_home_is_the_one_that_has_it_open(site, first):
    idle, busy = site.one.make_stacks(), site.two.make_stacks().mount_stacks()
    for node in (idle, busy) if first == "idle" else (busy, idle):
        node.up()
    busy.shut_down(), idle.shut_down()
    assert idle.up().starts() == [] and busy.up().starts() == BOTH


def test_an_idle_stack_from_before_the_gate_gets_one_home(site):
    nodes = site.two.make_stacks().up(), site.one.make_stacks().up()
    for node in nodes:
        node.shut_down()
    assert sorted(node.up().starts() for node in nodes) == [[], BOTH]


@pytest.mark.parametrize("trace", ["lease", "stranded lease", "grant"])
def test_a_use_by_a_node_of_0_6_ends_the_home(site, trace):
    one, old = site.one.up().run_stacks(), site.old_peer()
    one.shut_down()
    granted = old.take("sda"), old.take("sdc", METADATA)
    if trace == "grant":
        old.release(granted[0])
    else:
        site.turns.clear()
    if trace == "stranded lease":
        del site.alive["old"]
    assert one.up().starts() == [] and one.reasons() == {"old has used it last"}


def test_an_idle_stack_has_no_home_here_if_a_node_of_0_6_ran_it_without_a_lease(site):
    site.old_peer().publish(f"{disk_facts.USE}data:{wwn('sda')}")
    site.one.make_stacks().up().shut_down()
    assert site.one.up().starts() == POOL


def test_a_stack_stays_down_while_another_node_uses_it_without_a_lease(site):
    one, old = site.one.up().run_stacks(), site.old_peer()
    one.shut_down()
    old.publish(f"{disk_facts.USE}data:{wwn('sdc')}/{METADATA}")
    assert one.up().starts() == ARRAY and not any(each["wait"] for each in one.verdicts())
    old.publish()
    assert one.reboot().starts() == BOTH


def test_other_volumes_of_the_lun_and_the_probes_of_a_new_node_do_not_end_the_home(site):
    one, old = site.one.up().run_stacks(), site.old_peer()
    site.two.up()
    one.shut_down()
    old.take("sdc", f"lv-{lvm_id('plain')}"), old.take("sdc", "vg")
    site.runner.run(site.two.gate.open(site.two.number("sda")))
    assert one.up().reasons() == {"the lease that node-2 holds", ""}
    site.two.stop_stacks()
    assert one.starts() == BOTH


def test_a_lease_on_a_copy_of_the_group_with_a_lower_number_does_not_end_the_home(site):
    one, old = site.one, site.old_peer()
    one.group(one.disk("sde"))
    one.label("sdc", group_head("vg", THIN, "sde"), "LVM2_member", dashed(lvm_id("sde")))
    old.publish(wwn("sde"))
    one.up().run_stacks().shut_down()
    old.take("sdc", METADATA)
    assert one.up().starts() == BOTH


def test_a_holder_without_a_rank_keeps_a_stack_down_and_a_reader_only_for_this_boot(site):
    one = site.one.up().run_stacks()
    site.two.up()
    one.shut_down()
    site.runner.run(site.two.gate.open(site.two.number("sda")))
    site.old_peer().take("sdc", mode=Mode.PR)
    site.turns.clear()
    assert one.up().starts() == [] and one.reasons() == {"node-2 holds it", "old holds it"}
    assert one.noted().keys() == {GUESTS}


def test_a_node_of_0_6_takes_the_ranks_for_no_disks(site):
    old = site.old_peer()
    site.one.up().run_stacks()
    (entries,) = (each.luns for each in old.nodes() if each.holder.node == "node-1")
    ranks = [each for each in entries if "home" in each]
    assert len(ranks) == 3 and all(each.startswith("about-disk:home:") for each in ranks)  # it ignores that prefix
    assert disk_facts.read(entries) == disk_facts.read([*{*entries} - {*ranks}])


def test_a_stack_waits_for_the_store_and_for_the_end_of_its_own_earlier_boot(site):
    one = site.one.up().run_stacks()
    one.shut_down()
    site.is_away = True
    assert {each["wait"] for each in one.up().verdicts()} == {"store"} and one.noted().keys() == {BOOKS, GUESTS}
    site.is_away = False
    site.pass_s(12)
    assert one.starts() == BOTH
    one.run_stacks().crash()
    site.proves_boots, site.told["node-1"] = False, Liveness.STRANDED
    assert all("enforcer fence confirm node-1" in each["why"] and each["wait"] for each in one.up().verdicts())
    site.told["node-1"] = Liveness.FENCED
    assert one.starts() == BOTH


def test_missing_disks_hold_up_one_boot_and_the_stack_starts_when_they_come(site):
    one = site.one.up().run_stacks()
    one.shut_down(), one.detach()
    assert {each["wait"] for each in one.up().verdicts()} == {"disks"}
    site.pass_s(90, step_s=30)
    one.verdicts()
    assert {each["wait"] for each in one.reboot().verdicts()} == {"nothing"}
    one.attach()
    site.pass_s(12)
    assert one.starts() == BOTH and not any(home.missed for home in one.noted().values())


def test_a_stack_leaves_the_note_with_its_labels_or_after_a_day_without_its_disks(site):
    one = site.one.up().run_stacks()
    one.stop_stacks()
    one.group("sdc", THIN[:1], settings="tags = []")
    one.ask("hold")
    assert one.noted().keys() == {BOOKS}
    one.shut_down(), one.detach()
    one.up().verdicts()
    site.pass_s(86_400, step_s=86_400)
    assert one.reasons() == {"its disks have been missing for a day"} and one.noted() == {}


def test_a_first_scan_that_comes_before_that_of_udev_forgets_no_stack(site):
    one = site.one.policy(rule("enforce", "vg:vg")).up()
    one.announce("add", thin := one.activate_thin(), "dm-0", "dm-1", "dm-2")
    site.runner.run(one.gate.open(one.number(thin)))
    site.pass_s(12)
    one.crash()
    one.udev("sdc")
    assert one.up().noted().keys() == {GUESTS}


def test_only_that_starts_which_udev_would_start_and_no_line_does(site):
    one = site.one.build().up().run_stacks()  # the image would start all, but the settings are not its own
    skipped = Volume("copy", "thin", ("pool",), 'flags = ["ACTIVATION_SKIP"]')
    one.group("sdc", (*THIN, skipped, Volume("new", "thin", ("pool",))))
    with one.having({"etc/mdadm/mdadm.conf": "AUTO -all\n"}):
        assert one.reboot().starts() == [*POOL, "vg/new"]
    with one.having({"etc/lvm/lvm.conf": "activation {\nauto_activation_volume_list = []\n}\n"}):
        assert one.reboot().starts() == ARRAY
    lines = "/dev/md/books /books xfs noauto\n/dev/vg/thin /srv xfs defaults\n"
    assert one.has({"etc/fstab": lines}).reboot().starts() == ARRAY


def test_a_group_that_is_leased_whole_comes_back_with_its_plain_volumes(site):
    site.one.set("lvm", whole_groups=("vg",))
    assert site.one.up().run_stacks().reboot().starts() == [*ARRAY, "vg/plain", *POOL]


def test_a_snapshot_and_its_origin_are_one_stack_and_a_member_of_bcache_is_another(site):
    one = site.one
    one.group("sdc", (Volume("data"), Volume("snap"), Volume("snapshot0", "snapshot", ("data", "snap"))))
    one.bcache(one.disk("sdd"))
    one.write(one.dirs["sdd"] / "bcache/state", "")
    one.process(1, "init", 1, one.activate("data"))
    site.runner.run(one.up().gate.open(one.number("sdd")))
    site.pass_s(12)
    assert sorted(name[:17] for name in one.noted()) == ["the bcache member", "the volume vg/dat"]
    assert one.reboot().starts() == ["vg/data", "vg/snap"]


def test_the_store_of_one_node_starts_no_shared_stack(site, monkeypatch):
    one = site.one.up().run_stacks()
    one.shut_down()
    one.set("store", kind=StoreKind.SQLITE)
    one.set("cluster", view=type(one.settings.cluster.view)("pacemaker"))
    monkeypatch.setattr(assembly, "make_view", lambda *_: NoCluster())
    monkeypatch.setattr(leftovers, "wire", lambda *_: leftovers.LeftoversFeature(is_shut_down=lambda _: False))
    assert one.up().starts() == [] and one.reasons() == {"no lease store for a multi-attached device"}
    assert one.policy(rule("enforce", "wwn-*", more="multi_attached = false")).starts() == BOTH


def test_a_gate_that_only_records_starts_nothing_and_forgets_nothing(site):
    site.one.up().run_stacks().shut_down()
    with pytest.raises(AssertionError, match="home-stack"):
        site.one.start(audit_only=True).ask("home-stack", unit=MIRROR)
    site.pass_s(12)
    assert site.one.reboot().starts() == BOTH


class Pacemaker(NoCluster):
    """It has no quorum while ``is_down``, and has a stopped resource for the group while ``has_group``."""

    is_down = has_group = False

    async def opinion(self, use):
        if self.is_down:
            return Opinion(OpinionKind.OBJECTS, "no quorum", may_pass=True)
        is_managed = self.has_group and "vg:vg" in use.aliases
        return Opinion(OpinionKind.OBJECTS if is_managed else OpinionKind.NO_OBJECTION, "")


def test_pacemaker_is_asked_at_boot_because_its_resource_may_be_newer_than_the_note(site, monkeypatch):
    view = Pacemaker()
    monkeypatch.setattr(assembly, "make_view", lambda *_: view)
    one = site.one.up().run_stacks()
    one.shut_down()
    view.is_down = view.has_group = True
    assert {(each["wait"], each["why"]) for each in one.up().verdicts()} == {("manager", "Pacemaker: no quorum")}
    view.is_down = False
    assert one.starts() == ARRAY and one.noted()[GUESTS].manager == "Pacemaker"
    view.has_group = False
    assert one.run_stacks().reboot().starts() == BOTH


def test_an_array_whose_resource_is_stopped_is_known_by_its_path(site, monkeypatch):
    def view(*arguments):
        arguments[-2]([ManagedResource("raid", (path,), agent="mdraid")])
        return Pacemaker()

    one = site.one.up().run_stacks()
    monkeypatch.setattr(assembly, "make_view", view)
    path = "/dev/md/other"
    assert one.reboot().starts() == BOTH
    path = "/dev/md/books"
    assert one.reboot().starts() == POOL


@pytest.mark.parametrize("unit", ["pacemaker.service", "kubelet.service", "cri-containerd-1f.scope", "ssh.service"])
def test_a_stack_that_a_manager_has_started_comes_back_on_no_node(site, monkeypatch, unit):
    one, two = site.one.up().run_stacks(), site.two.up()
    one.shut_down()
    monkeypatch.setattr(callers, "unit_of", lambda _: unit)
    assert two.run_stacks().reboot().starts() == (BOTH if unit == "ssh.service" else []) and one.up().starts() == []


@pytest.mark.parametrize(("driver", "started"), [("csi", POOL), ("local-volume", BOTH)])
def test_a_volume_that_a_driver_of_the_kubelet_has_brought_stays_down(site, driver, started):
    one = site.one.up().run_stacks()
    target = f"/var/lib/kubelet/pods/1/volumes/kubernetes.io~{driver}/pv/mount"
    with one.having({"proc/self/mountinfo": f"5 1 {one.number('md0')} / {target} rw - xfs /dev/md0 rw\n"}):
        one.ask("hold")
    one.ask("hold")
    assert one.reboot().starts() == started


def test_a_pool_with_a_guest_of_the_ha_of_proxmox_stays_down(site):
    one = site.one.up().run_stacks()
    one.group("sdc", (*THIN, Volume("vm-100-disk-0", "thin", ("pool",))))
    (one.root / "etc/pve").mkdir()
    assert [each["wait"] for each in one.reboot().verdicts()] == ["", "manager"]
    one.has({"etc/pve/.members": "{}", "etc/pve/ha/resources.cfg": "vm: 1000\n\tstate started\n"})
    assert one.starts() == [*BOTH, "vg/vm-100-disk-0"]
    assert one.has({"etc/pve/ha/resources.cfg": "ct: 7\n\nvm: 100\n"}).starts() == ARRAY


def test_the_services_that_have_a_stack_open_are_noted_unless_the_store_or_a_login_needs_them(site, monkeypatch):
    class Systemd:
        def __init__(self, *_):
            self.close = lambda: None

        def get(self, unit, _key):
            return {"early.service": ["network-pre.target"]}.get(unit, ["multi-user.target"])

    monkeypatch.setattr(users, "SystemdBus", Systemd)
    one = site.one.up().run_stacks()
    groups = ("system.slice/db.service/a", "system.slice/etcd.service", "system.slice/early.service", "a.slice/b.scope")
    for pid, group in enumerate(groups, 100):
        one.write(f"proc/{pid}/cgroup", f"0::/{group}\n")
        use = abi.UseEntry(dev=one.number("md0").to_kernel(), tgid=pid, flags=abi.UseFlag.BY_PROGRAM)
        one.gate.tables.uses.put(pid, use)
    site.pass_s(30)
    assert {name: home.users for name, home in one.noted().items()} == {BOOKS: ("db.service",), GUESTS: ()}
    assert one.reboot().run_stacks().noted()[BOOKS].users == ("db.service",)
