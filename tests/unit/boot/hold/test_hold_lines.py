# SPDX-License-Identifier: GPL-2.0-or-later
"""The real daemon notes which lines wait, and leaves unheld what cannot."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from pathlib import Path

import pytest
from lab_hold import SAN, rule, wwn

from enforcer.boot.fstab import note, tables
from enforcer.boot.fstab.note import LEASED, LOCAL, MANAGED, BootNote
from enforcer.boot.hold import switch, udev
from enforcer.boot.hold.hold_list import dashed
from enforcer.cluster.pacemaker.pacemaker_configuration import STORED, ManagedResource
from enforcer.cluster.view import NoCluster
from enforcer.daemon import assembly
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.boot_hold import services
from enforcer.daemon.health.cib_disks import CibWatch
from enforcer.daemon.reconcile.neighbours import NeighbourExchange
from enforcer.settings import StoreKind, ViewKind
from enforcer.umount.users import mount_users, use_report
from enforcer.umount.users.owners import Owner, OwnerKind
from enforcer.util.errors import StoreUnavailable
from tools.rig.labels import lvm_id

A, B = "/dev/disk/by-label/a", "/dev/disk/by-label/b"
TWO = {"etc/fstab": "LABEL=a /a xfs defaults 0 2\nLABEL=b /b xfs defaults 0 2\n"}
ONLY_A = rule("enforce", wwn("sda"))
FILESYSTEM = """<primitive id="{}" class="ocf" provider="heartbeat" type="Filesystem">
<instance_attributes id="{}-1"><nvpair id="{}-2" name="device" value="{}"/></instance_attributes></primitive>"""
RESOURCES = FILESYSTEM.format(*"aaa", "/dev/vg/thin") + FILESYSTEM.format(*"bbb", "/dev/md/books")
CIB = f"<cib><configuration><resources>{RESOURCES}</resources></configuration></cib>"
THIN_UNIT = "[Mount]\nWhat=/dev/vg/thin\nWhere=/srv\nType=xfs\n"


def with_two_disks(node):
    node.link(node.disk("sda"), A[5:]), node.link(node.disk("sdb"), B[5:])
    return node.has(TWO).policy(ONLY_A)


def noted(node):
    node.findings()
    return note.read(node.root)


def waiting(node):
    """The mount points that the generator would let wait."""
    lines = [*tables.read(node.root / "etc/fstab"), *tables.read_crypttab(node.root / "etc/crypttab")]
    return [line.target for line in note.adopt(lines, note.read(node.root).checked(), "/usr") if line.asks_for_gate]


def test_only_the_line_on_a_leased_disk_waits_also_without_the_hold_and_fstab_stays_as_it_is(node):
    switch.decline(with_two_disks(node).root)
    assert noted(node).disks == {A: LEASED, B: LOCAL} and waiting(node) == ["/a"] and node.found() == []
    assert (node.root / "etc/fstab").read_text() == TWO["etc/fstab"]


def test_no_line_waits_while_nothing_can_be_refused_and_a_lone_node_has_no_note(node):
    with_two_disks(node).policy("[defaults]\nmulti_attached = 'audit'\n", rule("audit", "wwn-*")).findings()
    assert waiting(node.has({"etc/fstab": "LABEL=new /new xfs"})) == []
    node.set("store", kind=StoreKind.SQLITE)
    assert noted(node.start()) is None


def test_the_note_is_written_before_a_policy_takes_effect(node, monkeypatch):
    noted(with_two_disks(node))
    seen = []

    def takes_effect(current, name, value):
        seen.append(note.read(node.root).disks[B])
        object.__setattr__(current, name, value)

    monkeypatch.setattr(CurrentPolicy, "__setattr__", takes_effect, raising=False)
    node.policy(SAN)
    assert seen == [LEASED]


def test_a_line_that_the_note_does_not_know_waits_until_the_daemon_has_seen_it_at_its_stop(node):
    with_two_disks(node).has({"etc/fstab": ""}).findings()
    assert waiting(node.has(TWO)) == ["/a", "/b"]
    node.stop()
    assert waiting(node) == ["/a"]


@pytest.mark.parametrize(("edited", "after_stop"), [(SAN, ["/a", "/b"]), (f"{ONLY_A}# more\n", ["/a"])])
def test_an_edit_of_the_policy_without_a_reload_counts_for_the_next_boot(node, edited, after_stop):
    noted(with_two_disks(node))
    (node.lab.where / "policy.d/50-site.toml").write_text(edited)
    assert waiting(node) == ["/a", "/b"]  # as after a crash
    node.stop()
    assert waiting(node) == after_stop


def test_an_absent_disk_keeps_its_verdict_but_is_not_local_under_another_policy(node):
    noted(with_two_disks(node))
    for name in ("sda", "sdb"):
        node.remove(name)
    assert noted(node.start()).disks == {A: LEASED, B: LOCAL}
    assert noted(node.policy(SAN)).disks == {A: LEASED}


def test_a_map_that_has_outlasted_its_lun_does_not_make_its_line_local(node):
    node.group(node.disk("sda"))
    node.link(node.activate_thin(), "disk/by-uuid/1")
    assert noted(node.has({"etc/fstab": "UUID=1 /srv xfs"})).disks == {"/dev/disk/by-uuid/1": LEASED}
    node.stop(), node.remove("sda")
    assert noted(node.start()).disks == {"/dev/disk/by-uuid/1": LEASED}
    assert node.ask("hold-layers", device="/dev/disk/by-uuid/1")["layers"]


def test_with_a_damaged_note_every_line_waits_until_the_daemon_has_replaced_it(node):
    noted(with_two_disks(node))
    for text in ("{", "[]", '{"disks": 1}'):
        assert waiting(node.has({note.FILE: text})) == ["/a", "/b"]
        assert noted(node) and waiting(node) == ["/a"]


def test_the_note_of_the_first_release_that_wrote_one_opens_whole(tmp_path):
    (tmp_path / note.FILE).parent.mkdir(parents=True)
    (tmp_path / note.FILE).write_text(
        '{"schema": 1, "disks": {"/dev/a": "managed"}, "needed": {"/b": "etcd"}, "users": {"/c": ["db.service"]},'
        '"units": {"/d": ["/dev/d", "xfs", "noauto"]}, "policy": {"/e": "12"}, "refuses": true, "pacemaker": true}'
    )
    units = {"/d": ["/dev/d", "xfs", "noauto"]}
    whole = BootNote({"/dev/a": MANAGED}, {"/b": "etcd"}, {"/c": ["db.service"]}, units, {"/e": "12"}, True, True)
    assert note.read(tmp_path) == whole


@pytest.mark.parametrize(("target", "kubelet"), [("/var/lib/etcd/wal", False), ("/var/lib/containerd", True)])
def test_the_data_of_the_store_never_waits(node, target, kubelet):
    with_two_disks(node).has({"etc/fstab": f"LABEL=a {target} xfs defaults\nLABEL=new /var/lib/etcd xfs"})
    if kubelet:
        assert noted(node) and waiting(node) == [target]
        node.has({"var/lib/kubelet/config.yaml": ""}).start()
    assert ("boot-fails", target) in node.found() and waiting(node) == []
    assert node.verdicts("sda") == "free"  # else it would wait for the gate, and then be refused


def test_an_encrypted_disk_below_a_line_that_cannot_wait_does_not_wait_either(node):
    node.link(node.disk("sda"), A[5:])
    node.link(node.map("db", "CRYPT-LUKS2-1-db", "sda"), "disk/by-uuid/1")
    node.has({"etc/crypttab": "db LABEL=a", "etc/fstab": "UUID=1 /srv xfs"}).findings()
    assert waiting(node) == ["/srv", "/dev/mapper/db"]
    node.has({"etc/fstab": "UUID=1 /var/lib/etcd xfs"}).findings()
    assert waiting(node) == []


@pytest.mark.parametrize("options", ["defaults", "noauto"])
def test_a_plain_line_on_a_stopped_stack_waits_and_its_stack_stays_held(node, options):
    node.group(node.disk("sda"))
    node.has({"etc/fstab": f"/dev/vg/thin /srv xfs {options}"})
    assert node.found() == [] and waiting(node) == ["/srv"] and node.verdicts("sda") == "hold"


@pytest.mark.parametrize(
    "files",
    [
        {"etc/fstab": "/dev/vg/thin none swap sw"},
        {"etc/fstab": "/dev/vg/thin /var/lib/etcd xfs nofail"},
        {"etc/systemd/system/srv.mount": THIN_UNIT, "etc/systemd/system/local-fs.target.wants/srv.mount": ""},
    ],
    ids=["swap", "etcd", "unit"],
)
def test_a_volume_whose_line_cannot_wait_stays_unheld_with_a_finding_as_long_as_that_line(node, files):
    node.group(node.disk("sda")), node.mirror(node.disk("sdb"))
    with node.having(files):
        for _ in range(2):
            assert {*node.start().found()} == {("boot-starts-stack", "vg")}
            assert dashed(lvm_id("thin")) in node.listing().exempt and node.verdicts("sda", "sdb") == "hide hold"
    assert node.start().found() == [] and node.verdicts("sda") == "hold" and not node.listing().exempt


def test_an_array_whose_line_cannot_wait_stays_unheld_also_while_its_disks_are_absent(node):
    node.mirror(node.disk("sda"))
    node.has({"etc/fstab": "/dev/md/books none swap sw"})
    assert node.found() == [("boot-starts-stack", "books")] and node.verdicts("sda") == "free"
    node.remove("sda")
    node.start().findings()
    assert node.verdicts(node.disk("sda")) == "free"


@pytest.mark.parametrize(
    ("files", "options"),
    [({}, "noauto"), ({"etc/systemd/system/remote-fs.target.wants/srv.mount": ""}, "nofail")],
    ids=["by hand", "after the network"],
)
def test_a_unit_file_that_can_wait_gets_its_stack_started_and_frees_none(node, monkeypatch, files, options):
    lexists = os.path.lexists
    monkeypatch.setattr(os.path, "lexists", lambda path: lexists(f"{node.root}{path}") or lexists(path))
    node.group(node.disk("sda"))
    node.has({"etc/systemd/system/srv.mount": THIN_UNIT + "Options=_netdev\n" * bool(files), **files})
    assert noted(node).units == {"/srv": ["/dev/vg/thin", "xfs", options]}
    assert node.found() == [] and node.verdicts("sda") == "hold"


def beside_pacemaker(node, monkeypatch, resources):
    """Restart the daemon with these resources in the CIB, or with a Pacemaker that does not answer."""
    node.set("cluster", view=ViewKind.PACEMAKER)
    monkeypatch.setattr(assembly, "make_view", lambda *_: NoCluster())
    monkeypatch.setattr(CibWatch, "last_resources", property(lambda _: resources, lambda *_: None), raising=False)
    return node.start()


@pytest.mark.parametrize(
    "resource",
    [ManagedResource("r", (), ("vg",)), ManagedResource("r", ("/dev/mapper/vg-thin",))],
    ids=["its group", "its volume"],
)
def test_a_line_on_a_disk_of_pacemaker_is_noted_so_also_before_pacemaker_answers_again(node, monkeypatch, resource):
    node.group(node.disk("sda")), node.link(node.disk("sdb"), B[5:])
    node.has({"etc/fstab": "/dev/vg/thin /srv xfs\nLABEL=b /b xfs"})
    for told in ((resource,), None):
        assert noted(beside_pacemaker(node, monkeypatch, told)).disks == {"/dev/vg/thin": MANAGED, B: LEASED}


def test_a_stack_that_a_resource_uses_stays_unheld_until_a_resource_starts_it(node, monkeypatch):
    node.group(node.disk("sda")), node.mirror(node.disk("sdb"))
    users = (
        ManagedResource("a", ("/dev/vg/thin",), agent="Filesystem"),
        ManagedResource("b", ("/dev/md/books",), agent="Filesystem"),
    )
    node.has({STORED: CIB})
    for told in (None, users):
        beside_pacemaker(node, monkeypatch, told)
        assert {subject for _, subject in node.found()} == {"vg", "books"}
        assert node.verdicts("sda", "sdb") == "hide free"
    starters = ManagedResource("c", (), ("vg",)), ManagedResource("d", ("/dev/md/books",), agent="mdraid")
    beside_pacemaker(node, monkeypatch, (*users, *starters))
    assert node.found() == [] and node.verdicts("sda", "sdb") == "hold hold"


@contextlib.contextmanager
def store_down(monkeypatch):
    async def fail(*_):
        raise StoreUnavailable("no answer")

    with monkeypatch.context() as patch:
        patch.setattr(NeighbourExchange, "take_snapshot", fail)
        yield


def plug(node, name):
    """Attach a disk with a member of an array. Returns the file through which it is handed to udev again."""
    node.mirror(node.disk(name))
    assert node.event(name)["HOLD"] == "hold"
    return node.dirs[name] / "uevent"


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_new_disk_is_held_until_the_store_has_reported_that_no_other_node_sees_it(node, monkeypatch, is_shared):
    (node.lab.where / "policy.d/90-default.toml").unlink()
    node.policy().findings()
    node.stop()
    uevent = plug(node, "sda")
    udev.release(node.root)
    uevent.write_text("")
    node.shared += [wwn("sda")] * is_shared
    with store_down(monkeypatch):
        node.start().findings()
        assert node.verdicts("sda") == "hold" and uevent.read_text() == ""
    node.start().findings()
    assert (node.verdicts("sda"), uevent.read_text()) == (("hold", "") if is_shared else ("free", "add"))


def by_default(node, default):
    (node.lab.where / "policy.d/90-default.toml").unlink()
    return node.policy(f'[defaults]\nmulti_attached = "{default}"\n')


def claims(node):
    return json.loads((node.lab.where / "state/claims.json").read_text())


def test_a_stack_that_the_default_leases_stays_held_and_its_line_waits_while_the_store_is_away(node, monkeypatch):
    node.mirror(node.disk("sda")), node.link(node.disk("sdb"), B[5:])
    by_default(node, "lease").has({"etc/fstab": "LABEL=b /b xfs noauto\n"}).findings()
    before = node.listing()
    with store_down(monkeypatch):
        node.start().findings()
    assert node.verdicts("sda") == "hold" and node.listing() == before and note.read(node.root).disks == {B: LEASED}


def test_a_disk_whose_claim_has_ended_returns_as_a_new_one(node):
    node.mirror(node.disk("sda", wire="host0")), node.disk("sdb", wire="host0")
    by_default(node, "refuse").findings()
    assert node.verdicts("sda") == "free"
    node.remove("sda")
    node.start().findings()
    node.mirror(node.disk("sda", wire="host0"))
    assert node.event("sda")["NEW"] == "1"


@pytest.mark.parametrize(("default", "of_boot"), [("refuse", [wwn("sda")]), ("lease", [])])
def test_a_disk_that_pacemaker_moves_gets_no_lasting_claim(node, monkeypatch, default, of_boot):
    node.group(node.disk("sda", wire="host0")), node.disk("sdb", wire="host0")
    beside_pacemaker(by_default(node, default), monkeypatch, (ManagedResource("r", (), ("vg",)),)).findings()
    assert (claims(node)["lasting"], claims(node)["of_boot"]) == ([wwn("sdb")], of_boot)


def test_a_local_array_starts_without_the_store_also_on_a_disk_that_has_replaced_its_own(node, monkeypatch):
    node.mirror(node.disk("sda"))
    node.policy(rule("enforce", wwn("sdf"))).findings()
    node.remove("sda")
    with store_down(monkeypatch):
        node.start().findings()
    node.mirror(node.disk("sdb"))
    assert node.verdicts("sdb", node.disk("sdc")) == "free hold"


class Units:
    """Answers as systemd does for installed, running services."""

    def __init__(self, before=None, **states):
        self.before, self.states = before or {}, states

    def get(self, unit, key, _interface="Unit"):
        state = self.states.get(unit.partition(".")[0], "active")
        loaded = "not-found" if state == "removed" else "loaded"
        return {"Before": self.before.get(unit), "LoadState": loaded, "ActiveState": state, "FragmentPath": "/"}.get(
            key
        )


def found(users, units=None, before=None):
    owners = {} if users is None else {"/srv": [Owner(OwnerKind.UNIT, f"{name}.service") for name in users]}
    lines = [*tables.parse(b"/dev/a /srv xfs")]
    return services.find_service_usage(Path("/nonexistent"), lines, owners, units or Units(), before or BootNote())


def test_a_user_is_remembered_while_it_is_installed_unless_pacemaker_or_a_login_needs_it():
    before = {"vms.service": ["pacemaker.service"], "ldap.service": ["nss-user-lookup.target"]}
    first = found(["db", "vms", "ldap", "ssh", "pacemaker"], Units(before))
    assert first == ({}, {"/srv": ["db.service"]}, {})
    assert found(None, before=BootNote(users=first.users)) == first
    assert found([], Units(db="removed"), BootNote(users=first.users)).users == {}


def test_a_line_that_etcd_uses_is_needed_until_etcd_runs_without_it():
    needed = found(["etcd"]).needed
    assert needed == {"/srv": "etcd.service"}
    assert found([], Units(etcd="inactive"), BootNote(needed=needed)).needed == needed
    assert found([], before=BootNote(needed=needed)).needed == {}


@pytest.mark.parametrize("store", ["etcd", "etcd-main", "etcd@main", "k3s-prod"])
def test_a_line_is_needed_if_it_comes_before_the_store(store):
    before = {"srv.mount": ["certs.service"], "certs.service": [f"{store}.service"]}
    assert found([], Units(before)).needed == {"/srv": "certs.service"}


def test_a_line_is_used_early_if_its_user_comes_before_the_network_or_it_comes_before_pacemaker():
    assert found(["vpn"], Units({"vpn.service": ["network-online.target"]}))[::2] == ({}, {"/srv": "vpn.service"})
    before = {"srv.mount": ["certs.service"], "certs.service": ["pacemaker.service"]}
    assert found([], Units(before), BootNote(pacemaker=True))[::2] == ({}, {"/srv": "certs.service"})


def test_an_early_user_keeps_a_local_line_from_being_promoted_but_takes_no_leased_one_out_of_the_hold(node):
    node.link(node.assemble(node.disk("sda")), "disk/by-uuid/1"), node.link(node.disk("sdb"), B[5:])
    node.has({"etc/fstab": "/dev/md/books /a xfs\n/a/x /x none bind\nLABEL=b /b xfs"}).policy(ONLY_A).stop()
    early = dict.fromkeys(("/a", "/x", "/b"), "vpn.service")
    node.has({note.FILE: BootNote(needed=early, used_early=early).text()}).start()
    assert noted(node).used_early == early and early.keys() & noted(node).needed.keys() == {"/b"}
    assert waiting(node) == ["/a"] and node.verdicts("sda") == "hold" and node.found() == []


def test_the_line_of_a_disk_without_an_identity_is_local_again_once_its_rule_is_off(node):
    node.link(node.disk("sda"), A[5:])
    for file in ("device/vpd_pg83", "device/wwid"):
        (node.dirs["sda"] / file).unlink(missing_ok=True)
    assert noted(node.has({"etc/fstab": "LABEL=a /a xfs"}).policy(rule("enforce", "/dev/sda"))).disks == {A: LEASED}
    assert noted(node.policy(rule("off", "/dev/sda"), rule("enforce", wwn("sdb")))).disks == {A: LOCAL}


def test_a_service_that_pacemaker_has_started_makes_no_line_needed():
    units = Units({"srv.mount": ["db.service"], "db.service": ["pacemaker.service"]})
    drop_ins, get = ["/run/systemd/system/db.service.d/50-pacemaker.conf"], units.get
    units.get = lambda unit, key, *_: drop_ins if key == "DropInPaths" else get(unit, key)
    assert found(["db"], units, BootNote(pacemaker=True))[::2] == ({}, {})


def test_neither_a_backup_of_etcd_nor_an_order_after_all_filesystems_makes_a_line_needed():
    before = {"srv.mount": ["etcd-backup.service", "local-fs.target", "remote-fs.target"]}
    before |= {"local-fs.target": ["etcd.service"], "remote-fs.target": ["etcd.service"]}
    assert found(["etcd-backup"], Units(before)) == ({}, {"/srv": ["etcd-backup.service"]}, {})


def test_a_line_is_needed_if_systemd_orders_it_before_an_early_target():
    before = {"srv.mount": ["local-fs.target", "db.socket"], "db.socket": ["sockets.target"]}
    assert found([], Units(before)).needed == {"/srv": "db.socket"}
    assert found([], Units({"srv.mount": ["local-fs.target", "remote-fs.target"]})).needed == {}


def test_the_scan_finds_the_service_of_a_real_process(monkeypatch):
    monkeypatch.setattr(use_report, "owner", lambda *_: Owner(OwnerKind.UNIT, "db.service"))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd="/proc") as process:
        monkeypatch.setattr(mount_users, "pids_of", lambda _: (process.pid,))
        owners = mount_users.owners_by_target({"/proc", "/sys"}, Path("/proc"))
    assert owners == {"/proc": [Owner(OwnerKind.UNIT, "db.service")], "/sys": []}
