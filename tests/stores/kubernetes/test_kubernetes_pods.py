# SPDX-License-Identifier: GPL-2.0-or-later
"""With the kubelet's permissions, a node finds the pod and the claim behind a path, and tells a refused pod why."""

from __future__ import annotations

import asyncio
import hashlib

import pytest
from lab_asking import play
from lab_cluster import until
from lab_kubernetes import DEFAULT

from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Caller, Effect, Intent, Source, Verdict
from enforcer.model.lease import Claim
from enforcer.model.workload import Pod, Workload
from enforcer.stores.kubernetes.workloads import events
from enforcer.stores.kubernetes.workloads.events import PodEventWriter
from enforcer.stores.kubernetes.workloads.pods import PodLookup

CSI = "/var/lib/kubelet/plugins/kubernetes.io/csi"
STAGED = f"{CSI}/san.example/{hashlib.sha256(b'handle-data').hexdigest()}/globalmount"


def by_csi(name):
    return {"csi": {"driver": "san.example", "volumeHandle": f"handle-{name}"}}


@pytest.fixture(autouse=True)
def patient_search(monkeypatch):
    monkeypatch.setattr("enforcer.stores.kubernetes.workloads.pods.FIND_S", 30)


async def found(pods, *paths):
    """The server's cache and its authoriser learn of a new pod a moment later."""
    await until(lambda: pods.find(paths))
    return await pods.find(paths)


def test_each_volume_of_a_pod_has_its_own_claim_and_modes(kubernetes):
    async def scenario(c):
        c.claim("data", by_csi("data"))
        c.claim("vm", by_csi("vm"), "ReadWriteMany", "Block")
        c.pod("elsewhere", "node-2", "data")
        uid = c.pod("db", "node-1", "missing", "data", "vm")
        pods, db = PodLookup((await c.boot("node-1")).store.api, "node-1"), (Pod("default", "db", uid),)
        assert await found(pods, "-t", "ext4", STAGED) == Workload(db, "default/data", frozenset({"ReadWriteOnce"}))
        block = await found(pods, f"{CSI}/volumeDevices/pv-vm/dev/{uid}")
        assert block == Workload(db, "default/vm", frozenset({"ReadWriteMany"}), block=True)
        assert await pods.find([f"{CSI}/volumeDevices/pv-other/dev/{uid}"]) is None

    play(kubernetes, scenario)


def test_only_a_new_path_of_the_kubelet_costs_a_request(kubernetes):
    async def scenario(c):
        c.claim("vm", by_csi("vm"), "ReadWriteMany", "Block")
        bound = f"{CSI}/volumeDevices/pv-vm/dev/{c.pod('vm', 'node-1', 'vm')}"
        node = await c.boot("node-1")
        pods = PodLookup(node.store.api, "node-1")
        workload, wire = await found(pods, bound), c.wire(node)
        assert (await pods.find([bound]), await pods.find(["/srv/pv-vm"]), wire.requests) == (workload, None, [])

    play(kubernetes, scenario)


def test_a_slow_api_server_does_not_pass_for_a_missing_claim(kubernetes, monkeypatch):
    monkeypatch.setattr("enforcer.stores.kubernetes.workloads.pods.FIND_S", 0.1)

    async def scenario(c):
        node = await c.boot("node-1")
        c.wire(node).fate = lambda *_: asyncio.Event().wait()
        with pytest.raises(TimeoutError):
            await PodLookup(node.store.api, "node-1").find([STAGED])

    play(kubernetes, scenario)


def test_a_refused_pod_gets_one_event_that_names_the_holder_and_counts_the_tries(kubernetes, monkeypatch):
    monkeypatch.setattr(events, "PAUSE_S", 0)
    disk = ResourceId("wwn-0xa")

    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        await one.store.acquire(frozenset({Claim(disk)}), {"pod": "default/old"}, budget_s=30)
        await one.crash()
        denied = await two.take(disk.lun)
        workload = Workload((Pod("default", "new", c.pod("new", "node-2")),), "default/data")
        device = Device(DevNum(8, 0), "sda", (disk,), ())
        intent = Intent(1, UseKind.MOUNT, Caller(1, 1, 0, "mount"), device=device, workload=workload)
        verdict = Verdict(
            Effect.REFUSE, 16, Source.STORE, denied.reason, blocking=denied.blocking, remedy=denied.remedy
        )
        teller = PodEventWriter(two.store.api, "node-2")
        running = asyncio.create_task(teller.run())

        async def counted(count):
            return [event["count"] for event in c.admin("GET", f"{DEFAULT}/events")["items"]] == [count]

        teller.on_verdict(intent, Verdict(Effect.PERMIT, 0, Source.STORE, "the lease is held here"))
        for count in (1, 2):
            teller.on_verdict(intent, verdict)
            await until(lambda count=count: counted(count))
        running.cancel()
        shown = c.plane.kubectl("describe", "pod", "new")
        assert "DiskLeaseRefused" in shown
        assert "Disk wwn-0xa of claim default/data is refused: stranded: node-1 " in shown
        assert "(pod default/old); once node-1 is switched off: kubectl taint node node-1 " in shown

    play(kubernetes, scenario)
