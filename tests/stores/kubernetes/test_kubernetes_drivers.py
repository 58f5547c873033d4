# SPDX-License-Identifier: GPL-2.0-or-later
"""The calls of CSI drivers pass the daemon's stages on two nodes without a kernel, which share a real API server."""

from __future__ import annotations

import asyncio
import hashlib
from dataclasses import replace
from functools import partial

import pytest
from lab_asking import play
from lab_cluster import until
from lab_court import Court, entry, mount, refuses
from lab_kubernetes import DEFAULT
from lab_node import SAN, SECOND, B, disk, make_node
from lab_snapshot import Snapshot

from enforcer.daemon.kubernetes.claim_notes import ClaimNotes
from enforcer.daemon.kubernetes.refused_pods import RefusedPods
from enforcer.daemon.requests.stages import resolver
from enforcer.kernel.abi import AskFlag
from enforcer.model.disks.resource import DevNum, Mode
from enforcer.storage.filesystems.companions import Companions
from enforcer.stores.kubernetes.workloads import events
from enforcer.stores.kubernetes.workloads.events import PodEventWriter
from enforcer.stores.kubernetes.workloads.pods import PodLookup

HANDLE = "0001-5d1c0f8e7a9b4c21"
PLUGINS = "/var/lib/kubelet/plugins"
STAGED = f"{PLUGINS}/kubernetes.io/csi/san.example/{hashlib.sha256(HANDLE.encode()).hexdigest()}/globalmount"
CRYPT = DevNum(253, 4)
FSCK = entry(comm=b"fsck.ext4")


class Machine(Snapshot):
    """The parts for pods, joined as in the daemon. Only the Events have their loop."""

    def __init__(self, node, name, store):
        node.store = store
        node.build()
        self.pods = PodLookup(store.api, name)
        super().__init__(Court(node), self.pods.find, STAGED)
        self.court.rules(SAN, deadline_s=120)
        self.events = PodEventWriter(store.api, name)
        self.notes = ClaimNotes(self.pods.pending_volumes, store.add_facts, node.leases)
        self.refused = RefusedPods(
            self.pods.pending_volumes, store.leases, partial(self.events.on_verdict, by_path=False)
        )
        self.writing = asyncio.create_task(self.events.run())

    async def sees(self, *pods):
        """The server's cache and its authoriser learn of a change a moment later."""

        async def seen():
            return {workload.pods[0].name for _, workload in await self.pods.pending_volumes()} == set(pods)

        await until(seen)

    async def call(self, request, *arguments):
        (place := self.node.sysfs / f"proc/{request.tid}").mkdir(parents=True, exist_ok=True)
        (place / "cmdline").write_text("\0".join(arguments))
        intent, verdict = await self.court.judging(request)
        for part in (self.events, self.notes, self.refused):
            part.on_verdict(intent, verdict)
        await self.notes.run_once()
        await self.refused.run_once()
        return verdict

    async def read_staged(self, **more):
        return await self.call(mount(target=STAGED.encode(), flags=AskFlag.READ_ONLY, **more))

    async def end(self):
        self.node.leases.acquirer.end_permit(5)
        self.node.leases.readers.forget_unused()
        await self.node.leases.releaser.release_unused()


@pytest.fixture
def machines(tmp_path, monkeypatch):
    monkeypatch.setattr("enforcer.stores.kubernetes.workloads.pods.FIND_S", 30)
    monkeypatch.setattr(events, "PAUSE_S", 0)
    monkeypatch.setattr(resolver, "find_companions", lambda *_, **__: Companions(()))

    async def start(c, *modes):
        """The pod ``old`` on node-1 and the pod ``new`` on node-2 have the claim ``data``."""
        c.claim("data", {"csi": {"driver": "san.example", "volumeHandle": HANDLE}}, *modes)
        made = []
        for name, pod in (("node-1", "old"), ("node-2", "new")):
            c.pod(pod, name, "data")
            made.append(Machine(make_node(tmp_path / f"disks-{name}", monkeypatch), name, (await c.boot(name)).store))
            await made[-1].sees(pod)
        return made

    return start


def told(c):
    return [(each["involvedObject"]["name"], each["message"]) for each in c.admin("GET", f"{DEFAULT}/events")["items"]]


async def event(c, words):
    """Wait for an Event with these words. Only the pod ``new`` may have any."""

    async def there():
        return any(words in message for _, message in told(c))

    await until(there)
    assert {pod for pod, _ in told(c)} == {"new"}
    return next(message for _, message in told(c) if words in message)


async def modes(machine):
    return {held.lease.holder.node: held.lease.mode for held in await machine.node.store.leases(B.lun)}


def test_two_nodes_that_start_together_read_a_snapshot_after_one_replay(kubernetes, machines):
    async def scenario(c):
        both = await machines(c, "ReadOnlyMany")
        for each in both:
            each.during_replay = lambda: [machine.unmounted() for machine in both]
        verdicts = await asyncio.gather(*(each.read_staged() for each in both))
        assert [verdict.reader for verdict in verdicts] == [True, True], verdicts
        assert [replay for each in both for replay in each.replays] == [(Mode.EX, False)]
        assert await modes(both[0]) == {"node-1": Mode.PR, "node-2": Mode.PR}

    play(kubernetes, scenario)


