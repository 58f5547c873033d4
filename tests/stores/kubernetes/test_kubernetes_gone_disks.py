# SPDX-License-Identifier: GPL-2.0-or-later
"""A monitoring pod keeps a copy of a volume's mount. The successor is told so, and starts once the disk is deleted."""

from __future__ import annotations

from lab_asking import play
from lab_gone import Host, without_delay
from lab_kubernetes import refused

from enforcer.daemon.kubernetes.pod_notes import PodNotes
from enforcer.daemon.leases.holdings import Holdings
from enforcer.daemon.leases.release.kept_leases import KeptLeases
from enforcer.model.disks.resource import UseKind
from enforcer.model.intent import Caller, Effect, Intent, Source, Verdict
from enforcer.model.lease import Granted
from enforcer.stores.kubernetes.workloads.events import message
from enforcer.stores.kubernetes.workloads.pods import PodLookup


def test_the_event_names_the_process_that_keeps_a_mount_until_its_disk_is_deleted(kubernetes, tmp_path, monkeypatch):
    without_delay(monkeypatch)

    async def scenario(c):
        one = await c.boot("node-1")
        two = await c.boot("node-2")
        host = Host(tmp_path / "root", one.store, one.holder)
        host.disk("sda")
        host.start()
        device = host.device("sda")
        lun = device.resources[0].lun
        notes = PodNotes(
            PodLookup(one.store.api, "node-1").find,
            one.store.add_facts,
            host.devices.catalogue,
            host.leases,
            host.disks,
        )

        async def event():
            """Node-2 has heard nothing of what node-1 publishes, as if that were no neighbour."""
            await host.leftovers.run_once()
            await notes.run_once()
            assert await host.held() == 1
            denied = await two.take(lun)
            reason = KeptLeases(Holdings()).explain(refused(denied), denied.blocking)
            intent = Intent(1, UseKind.MOUNT, Caller(1, 1, 0, "mount"), device=device)
            return message(intent, Verdict(Effect.REFUSE, 16, Source.STORE, reason, blocking=denied.blocking))

        await host.use(device, "sda", facts={"pod": "default/old", "claim": "default/data"})
        assert "default/old" in await event()

        await host.leak("sda")
        host.write(host.dirs["sda"] / "device/state", "offline\n")
        said = await event()
        assert "node_exporter (pid 77) still has a copy of the mount" in said and "default/old" not in said
        host.process(1, "systemd", 1, "sda")
        assert "node_exporter" not in await event()

        host.delete("sda")
        assert await host.held() == 0
        assert isinstance(await two.take(lun), Granted)

    play(kubernetes, scenario)
