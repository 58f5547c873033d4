# SPDX-License-Identifier: GPL-2.0-or-later
"""Faults of the API servers, and of the ways to them. Each is a context, after which both servers are ready."""

from __future__ import annotations

import random
import re
import socket
import ssl
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial

from enforcer.stores.kubernetes.connection.api import ROOT
from tools.chaos.kubernetes.relay import Answer, Fate, Relay, Request, Send, unharmed
from tools.chaos.kubernetes.site import Site, persist
from tools.chaos.kubernetes.step import Step
from tools.lab import pace

_FLOW = "/apis/flowcontrol.apiserver.k8s.io/v1"
_BEFORE_RENEWALS, _AFTER_RENEWALS = 440, 460  # the FlowSchema of the manifest stands between these


@contextmanager
def server_killed(site: Site, step: Step) -> Iterator[None]:
    server = random.Random(step.seed).choice(site.servers)
    server.kill()
    yield
    if not site.over.is_set():
        server.start()


@contextmanager
def server_stalled(site: Site, step: Step) -> Iterator[None]:
    """etcd is compacted meanwhile."""
    server = random.Random(step.seed).choice(site.servers)
    server.pause()
    yield
    persist(site.etcd.compact)
    server.resume()


@contextmanager
def etcd_stalled(site: Site, _step: Step) -> Iterator[None]:
    site.etcd.pause()
    yield
    site.etcd.resume()


@contextmanager
def cache_old(site: Site, _step: Step) -> Iterator[None]:
    """The second server hears nothing of etcd. It still answers from its memory, and its writes land late."""
    site.link.flows.clear()
    yield
    site.link.flows.set()


@contextmanager
def cut_off(relays: Iterable[Relay]) -> Iterator[None]:
    """Requests get no answer. They arrive at the end, when their senders may have given up or died."""
    mended = threading.Event()

    def held(request: Request, send: Send) -> Answer:
        mended.wait()
        return send(request)

    try:
        with _fated(relays, held):
            yield
    finally:
        mended.set()


def holder_cut_off(site: Site, step: Step) -> AbstractContextManager[None]:
    return cut_off(site.machines[step.holder].relays)


def rival_cut_off(site: Site, step: Step) -> AbstractContextManager[None]:
    return cut_off(site.machines[step.rival].relays)


def answers_lost(site: Site, step: Step) -> AbstractContextManager[None]:
    """Half of all writes are carried out, and then their connection ends."""
    dice = random.Random(step.seed)

    def lost(request: Request, send: Send) -> Answer | None:
        answer = send(request)
        return None if request.method != "GET" and dice.random() < 0.5 else answer

    return _fated(site.relays, lost)


@contextmanager
def writes_late(site: Site, step: Step) -> Iterator[None]:
    """A third of all writes take up to 8 s, so that later ones overtake them."""
    dice = random.Random(step.seed)
    mended = threading.Event()

    def late(request: Request, send: Send) -> Answer:
        if request.method != "GET" and dice.random() < 1 / 3:
            mended.wait(dice.uniform(0, 8))
        return send(request)

    with _fated(site.relays, late):
        yield
    mended.set()


@contextmanager
def overload(site: Site, _step: Step, *, precedence: int) -> Iterator[None]:
    """The servers themselves answer 429 with Retry-After, because slow requests fill the nodes' priority level."""
    limited = {"nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"}}
    ours = {"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"], "clusterScope": True, "namespaces": ["*"]}
    rule = {"subjects": [{"kind": "Group", "group": {"name": "system:nodes"}}], "resourceRules": [ours]}
    schema = {"matchingPrecedence": precedence, "priorityLevelConfiguration": {"name": "full"}, "rules": [rule]}
    specs = {"prioritylevelconfigurations": {"type": "Limited", "limited": limited}, "flowschemas": schema}
    tls = ssl.create_default_context(cafile=site.servers[0].ca)
    slow = site.servers[0].kubelet_identity("slow")
    tls.load_cert_chain(slow)
    before = site.answered(429)
    with ExitStack() as stack:
        for kind, spec in specs.items():
            site.admin("POST", f"{_FLOW}/{kind}", {"metadata": {"name": "full"}, "spec": spec})
            stack.callback(site.admin, "DELETE", f"{_FLOW}/{kind}/full")

        def is_full() -> bool:
            """Add a request to each server whose body never comes."""
            for server in site.servers:
                plain = socket.create_connection(("127.0.0.1", server.port))
                line = stack.enter_context(tls.wrap_socket(plain, server_hostname="127.0.0.1"))
                head = f"POST {ROOT}/diskleases HTTP/1.1", "Host: lab", "Content-Type: application/json"
                line.sendall("\r\n".join([*head, "Content-Length: 2", "", ""]).encode())
            return all(each.call("GET", f"{ROOT}/diskleases/none", identity=slow)[0] == 429 for each in site.servers)

        pace.until(30, is_full, "the servers do not answer 429", every_s=0.5)
        pace.until(30, lambda: site.answered(429) > before or site.over.is_set(), "no machine has got a 429")
        yield


@contextmanager
def lists_expire(site: Site, step: Step) -> Iterator[None]:
    """Long lists come in pages of one object, and etcd is compacted between them, so the server answers 410.

    Only commands ask for long lists. To reach the daemons' rounds too, half of all other lists get a copy of that 410.
    """
    dice = random.Random(step.seed)
    expired: list[Answer] = []

    def expiring(request: Request, send: Send) -> Answer:
        if "limit=" not in request.path:
            return expired[-1] if expired and "Selector=" in request.path and dice.random() < 0.5 else send(request)
        if "continue=" in request.path:
            site.etcd.compact()
        answer = send(request._replace(path=re.sub(r"limit=\d+", "limit=1", request.path), port=site.servers[1].port))
        expired.extend([answer] * (answer.status == 410))
        return answer

    with _fated(site.relays, expiring):
        rival = site.machines[step.rival].node
        pace.until(30, lambda: rival.enforcer("node", "list") and expired, "no machine has got a 410")
        yield


@contextmanager
def _fated(relays: Iterable[Relay], fate: Fate) -> Iterator[None]:
    """Give these relays a fate, unless an event has given them one."""
    free = [relay for relay in relays if relay.fate is unharmed]
    for relay in free:
        relay.fate = fate
    try:
        yield
    finally:
        for relay in free:
            relay.fate = unharmed


FAULTS: dict[str, Callable[[Site, Step], AbstractContextManager[None]]] = {
    "server-killed": server_killed,
    "server-stalled": server_stalled,
    "etcd-stalled": etcd_stalled,
    "cache-old": cache_old,
    "holder-cut-off": holder_cut_off,
    "rival-cut-off": rival_cut_off,
    "answers-lost": answers_lost,
    "writes-late": writes_late,
    "429-for-all": partial(overload, precedence=_BEFORE_RENEWALS),
    "429-for-leases": partial(overload, precedence=_AFTER_RENEWALS),
    "410": lists_expire,
}
