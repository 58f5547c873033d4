# SPDX-License-Identifier: GPL-2.0-or-later
"""The cluster gets a new certificate authority, in the steps of Kubernetes' manual. Setup has copied the old one."""

from __future__ import annotations

import asyncio

import pytest
import trustme
from lab_asking import play
from lab_kubelet import JoinedNode, encoded
from lab_kubernetes import KubernetesCluster, refused

from enforcer.linux.files import atomic_file
from enforcer.model.lease import Holder, LeaseStatus
from enforcer.stores.http import tls
from tools.lab.kubernetes.control_plane import ControlPlane


@pytest.fixture
def own_cluster(control_plane, tmp_path):
    plane = ControlPlane(tmp_path / "plane")
    try:
        plane.start()
        plane.apply_manifest()
        yield KubernetesCluster("kubernetes", tmp_path, plane=plane, ttl_s=600)
    finally:
        plane.stop()


@pytest.mark.soak
def test_setup_renews_the_copy_and_the_nodes_keep_their_sessions_and_leases(own_cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(tls, "REFRESH_INTERVAL_S", 0)
    plane, authority = own_cluster.plane, trustme.CA()
    old, new = plane.ca.read_bytes(), authority.cert_pem.bytes()
    machines = {
        name: JoinedNode(tmp_path / f"root-{name}", plane.url, old, plane.kubelet_identity(name).read_bytes())
        for name in ("in-time", "too-late")
    }

    def trust(before, now):
        atomic_file.write(plane.ca, now)
        for machine in machines.values():
            machine.change(encoded(before), encoded(now))

    def sign_anew():
        plane.kill()
        plane.authority = authority
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(plane.workdir / "server.pem")
        plane._tls.load_verify_locations(plane.ca)
        plane._tls.load_cert_chain(plane.identity("admin", "system:masters"))
        for name, machine in machines.items():
            atomic_file.write(machine.pem.resolve(), plane.kubelet_identity(name).read_bytes(), mode=0o600)
        restart()

    def restart():
        plane.kill()
        plane.start()
        plane.wait_for_manifest()

    async def set_up(c, name):
        """Setup restarts both daemons."""
        assert "wrote" in await asyncio.to_thread(machines[name].set_up)
        c.nodes.append(node := await c.on_kubernetes(Holder(name, "boot", "s"), machines[name].chosen().store))
        return node, [(str(lease.resource), lease.token) for lease in await node.store.adopt()]

    async def scenario(c):
        (early, _), (late, _) = [await set_up(c, name) for name in machines]
        a, b = await early.must_take("a"), await late.must_take("b")

        trust(old, old + new)
        early, adopted = await set_up(c, "in-time")
        assert adopted == [("a", a.token)]
        await asyncio.to_thread(sign_anew)
        await early.session.renew(budget_s=30)
        assert "too-late" in refused(await early.take("b"))
        cut_off = await late.take("c")
        assert "not signed by an authority" in refused(cut_off, LeaseStatus.UNKNOWN)
        assert "rotated, run enforcer setup --kubernetes again" in cut_off.remedy

        trust(old + new, new)
        await asyncio.to_thread(restart)
        for name, lease in (("in-time", ("a", a.token)), ("too-late", ("b", b.token))):
            node, adopted = await set_up(c, name)
            assert adopted == [lease]
            await node.must_take(f"new-{name}")
        assert c.names("storestates") == []

    play(own_cluster, scenario)
