# SPDX-License-Identifier: GPL-2.0-or-later
"""doctor and promote rehearse each resource's start, look for disks that the CIB does not name, and check the times."""

from __future__ import annotations

import re
import threading
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest
from lab_machine import A, C, D, three_luns
from test_promote_all import Site
from test_written_by_all import rule

from enforcer.cli.planning import cib as planning_cib
from enforcer.cli.planning import failover_time, find_device, survey
from enforcer.cluster.pacemaker import rehearsal
from enforcer.cluster.pacemaker.corosync import Votes
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState, PacemakerNode, ResourceInstance
from enforcer.cluster.view import FencingEvent, Opinion, OpinionKind
from enforcer.daemon.requests.stages import agreement_stage
from enforcer.install.pair.settings_file import IO_TIMEOUT_S
from enforcer.model.disks.resource import ResourceId
from enforcer.settings import StoreKind, ViewKind
from enforcer.util.errors import EnforcerError
from tools.rig import labels
from tools.rig.machine import lv_uuid

SAMPLES = Path(__file__).parents[2] / "cluster/pacemaker/guides"
GUIDES = ("system_id", "tagging", "nfs", "crypt", "iscsi", "drbd", "gfs2", "gfs2-luks", "md")
HERE, THERE, THIRD = "node-1", "node-2", "node-3"
NO_STARTUP_FENCING = '<crm_config><nvpair name="startup-fencing" value="false"/></crm_config>'


def primitive(name, agent="Filesystem", **values):
    pairs = "".join(f'<nvpair name="{key}" value="{value}"/>' for key, value in values.items())
    return f'<primitive id="{name}" type="{agent}"><instance_attributes>{pairs}</instance_attributes></primitive>'


def clone(text):
    return f"<clone>{text}</clone>"


def cib(*resources, options=""):
    return f"<configuration>{options}<resources>{''.join(resources)}</resources></configuration>"


FS = primitive("fs", device="/dev/sdc1", fstype="ext4")
WATCH = clone(primitive("watch", "diskd", device="/dev/sdc"))


class Cluster:
    """Clones run on each node that is online, and all else on ``active`` unless ``places`` names another node."""

    def __init__(self):
        self.cib, self.active, self.places, self.used = cib(), THERE, {}, {}
        self.names, self.offline, self.instances = [HERE, THERE], set(), None
        self.stonith, self.ignores_quorum, self.two_node, self.remote = True, False, True, ""

    def state(self):
        members = (
            PacemakerNode(x, x if x == self.remote else x[-1], x not in self.offline, False, False, False, False, True)
            for x in self.names
        )
        root, running = ElementTree.fromstring(self.cib), []
        cloned = {each.get("id") for each in root.iterfind(".//clone//primitive")}
        for name in (each.get("id") for each in root.iter("primitive")):
            for place in (self.instances or self.names) if name in cloned else [self.places.get(name, self.active)]:
                role, nodes = ("Stopped", ()) if place in self.offline else ("Started", (place,))
                running.append(ResourceInstance(name, role, True, False, False, nodes, name in cloned))
        return ClusterState(True, self.stonith, False, (*members,), (*running,), _ignores_quorum=self.ignores_quorum)

    def votes(self):
        if self.remote == HERE:
            raise EnforcerError("corosync is not running")
        return Votes(1, True, self.two_node, len(self.names) - len(self.offline), len(self.names))

    def uses(self):
        return {name: frozenset(map(ResourceId.parse, used)) for name, used in self.used.items()}


@pytest.fixture
def cluster(monkeypatch):
    made = Cluster()
    monkeypatch.setattr(survey, "cluster_configuration", lambda: made.cib.encode())
    monkeypatch.setattr(planning_cib, "PacemakerQueries", lambda: made)
    return made


@pytest.fixture
def node(tmp_path, monkeypatch, daemon, cluster):
    made = three_luns(Site(tmp_path / "one", monkeypatch, daemon))
    made.settings = replace(made.settings, cluster=replace(made.settings.cluster, view=ViewKind.PACEMAKER))
    with_store(made, kind=StoreKind.SQLITE)
    made.reported()
    daemon.replies["status"] = {"node": HERE, "cluster": {"view": "pacemaker"}}
    return made


def with_store(node, **values):
    node.settings = replace(node.settings, store=replace(node.settings.store, **values))


def on_etcd(node):
    """As docs/pacemaker.md sets it up."""
    with_store(node, kind=StoreKind.ETCD, ttl_s=10.0, renew_s=2.0)


