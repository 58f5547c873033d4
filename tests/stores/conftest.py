# SPDX-License-Identifier: GPL-2.0-or-later
"""A fresh store of each kind for every test, on one real etcd for all."""

from __future__ import annotations

import gc
import os
import re
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from lab_cluster import Cluster, EtcdServer, serve
from lab_engines import Engine, Etcd, EtcdMembers, External, Kubernetes, Sanlock, Sqlite
from lab_kubernetes import KubernetesCluster
from lab_sanlock import Disk, SanlockHosts
from lab_tls import Secured, secured

from enforcer.stores.etcd import conflict_board as etcd_board
from enforcer.stores.etcd import rosters as etcd_rosters
from enforcer.stores.etcd import session as etcd_session
from enforcer.stores.etcd import store as etcd_store
from enforcer.stores.etcd.connection import access as etcd_access
from enforcer.stores.external import peer as external_peer
from enforcer.stores.external import store as external_store
from enforcer.stores.http import tls as etcd_tls
from enforcer.stores.kubernetes.connection import api as kubernetes_api
from enforcer.stores.sanlock import joining as sanlock_joining
from enforcer.stores.sanlock import rosters as sanlock_rosters
from enforcer.stores.sanlock import store as sanlock_store
from enforcer.stores.sqlite import SqliteStore
from enforcer.util.errors import StoreUnavailable
from tools.lab import pace
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.kubernetes.programs import NoKubernetes
from tools.lab.process import prefer
from tools.lab.servers.etcd import EtcdServer as Members
from tools.test.suites import STARVED

PACE = pytest.StashKey[pace.Case]()
_LONGEST = "test_sanlock_death.py"  # it waits for over a minute, so it begins first


def late(error: BaseException) -> bool:
    """Only a time limit that was missed. A store is also unavailable if it is damaged, which no CPU excuses."""
    timed_out = isinstance(error, StoreUnavailable) and re.search(r"within [\d.]+ s", str(error)) is not None
    return timed_out or isinstance(error, pace.TooLate)


