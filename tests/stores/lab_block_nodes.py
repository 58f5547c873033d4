# SPDX-License-Identifier: GPL-2.0-or-later
"""Nodes without a kernel that judge opens of one block volume, on a real API server. Files stand in for a kubelet."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import lab_node
from lab_cluster import until
from lab_court import Court, entry
from lab_node import SECOND, B, disk
from released_versions import V0_2B, unpacked

from enforcer.daemon.devices.guard.passive_maps import PassiveMaps
from enforcer.daemon.kubernetes.driver_maps import DriverMapStage
from enforcer.daemon.kubernetes.pod_stage import PodStage
from enforcer.daemon.kubernetes.shared_writers import SharedWriters
from enforcer.daemon.requests.judge import NO_PODS
from enforcer.daemon.requests.stages import resolver
from enforcer.daemon.usage.temporary_flags import TemporaryReadOnlyFlags
from enforcer.storage.usage import kubelet_mounts
from enforcer.stores.kubernetes.workloads.pods import PodLookup

DEVICES = "/var/lib/kubelet/plugins/kubernetes.io/csi/volumeDevices"


class BlockNode:
    """It sees the LUN ``B`` as sdb. ``member`` has its store and its session."""

    def __init__(self, cluster, member, monkeypatch):
        self.member = member
        self.name = member.holder.node
        self._cluster = cluster
        self._monkeypatch = monkeypatch
        self._binds = {}  # by the pod's uid: the path, and the name of the device
        self.node = lab_node.Node(Path(cluster.where) / f"root-of-{self.name}", member.store)
        self.node.add(disk(SECOND, "sdb", B))
        monkeypatch.setattr(kubelet_mounts, "_device_number", self._number)
        monkeypatch.setattr(resolver, "find_companions", Court(self.node).companions)
        lab_node.refuse_at_once(monkeypatch)
        self._write_mounts()
        self.start()

    @staticmethod
    def _number(root, name):
        return lab_node.DevNum.parse(Path(f"{root}{name.decode()}").read_text())

    def start(self):
        """Make the parts of a daemon."""
        node = self.node
        store = node.store = self.member.store
        self._monkeypatch.setattr(lab_node, "ME", self.member.holder)
        node.build()
        self.pods = PodLookup(store.api, self.name)
        flags = TemporaryReadOnlyFlags(
            node.devices.catalogue, node.leases.uses, node.leases.readers, node.disks, node.sysfs
        )
        stage = PodStage(self.pods.find, node.devices.catalogue, flags, node.disks)
        self.writers = SharedWriters(self.pods, store.questions, node.devices.catalogue, node.leases, node.disks)
        passive = PassiveMaps(node.devices, node.current, node.disks)
        maps = DriverMapStage(self.pods, passive, node.devices.catalogue, node.leases, node.disks)
        self.court = Court(
            node,
            pods=replace(NO_PODS, recognise=stage.recognise, share=stage.share, join=self.writers.join, load=maps.load),
        )

    def write(self, path, content):
        (file := self.node.sysfs / path).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content)

    def _write_mounts(self):
        lines = (f"30 20 0:5 /{name} {path} rw - devtmpfs udev rw\n" for path, name in self._binds.values())
        self.write("proc/self/mountinfo", "".join(lines))

    async def schedule(self, pod, claim="vm", *, read_only=False):
        """Create a pod, and return its uid once this node can read its claim."""
        uid = self._cluster.pod(pod, self.name, claim, read_only=read_only)
        await until(lambda: self.pods.find([f"{DEVICES}/pv-{claim}/dev/{uid}"]))
        return uid

    def bind(self, uid, claim="vm", dev=SECOND):
        name = self.node.there[dev].name
        self.write(f"dev/{name}", str(dev))
        self._binds[uid] = f"{DEVICES}/pv-{claim}/dev/{uid}", name
        self._write_mounts()

    def loop(self, uid, *, read_only=False):
        self.write(f"sys/block/loop-{uid}/ro", f"{int(read_only)}\n")
        self.write(f"sys/block/loop-{uid}/loop/backing_file", self._binds[uid][0] + "\n")

    def unmap(self, uid):
        shutil.rmtree(self.node.sysfs / f"sys/block/loop-{uid}", ignore_errors=True)
        del self._binds[uid]
        self._write_mounts()

    async def judge(self, asked=None):
        """The verdict about a request, by default an open of sdb for writing."""
        self.intent, verdict = await self.court.judging(asked or entry())
        self.node.leases.acquirer.end_permit(5)
        return verdict

    async def map(self, uid, claim="vm", dev=SECOND):
        """Do the kubelet's steps for a pod, and return the verdict about the open of its loop device."""
        self.bind(uid, claim, dev)
        self.write(f"proc/{entry().tid}/cmdline", f"losetup\0-f\0{self._binds[uid][0]}\0")
        verdict = await self.judge(entry(dev=dev))
        self.write(f"proc/{entry().tid}/cmdline", "")
        if verdict.token:
            self.loop(uid)
            self.node.count(dev, uses=1)
        return verdict

    async def run(self, pod):
        """Start a pod that must get the shared lease, and return its uid."""
        uid = await self.schedule(pod)
        verdict = await self.map(uid)
        assert verdict.shared, verdict
        return uid

    @asynccontextmanager
    async def answering(self):
        async def rounds():
            while True:
                await self.writers.answer()
                await asyncio.sleep(0.1)

        task = asyncio.create_task(rounds())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])


def released_source(cluster, version=V0_2B):
    """Unpack the code and the manifest of a released version, once for each test."""
    return unpacked(version, cluster.where)


@asynccontextmanager
async def released_node(cluster, name, ttl_s=600, version=V0_2B):
    """Start a process of that version. The result asks it a question of released_kubernetes_node.py."""
    code = released_source(cluster, version)
    program = Path(__file__).parents[0] / "released_kubernetes_node.py"
    access = cluster.access_of(name)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-S", "-P", program, *access.endpoints, access.ca, access.cert, name, cluster.where / name),
        str(ttl_s),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(code)},
    )

    async def ask(*question):
        process.stdin.write(json.dumps(question).encode() + b"\n")
        return json.loads(await process.stdout.readline())

    try:
        assert json.loads(await process.stdout.readline()).startswith(str(code)), "it runs its own code"
        yield ask
    finally:
        process.stdin.close()
        await process.wait()
