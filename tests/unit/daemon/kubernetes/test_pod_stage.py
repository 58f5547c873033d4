# SPDX-License-Identifier: GPL-2.0-or-later
"""A claim decides whether nodes share its disk, and a lease names its pod. The API server's part is a dict here."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_court import LOCAL, entry, mount, refuses
from lab_node import ME, SAN, SECOND, B, run

from enforcer.audit import record
from enforcer.audit.read.view import AuditRecord
from enforcer.cli.views import record_text
from enforcer.daemon.kubernetes.pod_notes import PodNotes
from enforcer.daemon.kubernetes.pod_stage import PodStage
from enforcer.daemon.requests.judge import NO_PODS
from enforcer.daemon.usage import temporary_flags
from enforcer.daemon.usage.temporary_flags import TemporaryReadOnlyFlags
from enforcer.kernel.abi import AskFlag
from enforcer.model.disks.resource import Mode
from enforcer.model.intent import Effect
from enforcer.model.workload import Pod, Workload
from enforcer.policy.rules import RuleMode
from enforcer.storage.usage import kubelet_mounts
from tools.rig.disks import Does

PATH = "/var/lib/kubelet/plugins/kubernetes.io/volume"
DB = Workload((Pod("shop", "db", "1"),), "shop/data")


class Kubelet:
    slow = False

    def __init__(self, court, monkeypatch):
        self.node = node = court.node
        self.workloads, self.asked, self._ro = {}, [], node.sysfs / "sys/dev/block" / str(SECOND) / "ro"
        node.disks.first[Does.SETRO, SECOND] = lambda: self._ro.write_text("1\n")
        node.disks.first[Does.SETRW, SECOND] = lambda: self._ro.write_text("0\n")
        monkeypatch.setattr(
            kubelet_mounts, "_device_number", lambda _root, name: SECOND if name == b"/dev/sdb" else None
        )
        monkeypatch.setattr(temporary_flags, "boot_ns", node.now)
        self._ro.write_text("0\n")
        self.mounts()
        self.flags = self.new_flags()
        self.stage = PodStage(self.find, node.devices.catalogue, self.flags, node.disks)
        court.pods = replace(NO_PODS, recognise=self.stage.recognise, share=self.stage.share, probe=self.stage.probe)

    def new_flags(self):
        node = self.node
        return TemporaryReadOnlyFlags(
            node.devices.catalogue, node.leases.uses, node.leases.readers, node.disks, node.sysfs
        )

    async def find(self, paths):
        self.asked.append(paths)
        if self.slow and PATH in paths:
            raise TimeoutError
        return next((self.workloads[path] for path in paths if path in self.workloads), None)

    def claim(self, mode, *, block=False):
        self.workloads[PATH] = replace(DB, modes=frozenset({mode}), block=block)

    def mounts(self, *lines):
        self.write("self/mountinfo", "".join(f"30 20 {line}\n" for line in lines))

    def bind(self):
        self.mounts(f"0:5 /sdb {PATH} rw - devtmpfs udev rw")

    def write(self, name, content):
        (file := self.node.sysfs / "proc" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content)

    @property
    def read_only(self):
        return self._ro.read_text() == "1\n"

    @property
    def modes(self):
        return [lease.mode for (_, holder), lease in self.node.store.records.items() if holder == ME.node]


@pytest.fixture
def kubelet(court, monkeypatch):
    return Kubelet(court, monkeypatch)


def staged(flags=0):
    return mount(target=PATH.encode(), flags=flags)


@pytest.mark.parametrize("told_by", ["the target", "the arguments"])
def test_lease_and_record_name_pod_and_claim(court, node, kubelet, told_by):
    kubelet.claim("ReadWriteOnce")
    kubelet.write(f"{entry().tid}/cmdline", f"mount\0/dev/sdb\0{PATH}\0" if told_by == "the arguments" else "")
    intent, verdict = court.judge(staged() if told_by == "the target" else mount(target=b""))
    assert node.store.facts[-1].items() >= {"pod": "shop/db", "claim": "shop/data"}.items()
    written = record.build(record.Origin("node-1", "boot"), intent, verdict)
    assert (written["pod"], written["claim"]) == ("shop/db", "shop/data")
    assert ("pod", "shop/db, with the claim shop/data") in record_text.explain(AuditRecord.from_json(written)).rows


def test_an_unguarded_disk_costs_no_question(court, kubelet):
    assert court.judge(mount(LOCAL, target=PATH.encode()))[1].effect is Effect.PERMIT
    assert kubelet.asked == []


def test_a_read_only_mount_of_a_read_only_many_claim_is_a_reader_and_leaves_the_disk_writable(court, node, kubelet):
    kubelet.claim("ReadOnlyMany")
    node.store.hold(B, mode=Mode.PR)
    assert court.judge(staged(AskFlag.READ_ONLY))[1].reader
    assert (kubelet.modes, kubelet.read_only) == ([Mode.PR], True)
    node.count(SECOND, uses=1)
    node.leases.acquirer.end_permit(5)
    node.pass_s(600)
    run(kubelet.flags.clear_unused())
    assert kubelet.read_only
    node.count(SECOND, uses=0)
    node.leases.readers.forget_unused()
    run(kubelet.new_flags().clear_unused())  # also in the next daemon
    assert not kubelet.read_only


def test_a_writer_right_after_a_refused_reader_finds_the_disk_writable(court, node, kubelet):
    kubelet.claim("ReadOnlyMany")
    node.store.hold(B)
    assert refuses(court.judge(staged(AskFlag.READ_ONLY))[1])
    node.store.records.clear()
    assert court.judge(mount())[1].effect is Effect.PERMIT
    assert (kubelet.modes, kubelet.read_only) == ([Mode.EX], False)


def test_the_flag_of_an_administrator_stays(court, node, kubelet):
    kubelet.claim("ReadOnlyMany")
    node.disks.does(Does.SETRO, SECOND)
    court.judge(staged(AskFlag.READ_ONLY))
    node.leases.acquirer.end_permit(5)
    node.leases.readers.forget_unused()
    node.pass_s(600)
    run(kubelet.flags.clear_unused())
    assert kubelet.read_only


@pytest.mark.parametrize("case", ["writable", "ReadWriteOnce", "ReadWriteMany", "in use", "audit", "no claim"])
def test_every_other_mount_is_exclusive_and_sets_no_flag(court, node, kubelet, case):
    if case != "no claim":
        kubelet.claim(case if case.startswith("Read") else "ReadOnlyMany")
    node.count(SECOND, uses=int(case == "in use"))
    if case == "audit":
        court.rules(replace(SAN, mode=RuleMode.AUDIT))
    court.judge(staged(0 if case == "writable" else AskFlag.READ_ONLY))
    assert (kubelet.modes, kubelet.read_only) == ([Mode.EX], False)


@pytest.mark.parametrize("mode", ["ReadWriteMany", "ReadOnlyMany"])
def test_nodes_open_a_block_volume_together_if_its_claim_says_so(court, node, kubelet, mode):
    kubelet.claim(mode, block=True)
    kubelet.bind()
    node.store.hold(B, mode=Mode.CW)
    intent, verdict = court.judge(entry())
    assert (verdict.effect, verdict.shared, kubelet.modes) == (Effect.PERMIT, True, [Mode.CW])
    assert record.build(record.Origin("node-1", "boot"), intent, verdict)["mode"] == "CW"
    assert kubelet.read_only == (mode == "ReadOnlyMany")
    assert node.looked() == [], "the marks on it are the pods' own"
    assert run(kubelet.stage.terms_for_existing_use(node.there[SECOND])).mode is Mode.CW


def test_a_read_only_block_volume_that_was_open_before_the_gate_is_shared_and_stays_read_only(court, node, kubelet):
    kubelet.claim("ReadOnlyMany", block=True)
    kubelet.bind()
    node.count(SECOND, uses=1)
    assert run(kubelet.stage.terms_for_existing_use(node.there[SECOND])).mode is Mode.CW
    node.count(SECOND, uses=0)
    court.judge(mount())
    assert kubelet.read_only


@pytest.mark.parametrize("case", ["ReadWriteOnce", "only the caller says so", "a mount"])
def test_every_other_use_of_a_block_volume_is_exclusive(court, node, kubelet, case):
    kubelet.claim(case if case == "ReadWriteOnce" else "ReadWriteMany", block=True)
    kubelet.write(f"{entry().tid}/cmdline", f"dd\0{PATH}\0")
    if case != "only the caller says so":
        kubelet.bind()
    node.store.hold(B, mode=Mode.CW)
    assert refuses(court.judge(staged() if case == "a mount" else entry())[1])


@pytest.mark.parametrize("mode", list(Mode))
def test_a_kubelet_can_see_that_its_node_has_released_while_another_has_the_volume(court, node, kubelet, mode):
    node.store.hold(B, mode=mode)
    reads = AskFlag.READ_ONLY | AskFlag.EXCLUSIVE
    verdict = court.judge(entry(comm=b"kubelet", flags=reads))[1]
    assert (verdict.effect, verdict.commands_only, kubelet.modes) == (Effect.PERMIT, True, [])
    assert refuses(court.judge(entry(comm=b"kubelet", flags=AskFlag.EXCLUSIVE))[1])
    assert refuses(court.judge(entry(comm=b"kubelet", flags=AskFlag.READ_ONLY))[1])  # an open for ioctls
    assert refuses(court.judge(entry(comm=b"mkfs.ext4", flags=reads))[1])
    assert refuses(court.judge(mount(comm=b"kubelet", flags=AskFlag.READ_ONLY))[1])


def test_a_kubelet_can_see_that_also_for_a_disk_that_gets_no_lease(court, node, kubelet, monkeypatch):
    monkeypatch.setattr(type(node.devices.table), "double_use_reason", lambda *_: "two nodes use it")
    assert refuses(court.judge(entry())[1])
    assert court.judge(entry(comm=b"kubelet", flags=AskFlag.READ_ONLY | AskFlag.EXCLUSIVE))[1].commands_only


def test_a_claim_that_is_reported_too_late_gets_no_exclusive_lease_instead(court, kubelet):
    kubelet.slow = True
    assert refuses(court.judge(staged())[1])
    assert kubelet.modes == []
    assert court.judge(mount())[1].effect is Effect.PERMIT, "a mount of the node's own has no claim to wait for"


def test_a_lease_follows_its_pods_and_keeps_the_name_of_one_that_is_gone(court, node, kubelet):
    noted = []

    async def note(resources, facts):
        noted.append((resources, facts["pod"]))

    notes = PodNotes(kubelet.find, note, node.devices.catalogue, node.leases, node.disks)
    court.judge(mount())
    for pod in ("db", "db", "next", "deleted"):
        kubelet.mounts(f"{SECOND} / {PATH}/{pod} rw - ext4 /dev/sdb rw")
        kubelet.workloads = {f"{PATH}/{name}": Workload((Pod("shop", name, name),)) for name in ("db", "next")}
        run(notes.run_once())
    assert noted == [([B], "shop/db"), ([B], "shop/next")]