def on_sanlock(node, *reserved):
    with_store(node, kind=StoreKind.SANLOCK, io_timeout_s=float(IO_TIMEOUT_S))
    node.settings = replace(node.settings, lost=replace(node.settings.lost, reservation=reserved))


def why(node):
    return {each["rule"]: f"{each['message']}; {each['remedy']}" for each in node.promote()["skipped"]}


def add_group(node, *, active):
    node.head("sdc", labels.lvm_head({0: 0}, group="shared"))
    if active:
        node.dm(0, "shared-db", lv_uuid("1"), "sdc")


def build(node, cluster, name, *, active):
    """Give the node the disks of a vendor's cluster, and let the node on which it runs publish their use."""
    text = (SAMPLES / f"{name}.xml").read_text()
    cluster.cib = re.sub(r"/dev/disk/by-id/[\w-]+(\d)\b", lambda x: "/dev/sd" + "cd"[int(x[1])], text)
    cluster.active, used = HERE if active else THERE, [C]
    if "vgname" in text:
        add_group(node, active=active)
        used = [f"{C}/lv-{'1' * 32}", *[D] * (name == "iscsi")]
    if active and "crypt_dev" in text:
        node.dm(1, "plain", "CRYPT-LUKS2-1-plain", "dm-0" if "vgname" in text else "sdc")
    if active and name == "md":
        node.md(0, bytes(16), "sdc", "sdd")
    if name == "drbd":
        node.scsi("sde", "8:64", wire="host2", serial="local")
        node.virtual("drbd0", "147:0")
        node.stack("drbd0", "sde")
        (minors := node.root / "sys/kernel/debug/drbd/minors").mkdir(parents=True)
        (minors / "0").symlink_to("../resources/db/volumes/0")
        used = ["drbd-db_0", "the-peers-own-disk"]
    cluster.used = {cluster.active: used}


@pytest.mark.parametrize("active", [True, False], ids=["active", "standby"])
@pytest.mark.parametrize("store", ["sqlite", "etcd", "sanlock"])
@pytest.mark.parametrize("name", GUIDES)
def test_no_cluster_of_the_vendors_guides_is_held_up(node, cluster, name, store, active):
    build(node, cluster, name, active=active)
    {"sqlite": lambda _: None, "etcd": on_etcd, "sanlock": lambda x: on_sanlock(x, "*")}[store](node)
    node.policy(rule("all", "audit", "*"))
    if (name, store) == ("md", "sqlite"):
        assert ["does not name all its disks" in each.sentence for each in node.doctor()] == [True]
    else:
        assert node.doctor() == []


@pytest.mark.parametrize("active", [True, False], ids=["active", "standby"])
@pytest.mark.parametrize("name", [each for each in GUIDES if each != "md"])
def test_each_cluster_of_the_guides_is_rehearsed_on_both_nodes(node, cluster, name, active):
    build(node, cluster, name, active=active)
    node.policy(rule("all", "audit", "*"))
    cluster.stonith = False
    (check,) = node.doctor()
    assert f"would not start here after {THERE} is switched off" in check.sentence
    assert "fs" in check.sentence or name == "iscsi"


@pytest.mark.parametrize("active", [HERE, THERE])
@pytest.mark.parametrize("shared_store", [False, True])
def test_a_clone_that_names_the_disk_holds_up_its_rule_alone(node, cluster, active, shared_store):
    cluster.cib, cluster.active = cib(FS, WATCH, primitive("other", device="/dev/sdd1")), active
    if shared_store:
        on_etcd(node)
    node.set_up()
    assert f"fs would not start here: watch is active on {THERE}, and names the same disk" in why(node)[C]
    assert node.skipped() == {C: "pacemaker"}
    assert all(each.ok for each in node.doctor())
    said = node.run("promote", C)
    assert said.code == 0 and "take the disk out of the parameters of watch" in said.err
    assert not node.doctor()[0].ok


def test_a_clone_counts_on_a_node_that_is_offline_now(node, cluster):
    cluster.cib, cluster.active, cluster.offline = cib(FS, WATCH), HERE, {THERE}
    assert node.set_up().skipped() == {C: "pacemaker"}


def test_a_clone_that_only_watches_holds_up_nothing(node, cluster):
    cluster.cib = cib(FS, clone(primitive("watch", "storage-mon", drives="/dev/sdc")))
    assert node.set_up().skipped() == {}


@pytest.mark.parametrize(
    ("fstype", "instances", "starts"), [("gfs2", None, True), ("ext4", None, False), ("ext4", [THERE], True)]
)
def test_a_cloned_filesystem_starts_if_it_is_for_clusters_or_has_one_instance(node, cluster, fstype, instances, starts):
    cluster.cib, cluster.instances = cib(clone(primitive("fs", device="/dev/sdc1", fstype=fstype))), instances
    assert node.set_up().skipped() == ({} if starts else {C: "pacemaker"})


