# SPDX-License-Identifier: GPL-2.0-or-later
"""A real etcd works, while one of its endpoints or certificates is about to fail the cluster."""

import asyncio
from dataclasses import replace

import pytest
from lab_tls import Pki
from lab_waiting import LONG_S

from enforcer.cli.doctor import node_checks
from enforcer.frontend.control_client import ControlClient
from enforcer.settings import StoreKind, StoreSettings
from enforcer.stores.etcd.connection import endpoints
from tests.stores.etcd.test_etcd_setup import Host
from tools.lab import pace
from tools.lab.servers.etcd import EtcdServer
from tools.lab.servers.ports import free_ports


@pytest.fixture
def server(tmp_path):
    made = EtcdServer(tmp_path, 1, election_ms=100)
    yield made
    made.stop()


def test_an_endpoint_is_a_finding_after_a_while_unless_all_are_down(server, etcd, monkeypatch):
    def down():
        asyncio.run(watch.refresh())
        return [each.subject for each in watch.findings()]

    server.start()
    wrong = [f"http://127.0.0.1:{free_ports(1)[0]}", etcd.command[etcd.command.index("--listen-peer-urls") + 1]]
    store = StoreSettings(StoreKind.ETCD, endpoints=(server.url, *wrong))
    watch = endpoints.EndpointWatch(lambda: store)
    assert down() == down() == []
    monkeypatch.setattr(endpoints, "_DOWN_S", 0)
    assert down() == wrong
    store = replace(store, endpoints=store.endpoints[:2])
    assert [each.subject for each in watch.findings()] == wrong[:1]
    server.kill()
    assert down() == []


def test_setup_status_and_doctor_name_the_certificates_that_expire_and_doctor_a_dead_endpoint(server, tmp_path):
    def expiring():
        found = ControlClient(node.socket).ask("status")["findings"]
        return {each["subject"] for each in found if each["code"] == "certificate-expires"}

    node = Host(tmp_path / "node", "node-1")
    pki = Pki(node.root / "etc/pki")
    (port,) = server.offer_tls(*pki.issue("member", "127.0.0.1", days=1))
    cert, key = pki.issue("node", "node.example", days=1)
    url, dead = (f"https://127.0.0.1:{each}" for each in (port, *free_ports(1)))
    server.start()
    try:
        said = node.set_up("--cluster", "a", "--new", "--etcd", url, dead, "--ca", pki.ca, "--cert", cert, "--key", key)
        assert f"{cert} expires on" in said
        pace.until(LONG_S, lambda: expiring() == {str(cert), url}, expiring)
        warned = " ".join(
            x.sentence for x in node_checks.check(node.file, ControlClient(node.socket)) if x.ok and x.remedy
        )
        assert all(part in warned for part in (f"{cert} expires", f"{url} expires", f"{dead} does not answer"))
        pki.issue("node", "node.example", days=90)
        assert expiring() == {url}
    finally:
        node.stop()