def test_an_event_says_why_a_journal_is_not_replayed(kubernetes, machines):
    async def scenario(c):
        one, two = await machines(c, "ReadOnlyMany")
        assert (await one.read_staged(options=b"norecovery")).reader
        assert refuses(await two.read_staged())
        said = await event(c, "by a reader (pod default/old) (its journal must be replayed)")
        assert "add norecovery to the mountOptions" in said and "blockdev" not in said
        assert two.replays == []

    play(kubernetes, scenario)


def test_the_veto_of_ext4_stops_the_replay_of_a_later_mount_but_not_of_the_same_snapshot(kubernetes, machines):
    async def scenario(c):
        one, two = await machines(c, "ReadOnlyMany")
        assert (await one.read_staged()).reader
        await one.end()
        two.mounted(count=2)  # by a machine without the package
        assert (await two.read_staged()).veto == "ext4-recovery"
        assert "enforcer veto clear /dev/sdb" in await event(c, "has mounted it since")
        assert two.replays == []
        await two.end()
        two.mounted(count=1)  # the array puts the snapshot back
        assert (await two.read_staged()).reader and len(two.replays) == 1

    play(kubernetes, scenario)


@pytest.mark.parametrize("driver", ["fsck first", "a place of its own", "LUKS"])
def test_the_lease_names_the_claim_and_only_the_waiting_pod_of_that_claim_is_notified(kubernetes, machines, driver):
    async def scenario(c):
        one, two = await machines(c)
        c.claim("other", {"csi": {"driver": "san.example", "volumeHandle": "other"}})
        c.pod("unrelated", "node-2", "other")
        c.pod("running", "node-2", "data")
        c.admin("PATCH", f"{DEFAULT}/pods/running/status", {"status": {"phase": "Running"}})
        await two.sees("new", "unrelated")
        assert (await one.call(FSCK, "fsck", "/dev/sdb")).token
        assert refuses(await two.call(FSCK, "fsck", "/mnt/other"))  # the lease has no claim yet
        if driver == "LUKS":
            one.node.add(disk(CRYPT, "dm-4", B, below=(SECOND,)))
        place = f"/var/lib/osd/mounts/{HANDLE}" if driver == "a place of its own" else STAGED
        assert (await one.call(mount(CRYPT if driver == "LUKS" else SECOND, target=b""), "mount", place)).token
        c.admin("DELETE", f"{DEFAULT}/pods/old?gracePeriodSeconds=0")

        await two.refused.run_once()

        said = await event(c, "Disk wwn-b of claim default/data is refused: in use on node-1 ")
        assert "(pod default/old); end default/old; if that is deleted already, node-1 has not released" in said

    play(kubernetes, scenario)


def test_a_name_finds_the_pod_of_a_disk_that_no_pod_holds_and_shares_nothing(kubernetes, machines):
    own_place = mount(target=f"{PLUGINS}/hpe.com/mounts/pv-data".encode(), flags=AskFlag.READ_ONLY)

    async def scenario(c):
        one, two = await machines(c, "ReadOnlyMany")
        await one.call(mount())
        assert refuses(await two.call(own_place))
        await event(c, "on node-1, this shows who has it: enforcer uses wwn-b")
        await one.end()
        assert not (await one.call(own_place)).reader
        assert refuses(await two.call(own_place))
        assert "blockdev" not in await event(c, "mounts in a place of its own, and that is exclusive")

    play(kubernetes, scenario)


def test_a_driver_that_stages_a_read_only_many_claim_writable_is_shown_the_mount_option(kubernetes, machines):
    async def scenario(c):
        one, two = await machines(c, "ReadOnlyMany")
        await one.call(mount(target=STAGED.encode()))
        assert refuses(await two.call(FSCK))
        await event(c, "for a CSI driver mountOptions: [ro] in its PersistentVolume")

    play(kubernetes, scenario)


@pytest.mark.parametrize("modes", [("ReadWriteMany", "Block"), ("ReadOnlyMany",), ("ReadWriteOnce",)], ids=" ".join)
def test_a_refused_cryptsetup_learns_that_nodes_cannot_share_luks_if_its_claim_is_for_many(kubernetes, machines, modes):
    async def scenario(c):
        one, two = await machines(c, *modes)
        await one.call(mount(target=STAGED.encode()))
        assert refuses(await two.call(entry(comm=b"cryptsetup")))
        said = await event(c, "end default/old; if that is deleted already")
        assert ("nodes cannot share a LUKS volume" in said) == modes[0].endswith("Many")
        assert "mountOptions" not in said

    play(kubernetes, scenario)


def test_many_refusals_without_a_pod_cost_three_lists_and_three_reads_of_the_lease(kubernetes, machines):
    async def scenario(c):
        one, two = await machines(c)
        await one.call(FSCK)
        intent, verdict = await two.court.judging(FSCK)
        for number in range(500):
            two.refused.on_verdict(replace(intent, id=number), verdict)
        wire = c.wire(c.nodes[-1])
        for _ in range(5):
            await two.refused.run_once()
        paths = [path for _, path in wire.requests]
        assert [sum(part in path for path in paths) for part in ("/pods", "/diskleases/")] == [3, 3]
        assert told(c) == []

    play(kubernetes, scenario)