def pytest_configure(config: pytest.Config) -> None:
    """The servers keep times of their own (sanlock gives a disk one second), so they get a CPU before others."""
    prefer(os.getpid())
    config.addinivalue_line("markers", "thorough: takes long, so make test leaves it to CI")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[PACE] = pace.Case()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    if call.excinfo is not None and late(call.excinfo.value) and item.stash[PACE].starved():
        item.user_properties.append((STARVED, ""))  # tools/test/schedule.py runs its file once more, alone
    return (yield)


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A server that is there has answered by then, on any machine; tests of silence set limits of their own."""
    for module in (etcd_board, etcd_rosters, etcd_session, etcd_store, external_store, sanlock_rosters, sanlock_store):
        monkeypatch.setattr(module, "CALL_S", 30.0)
    for call in (SqliteStore._write, SqliteStore._read):
        monkeypatch.setattr(call, "__defaults__", (30.0,))
    for limit in ("CONNECT_S", "HUNG_S"):  # gfs_clusterd syncs a file before it answers, on a disk that all suites use
        monkeypatch.setattr(external_peer, limit, 30.0)
    monkeypatch.setattr(sanlock_joining, "POLL_S", 0.1)  # every case on sanlock waits for a join
    monkeypatch.setattr(kubernetes_api, "CALL_S", 30.0)
    monkeypatch.setattr(etcd_access, "LOGIN_TRY_S", 30.0)
    monkeypatch.setattr(etcd_tls, "REFRESH_WAIT_S", 30.0)


@pytest.fixture(scope="session")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    """One server for all tests; each test uses a cluster name of its own in it."""
    server = serve(tmp_path_factory.mktemp("etcd"))
    yield server
    server.go_on()
    server.kill()


@pytest.fixture
def own_etcd(tmp_path: Path) -> Iterator[EtcdServer]:
    """A server for one test that counts revisions or requests.

    On the common server, the session of an earlier test can expire at any moment, and that raises the revision.
    """
    server = serve(tmp_path)
    yield server
    server.kill()


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Members]:
    """Three members for the tests that hurt them. Fast elections keep them busy, so they end with the file."""
    members = Members(tmp_path_factory.mktemp("etcd3"), 3, election_ms=300)
    members.start()
    yield members
    members.stop()


@pytest.fixture
def members(three: Members) -> Iterator[Members]:
    """All three up and led at the beginning, whatever the test before has done to them."""
    three.resume()
    three.start()
    three.leader()
    yield three
    three.resume()


@pytest.fixture(scope="session")
def etcd_cert(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """A server that wants client certificates."""
    made = secured(tmp_path_factory.mktemp("etcd-cert"), client_cert=True)
    yield made
    made.server.kill()


@pytest.fixture(scope="session")
def etcd_password(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """A server on which authentication is enabled, for user and password over TLS."""
    made = secured(tmp_path_factory.mktemp("etcd-password"), user="node")
    yield made
    made.server.kill()


@pytest.fixture(scope="session")
def sanlock_hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SanlockHosts]:
    """Daemons for all tests; each test has a disk of its own."""
    hosts = SanlockHosts(tmp_path_factory.mktemp("sanlock"))
    yield hosts
    hosts.stop()


@pytest.fixture(scope="session")
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """One API server with the manifest, for all tests."""
    try:
        made = ControlPlane(tmp_path_factory.mktemp("kubernetes"))
    except NoKubernetes as missing:
        pytest.skip(str(missing))
    try:
        made.start()
        made.apply_manifest()
        yield made
    finally:
        made.stop()


@pytest.fixture
def kubernetes(control_plane: ControlPlane, tmp_path: Path) -> KubernetesCluster:
    """An empty store in a cluster without nodes and pods."""
    control_plane.start()
    control_plane.wipe("minions", "pods", "persistentvolumes", "persistentvolumeclaims", "events")
    return KubernetesCluster("kubernetes", tmp_path, plane=control_plane)


def _needs_kubernetes(item: pytest.Item) -> bool:
    given = getattr(getattr(item, "callspec", None), "params", {})
    return "control_plane" in item.fixturenames or "kubernetes" in (given.get("cluster"), given.get("engine"))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """make test needs no Kubernetes. Its cases stand together, so that few workers start an API server."""
    for item in filter(_needs_kubernetes, items):
        item.add_marker(pytest.mark.thorough)
    items.sort(key=lambda item: (item.path.name != _LONGEST, _needs_kubernetes(item)))


def pytest_collection_finish() -> None:
    """The collector need not look at the tests again and again."""
    gc.freeze()


OVER_TLS = [pytest.param(name, marks=pytest.mark.thorough) for name in ("etcd-cert", "etcd-password")]


@pytest.fixture(params=["sqlite", "etcd", *OVER_TLS, "external", "sanlock", "kubernetes"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Cluster:
    """A fresh store of each kind, and etcd reached in each way."""
    if request.param == "sqlite":
        return Cluster("sqlite", tmp_path / "leases.db")
    if request.param in ("etcd-cert", "etcd-password"):
        made = request.getfixturevalue(request.param.replace("-", "_"))
        return Cluster("etcd", made.server.url, access=made.store)
    if request.param == "kubernetes":
        return request.getfixturevalue("kubernetes")
    if request.param == "external":
        return Cluster("external", tmp_path)
    if request.param == "sanlock":
        return Cluster("sanlock", tmp_path, disk=Disk(request.getfixturevalue("sanlock_hosts"), tmp_path, ahead=8))
    return Cluster("etcd", request.getfixturevalue("etcd").url)


@pytest.fixture
def engine(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Engine:
    """What is behind a fresh store of the kind that the test names, for faults in it."""
    if request.param == "sqlite":
        return Sqlite(Cluster("sqlite", tmp_path / "leases.db"))
    if request.param == "external":
        return External(Cluster("external", tmp_path))
    if request.param == "external-2":
        return External(Cluster("external", tmp_path), schema=2)
    if request.param == "sanlock":
        disk = Disk(request.getfixturevalue("sanlock_hosts"), tmp_path)
        return Sanlock(Cluster("sanlock", tmp_path, disk=disk), monkeypatch)
    if request.param == "kubernetes":
        return Kubernetes(request.getfixturevalue("kubernetes"))
    if request.param == "etcd-members":
        return EtcdMembers(Cluster("etcd", ""), request.getfixturevalue("members"))
    server = request.getfixturevalue("etcd")
    return Etcd(Cluster("etcd", server.url), server)


@pytest.fixture
def etcd_cluster(etcd: EtcdServer) -> Cluster:
    """A fresh etcd store."""
    return Cluster("etcd", etcd.url)


@pytest.fixture
def quiet_cluster(own_etcd: EtcdServer) -> Cluster:
    """An etcd store in which nothing happens but what the test does."""
    return Cluster("etcd", own_etcd.url, ttl_s=3600)