def test_a_clone_on_a_disk_without_a_rule_is_no_matter(node, cluster):
    on_etcd(node)
    cluster.cib = cib(clone(FS))
    assert node.doctor() == []


@pytest.mark.parametrize("active", [True, False], ids=["active", "standby"])
def test_a_clone_of_a_group_that_is_not_shared_is_found_by_the_label(node, cluster, active):
    add_group(node, active=active)
    cluster.cib = cib(clone(primitive("vg", "LVM", volgrpname="shared")))
    node.policy(rule("group", "audit", "vg:shared") + rule("lun", "audit", C) + rule("other", "audit", D))
    assert "its instances may not share a disk" in why(node)["group"]
    assert "other" not in why(node)


@pytest.mark.parametrize("active", [True, False], ids=["active", "standby"])
def test_volumes_of_one_group_may_run_on_different_nodes(node, cluster, active):
    add_group(node, active=active)
    cluster.cib = cib(
        *(primitive(x, "LVM-activate", vgname="shared", lvname=x, vg_access_mode="lvmlockd") for x in ("db", "web")),
        *(primitive(f"fs-{x}", device=f"/dev/mapper/shared-{x}") for x in ("db", "web")),
    )
    cluster.places = dict.fromkeys(("db", "fs-db") if active else ("web", "fs-web"), HERE)
    node.policy(rule("all", "audit", "*"))
    assert node.doctor() == []


@pytest.mark.parametrize(("other", "starts"), [("/dev/sda2", True), ("/dev/sda", False)])
def test_resources_on_two_nodes_may_have_parts_of_one_disk_that_do_not_meet(node, cluster, other, starts):
    cluster.cib = cib(primitive("one", device="/dev/sda1"), primitive("two", device=other))
    cluster.places = {"one": HERE}
    assert node.set_up().skipped() == ({} if starts else {A: "pacemaker"})


def test_without_startup_fencing_the_failover_of_two_nodes_would_be_refused(node, cluster):
    cluster.cib = cib(FS, primitive("web", device="/dev/sdd1"), options=NO_STARTUP_FENCING)
    (check,) = node.set_up().doctor()
    assert f"resources fs, web would not start here after {THERE} is fenced: startup-fencing is off" in check.sentence
    assert node.skipped() == {C: "pacemaker", D: "pacemaker"}


@pytest.mark.parametrize("shared_store", [False, True])
def test_of_three_nodes_without_stonith_one_may_be_off_only_with_a_shared_store(node, cluster, shared_store):
    cluster.cib, cluster.names, cluster.two_node, cluster.stonith = cib(FS), [HERE, THERE, THIRD], False, False
    if shared_store:
        on_etcd(node)
    assert node.set_up().skipped() == ({} if shared_store else {C: "pacemaker"})


@pytest.mark.parametrize(
    ("ignores", "options", "starts"),
    [(True, "", True), (True, NO_STARTUP_FENCING, False), (False, NO_STARTUP_FENCING, True)],
)
def test_a_lost_quorum_counts_only_where_pacemaker_starts_without_one(node, cluster, ignores, options, starts):
    cluster.cib, cluster.two_node, cluster.ignores_quorum = cib(FS, options=options), False, ignores
    on_etcd(node)
    assert node.set_up().skipped() == ({} if starts else {C: "pacemaker"})


def test_a_node_that_is_offline_now_holds_up_nothing(node, cluster):
    cluster.cib, cluster.offline = cib(FS), {THERE}
    assert node.set_up().skipped() == {}


@pytest.mark.parametrize("trouble", [{"unclean": True}, {"pending": True}, {"leaving": True}, {"standby": True}])
def test_a_transient_error_holds_up_nothing(node, cluster, trouble):
    cluster.cib = cib(FS)
    now = replace(cluster.state(), with_quorum=False, leaving=True, fencings=(FencingEvent(THERE, "key", done=False),))
    cluster.state = lambda: replace(now, members=tuple(replace(each, **trouble) for each in now.members))
    assert node.set_up().skipped() == {}


def test_sqlite_needs_the_view_to_vouch_for_a_shared_disk(node, cluster, monkeypatch):
    monkeypatch.setattr(rehearsal, "decide", lambda *_: Opinion(OpinionKind.NO_OBJECTION, ""))
    cluster.cib = cib(FS)
    node.policy(rule("db", "audit", C) + "multi_attached = false\n")
    assert node.doctor() == []
    node.policy(rule("db", "audit", C))
    assert "the store sqlite refuses a disk for which Pacemaker does not vouch" in node.doctor()[0].sentence
    on_etcd(node)
    assert node.doctor() == []


