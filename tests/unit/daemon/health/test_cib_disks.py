# SPDX-License-Identifier: GPL-2.0-or-later
"""A real daemon names each disk of the CIB that no rule names. Pacemaker's programs are stood in for."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest
from lab_group import BLANK, DISK, LOCAL, on_a_host

from enforcer.cluster.pacemaker import pacemaker
from enforcer.cluster.pacemaker.corosync import Corosync, Votes
from enforcer.cluster.pacemaker.named_devices import NamedDevices
from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource
from enforcer.cluster.view import ResolvedDevice
from enforcer.daemon import assembly
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.health.unguarded_disks import DisksWithoutRule
from enforcer.daemon.wiring import pacemaker as wiring
from enforcer.policy import parse
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.settings import ViewKind
from enforcer.util.errors import StoreUnavailable
from tools.rig.machine import Machine, lv_uuid, naa, page83

CODE = "resource-disk-unguarded"
A, B = (f"wwn-0x6{char * 31}" for char in "ab")
STATE = b"""<pacemaker-result api-version="2.2"><summary><current_dc present="true" with_quorum="true"/>
<cluster_options stonith-enabled="true" maintenance-mode="false"/></summary><nodes><node name="node-1" id="1"
online="true" standby="false" maintenance="false" pending="false" unclean="false" expected_up="true" shutdown="false"/>
</nodes><resources/><status code="0"/></pacemaker-result>"""
ON = 'on = ["mount", "swap", "write-open", "dm-load", "loop"]'
PATHS = {"/dev/sda": DISK, "/dev/sdb": BLANK, "/dev/sdc": LOCAL}


def rule(mask, mode="enforce", more=""):
    name = mask.encode().hex()[-8:]
    return f'[[rule]]\nid = "r{name}"\nmode = "{mode}"\n{ON}\nmatch = {{ device = "{mask}" }}\n{more}\n'


class Cluster:
    """``values``: the parameters of its one resource."""

    def __init__(self, where):
        self.where, self.values, self.is_silent, self.reads = where, {}, False, 0

    async def output(self, _limit_s, program, *_):
        if self.is_silent:
            raise StoreUnavailable(f"{program} does not answer")
        self.reads += program == "cibadmin"
        pairs = "".join(f'<nvpair name="{key}" value="{value}"/>' for key, value in self.values.items())
        resource = f'<primitive id="db"><instance_attributes>{pairs}</instance_attributes></primitive>'
        return (
            STATE
            if program == "crm_mon"
            else f"<configuration><resources>{resource}</resources></configuration>".encode()
        )

    async def named(self, verb="status"):
        reader, writer = await asyncio.open_unix_connection(str(self.where / "run/control.sock"))
        writer.write(json.dumps({"verb": verb}).encode() + b"\n")
        answer = json.loads(await reader.readline())
        writer.close()
        return [each["subject"] for each in answer["data"]["findings"] if each["code"] == CODE]


@pytest.fixture
def cluster(tmp_path, monkeypatch, root_asks):
    async def votes(_):
        return Votes(1, True, False, 1, 1)

    def make_view(settings, *more):
        return real(replace(settings, cluster=replace(settings.cluster, view=ViewKind.PACEMAKER)), *more)

    made, real = Cluster(tmp_path), assembly.make_view
    monkeypatch.setattr(assembly, "make_view", make_view)
    monkeypatch.setattr(pacemaker, "_output", made.output)
    monkeypatch.setattr(Corosync, "votes", votes)
    monkeypatch.setattr(
        wiring, "locate", lambda path, resolve: ResolvedDevice(PATHS[path], ()) if path in PATHS else None
    )
    return made


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"device": "/dev/sdb"}, [B]),
        ({"options": "logdev=/dev/sdb", "device": "/dev/sda"}, [A, B]),
        ({"vgname": "vg"}, [A]),
        ({"device": "/dev/vg/lv0"}, [A]),
        ({"vgname": "another"}, []),
        ({"device": "/dev/sdc"}, []),
        ({"device": "/srv/bound", "path": "/dev/null"}, []),
    ],
)
def test_status_names_the_shared_disks_of_a_resource_on_a_standby(tmp_path, cluster, values, named):
    cluster.values = values
    assert on_a_host(tmp_path, lambda _: cluster.named(), policy="") == named


@pytest.mark.parametrize("mode", ["enforce", "audit", "off"])
def test_a_rule_in_any_mode_ends_it_at_the_reload(tmp_path, cluster, mode):
    async def scenario(host):
        assert await cluster.named("policy-reload") == [B]
        host.policy.write_text(rule(B, mode))
        assert await cluster.named("policy-reload") == await cluster.named() == []

    cluster.values = {"device": "/dev/sdb"}
    on_a_host(tmp_path, scenario, policy="")


def test_it_ends_with_the_resource_and_while_pacemaker_is_silent(tmp_path, cluster):
    async def scenario(host):
        for is_silent, values, named in ((False, used, [B]), (True, used, []), (False, used, [B]), (False, {}, [])):
            cluster.is_silent, cluster.values = is_silent, values
            await host.pass_s(1)
            assert await cluster.named() == named

    used = {"device": "/dev/sdb"}
    on_a_host(tmp_path, scenario, policy="")


def test_it_is_logged_unasked_for_one_read_in_five_minutes_and_status_reads_no_more_than_before(
    tmp_path, cluster, caplog
):
    async def scenario(host):
        for _ in range(10):
            host.loop.now_s += 63
            await host.loop.settle()
        assert cluster.reads == 2 and caplog.text.count(f"{B} (sdb) has no rule") == 1
        await cluster.named()
        assert cluster.reads == 3

    cluster.values = {"device": "/dev/sdb"}
    on_a_host(tmp_path, scenario, policy="")


def test_only_the_labels_of_shared_disks_without_a_rule_are_read(tmp_path, cluster, monkeypatch):
    async def scenario(host):
        monkeypatch.setattr(wiring.LabelCache, "read", of)
        return await cluster.named()

    async def of(_, devices, *, force):
        asked.extend(each.name for each in devices)
        return {}

    asked, cluster.values = [], {"vgname": "vg"}
    assert on_a_host(tmp_path, scenario, policy=rule(A, "off")) == [] and asked == ["sdb"]


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path)
    for name, number, lun in (("sda", "8:0", A), ("sdb", "8:16", B), ("sdc", "8:32", B)):
        made.scsi(name, number, wire=f"rport-{number[2:]}:0-1", vpd83=page83(naa(lun[6:])))
    made.part("sda", 1, "8:1")
    made.part("sda", 2, "8:2")
    made.dm(0, "mpathb", f"mpath-3{B[6:]}", "sdb", "sdc")
    made.plain("vda", "254:0", serial="one")
    made.plain("vdb", "254:16", "pci0/virtio2", serial="two")
    return made


def named(machine, name, policy="", *, seen=False, alone=True, system=""):
    """List the subjects of the findings for a resource on this device."""
    identities, rules = machine.ids(), parse.parse(policy)
    identities.read_all_names()
    facts = PolicyFacts(frozenset({"node-2"} if seen else ()), alone=alone)
    devices = [replace(each, system=system) for each in identities.resolve_all()]
    known = {each.dev: KnownDevice(each, decide_guard(rules, each, facts), facts) for each in devices}
    found = NamedDevices(
        [ManagedResource("db", ("/dev/x",))], devices, {"/dev/x": known[machine.number(name)].device}, {}
    )
    return [each.subject for each in DisksWithoutRule(rules, known, alone=alone).findings(found)]


def test_a_partition_needs_a_rule_for_itself_or_its_lun(machine):
    assert named(machine, "sda1") == named(machine, "sda1", rule(f"{A}/p2")) == [f"{A}/p1"]
    assert named(machine, "sda1", rule(f"{A}/p1")) == named(machine, "sda1", rule(A)) == []
    assert named(machine, "sda", rule(f"{A}/p1")) == [A]


def test_each_disk_below_a_stack_needs_a_rule(machine):
    machine.md(0, bytes(16), "sda1", "dm-0")
    machine.dm(1, "plain", "CRYPT-LUKS2-1-plain", "md0")
    machine.dm(2, "vg-db", lv_uuid("1"), "dm-1")
    assert named(machine, "dm-2") == named(machine, "dm-2", rule("vg:vg")) == [f"{A}/p1", B]
    assert named(machine, "dm-2", rule(A)) == [B]
    assert named(machine, "dm-2", rule(A) + rule(B)) == []


def test_a_partition_of_a_multipath_map_is_named_once(machine):
    machine.dm(1, "mpathb-part1", f"part1-mpath-3{B[6:]}", "dm-0")
    assert named(machine, "dm-1") == [f"{B}/p1"]


def test_a_partition_in_a_volume_stands_for_the_disk_below(machine):
    machine.dm(1, "vg-db", lv_uuid("1"), "sda1")
    machine.dm(2, "vg-db1", f"part1-{lv_uuid('1')}", "dm-1")
    machine.dm(3, "plain", "CRYPT-LUKS2-1-plain", "dm-1")
    assert named(machine, "dm-2") == named(machine, "dm-3") == [f"{A}/p1"]


def test_a_volume_of_drbd_needs_the_rule_and_its_disk_needs_none(machine):
    machine.virtual("drbd0", "147:0")
    machine.stack("drbd0", "sda")
    (minors := machine.root / "sys/kernel/debug/drbd/minors").mkdir(parents=True)
    (minors / "0").symlink_to("../resources/db/volumes/0")
    assert named(machine, "drbd0") == ["drbd-db_0"]
    assert named(machine, "drbd0", rule("drbd-db_0")) == []


@pytest.mark.parametrize(("default", "is_open"), [("deny", False), ("lease", False), ("allow", True)])
def test_a_disk_that_the_defaults_guard_is_not_named(machine, default, is_open):
    policy = f'[defaults]\nmulti_attached = "{default}"\n'
    assert named(machine, "sda", policy, seen=True, alone=False) == [A] * is_open


def test_a_disk_of_the_system_is_not_named(machine):
    assert named(machine, "sda", system="holds /") == []


def test_a_disk_that_looks_local_is_named_only_if_something_shows_that_such_disks_are_shared(machine):
    guarded, permit = rule("virtio-two"), '[defaults]\nmulti_attached = "allow"\n'
    assert named(machine, "vda") == named(machine, "vda", rule("virtio-two", more="multi_attached = false")) == []
    assert named(machine, "vda", guarded, alone=False) == []
    assert named(machine, "vda", guarded) == named(machine, "vda", permit, seen=True, alone=False) == ["virtio-one"]


def test_a_rule_that_exempts_one_type_of_filesystem_hides_no_disk(machine):
    exempt = '[[rule]]\nid = "x"\non = ["mount"]\nmode = "off"\n'
    assert named(machine, "sda", exempt + 'match.fstype = "vfat"\n') == [A]
    assert named(machine, "sda", exempt + 'match.fstype = "vfat"\nmatch.device = "wwn-*"\n') == [A]
    assert named(machine, "sda", exempt + f'match.device = "{A}"\n') == []