def test_a_path_on_a_dead_server_hangs_no_command(node, cluster, monkeypatch):
    def number_behind(path, root):
        assert path != "/srv/nfs/data" or over.wait(600)
        return real(path, root)

    over, real = threading.Event(), find_device.device_number
    monkeypatch.setattr(find_device, "device_number", number_behind)
    monkeypatch.setattr(planning_cib, "_READ_TIMEOUT_S", 0.1)
    cluster.cib = cib(primitive("bound", device="/srv/nfs/data"))
    try:
        assert node.doctor() == []
    finally:
        over.set()


@pytest.mark.parametrize(("remote", "starts"), [(HERE, False), (THERE, True)])
def test_nothing_starts_on_a_remote_node(node, cluster, remote, starts):
    cluster.cib, cluster.remote = cib(FS), remote
    assert node.set_up().skipped() == ({} if starts else {C: "pacemaker"})


def test_a_parameter_that_names_no_disk_is_no_matter(node, cluster):
    cluster.cib = cib(FS, clone(primitive("dog", "watchdog", device="/dev/watchdog", path="/dev/shm/dog")))
    assert node.set_up().skipped() == {}


def test_a_silent_pacemaker_gets_a_warning_and_holds_up_nothing(node, cluster):
    def silent():
        raise EnforcerError("crm_mon does not answer within 30 s")

    cluster.cib, cluster.state = cib(FS, WATCH), silent
    found = node.set_up().promote()
    assert found["ok"] and "were not checked: crm_mon does not answer" in str(found["warnings"])


def test_a_disk_that_another_node_uses_and_no_resource_names_is_not_enforced_on_sqlite(node, cluster):
    cluster.cib, cluster.used = cib(FS), {THERE: [f"{C}/p1", D]}
    node.set_up()
    assert why(node)[D].startswith(f"{D} is in use on {THERE}, and no resource of Pacemaker names it")
    assert node.skipped() == {D: "pacemaker"}
    assert [each.ok for each in node.doctor()] == [True]
    assert "no resource of Pacemaker names it" in node.run("promote", D).err
    assert [each.ok for each in node.doctor()] == [False]


@pytest.mark.parametrize("use", [{"uses": 1}, {"in_use": "mounted at /srv"}])
def test_this_nodes_own_use_counts_before_it_is_published(node, cluster, use):
    node.daemon.replies["who"]["devices"] = [{"resources": [D], **use}, {"resources": [A], "uses": 0}]
    assert node.set_up().skipped() == {D: "pacemaker"}


def test_a_partition_beside_the_one_in_the_cib_is_not_named(node, cluster):
    cluster.cib, cluster.used = cib(primitive("fs", device="/dev/sda1")), {THERE: [f"{A}/p1", f"{A}/p2"]}
    assert why(node.set_up())[A].startswith(f"{A}/p2 is in use")


def test_a_lun_in_use_that_the_end_of_the_trial_would_add_holds_that_up(node, cluster):
    node.set_up()
    node.add_lun()
    node.daemon.replies["status"]["cluster"] = {"view": "pacemaker"}
    cluster.used = {THERE: ["wwn-0x6" + "e" * 31]}
    assert node.skipped() == {"[defaults]": "pacemaker"}


@pytest.mark.parametrize("path", ["/dev/shared/db", "/dev/mapper/shared-db"])
def test_a_standby_knows_a_disk_by_the_group_in_a_volumes_path(node, cluster, path):
    add_group(node, active=False)
    cluster.cib, cluster.used = cib(primitive("fs", device=path)), {THERE: [f"{C}/lv-{'1' * 32}"]}
    assert node.set_up().skipped() == {}


def test_a_disk_in_use_that_sqlite_would_not_refuse_is_enforced(node, cluster):
    node.plain("vda", "254:0", serial="own")
    cluster.used = {HERE: ["virtio-own", D]}
    node.policy(rule("own", "audit", "virtio-own") + rule("mine", "audit", D) + "multi_attached = false\n")
    assert node.doctor() == []
    node.policy(rule("own", "audit", "virtio-own") + "multi_attached = true\n")
    assert len(node.doctor()) == 1


def test_a_shared_store_needs_no_name_in_the_cib(node, cluster):
    on_etcd(node)
    node.daemon.replies["who"]["devices"] = [{"resources": [D], "uses": 1}]
    assert node.set_up().skipped() == {}


def times(node):
    return [f"{each.sentence}; {each.remedy}" for each in node.doctor() if each.name == "failover" and each.ok]


def test_all_three_commands_name_the_default_ttl_and_it_holds_up_no_rule(node, cluster):
    cluster.cib = cib(FS)
    with_store(node, kind=StoreKind.ETCD)
    said = "a start waits 18 s, but a fenced node's leases last for up to the ttl of 30 s"
    assert said in times(node.set_up())[0] and said in node.run("promote", C).err
    found = node.promote()
    assert found["ok"] and said in "".join(found["warnings"])


@pytest.mark.parametrize(
    ("ttl_s", "deadline_s", "wait", "fits"),
    [
        (17, 20, "", True),
        (18, 20, "", False),
        (25, 28, "", True),
        (10, 10, "", False),
        (19, 20, 'wait = "20s"\n', True),
        (10, 20, 'wait = "0s"\n', False),
    ],
)
def test_the_ttl_must_end_within_the_wait_of_a_start(node, cluster, ttl_s, deadline_s, wait, fits):
    cluster.cib = cib(FS)
    with_store(node, kind=StoreKind.ETCD, ttl_s=float(ttl_s))
    node.policy(f'[defaults]\ndeadline = "{deadline_s}s"\n{rule("db", "audit", C)}{wait}')
    assert len(times(node)) == (not fits)


def test_the_deadline_that_the_warning_offers_ends_it(node, cluster):
    cluster.cib = cib(FS)
    with_store(node, kind=StoreKind.ETCD, ttl_s=25.0)
    node.policy(rule("db", "audit", C))
    (offer,) = re.findall(r'deadline = "\d+s"', times(node)[0])
    node.policy(f"[defaults]\n{offer}\n{rule('db', 'audit', C)}")
    assert times(node) == []


@pytest.mark.parametrize(
    "text",
    [cib(clone(primitive("fs", device="/dev/sdc1", fstype="gfs2"))), cib(primitive("fs", device="/dev/sdd1"))],
    ids=["shared by all", "unguarded"],
)
def test_the_ttl_is_no_matter_where_no_start_waits_for_a_lease(node, cluster, text):
    cluster.cib = text
    with_store(node, kind=StoreKind.ETCD)
    node.policy(rule("db", "audit", C))
    assert times(node) == []


def test_on_sanlock_a_failover_needs_a_reservation_and_a_short_io_timeout(node, cluster):
    cluster.cib = cib(FS)
    on_sanlock(node.set_up(), C)
    assert times(node) == []
    with_store(node, io_timeout_s=5.0)
    assert "up to 30 s, which is 6 times io_timeout" in times(node)[0]
    on_sanlock(node, D)
    assert "up to 76 s on a disk without a reservation" in times(node)[0]


def test_the_check_knows_how_long_a_start_waits():
    assert failover_time.LAST_TRY_S == agreement_stage.LAST_TRY_S


def test_a_standby_that_cannot_determine_the_members_of_an_array_warns_of_its_refused_failover(node, cluster):
    build(node, cluster, "md", active=False)
    on_etcd(node)
    node.policy(rule("all", "audit", "*"))
    cluster.stonith = False
    assert f"would not start here after {THERE} is switched off" in "".join(node.promote()["warnings"])


def test_a_group_on_drbd_holds_up_no_rule_on_the_standby(node, cluster):
    build(node, cluster, "drbd", active=False)
    cluster.cib = cib(primitive("vg", "LVM-activate", vgname="shared"), primitive("fs", device="/dev/shared/db"))
    cluster.used = {THERE: [f"drbd-db_0/lv-{'1' * 32}"]}
    node.policy(rule("db", "audit", "drbd-db_0") + "multi_attached = true\n")
    assert why(node) == {}


def test_a_volume_of_drbd_that_is_in_use_here_is_found_although_a_group_is_on_another_node(node, cluster):
    build(node, cluster, "drbd", active=True)
    cluster.cib = cib(primitive("vg", "LVM-activate", vgname="elsewhere"))
    node.daemon.replies["who"]["devices"] = [{"resources": ["drbd-db_0"], "uses": 1}]
    node.policy(rule("db", "audit", "drbd-db_0") + "multi_attached = true\n")
    assert "no resource of Pacemaker names it" in why(node)["db"]


@pytest.mark.parametrize("name", [f"/dev/disk/by-id/{C}", f"3{C[6:]}", f"naa.{C[6:]}"])
def test_a_reserved_lun_is_known_by_each_spelling(node, cluster, name):
    cluster.cib = cib(FS)
    on_sanlock(node.set_up(), name)
    assert times(node) == []
