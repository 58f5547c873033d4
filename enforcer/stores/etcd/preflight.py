# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks etcd before a node joins. It changes nothing, neither there nor on the node."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from enforcer.model.disks import disk_facts
from enforcer.model.lease import Lease, NodeRecord
from enforcer.settings import StoreSettings
from enforcer.stores.etcd.connection.access import EtcdAccess
from enforcer.stores.etcd.connection.answers import EtcdUnusable
from enforcer.stores.etcd.connection.api import Etcd, get, get_prefix, get_written, if_created_at, put
from enforcer.stores.etcd.connection.client import HEADERS
from enforcer.stores.etcd.records import KeyLayout, read_holder, read_lease, read_seen
from enforcer.stores.etcd.verifying_client import FILE, VerifyingClient
from enforcer.stores.http.http1 import Endpoint, HttpConnection
from enforcer.stores.http.tls import Tls, TlsFiles
from enforcer.util.errors import BadConfiguration, EnforcerError

_TIMEOUT_S = 8.0
_MAX_CLUSTERS = 20
_ALL = "/enforcer/"
_LAST = "\x7f"  # sorts behind every quoted name


@dataclass(frozen=True, slots=True)
class EtcdClusterNodes:
    """The nodes of one cluster.

    ``luns``: what each has seen. ``live``: the boot id of each that has a session.
    """

    luns: Mapping[str, frozenset[str]]
    live: Mapping[str, str]
    records: tuple[NodeRecord, ...]


@dataclass(frozen=True, slots=True)
class EtcdPreflight:
    """The result of the check of etcd before a node joins.

    ``members`` is None if there is no such cluster.

    ``others``: the other clusters that this user may read, unless the node has joined already. ``silent``: the
    endpoints that gave no answer, each with the reason.
    """

    members: EtcdClusterNodes | None
    silent: Mapping[str, str]
    others: Mapping[str, EtcdClusterNodes]
    knows_others: bool  # all of them could be read
    leases: tuple[Lease, ...]  # unless this installation has joined already


async def run_preflight(store: StoreSettings, node: str, state_dir: Path) -> EtcdPreflight:
    """Check that etcd has a quorum, lets this node write, and is the one that the node knows.

    Raises EnforcerError otherwise.
    """
    layout = KeyLayout(store.cluster)
    access = EtcdAccess(store)
    etcd = Etcd(access)
    try:
        (keys,) = (await etcd.read([get_written(layout.root, 0, 1)], budget_s=_TIMEOUT_S)).ranges
        silent = await _check_endpoints(store)
        await VerifyingClient(access, state_dir, store.cluster).check(_TIMEOUT_S)
        # etcd checks the user's rights and its own quota before it compares, and this comparison always fails.
        await etcd.write([if_created_at(layout.epoch, -1)], [put(layout.seen(node), b"")], budget_s=_TIMEOUT_S)
        members = await _read_nodes(etcd, layout) if keys else None
        is_member = members is not None and node in members.luns
        others, is_whole = ({}, False) if is_member else await _other_clusters(etcd, store.cluster)
        joined = is_member and (state_dir / FILE).exists()
        (pairs,) = ((),) if joined else (await etcd.read([get_prefix(layout.resources)], budget_s=_TIMEOUT_S)).ranges
        return EtcdPreflight(members, silent, others, is_whole, tuple(read_lease(layout, pair).lease for pair in pairs))
    except EtcdUnusable:
        if urls := await _client_urls(store):
            message = f"{store.endpoints[0]} is etcd's peer port, which serves no clients"
            raise EtcdUnusable(message, hint=f"name the client URLs: {urls}") from None
        raise
    finally:
        await access.close()


async def _client_urls(store: StoreSettings) -> str:
    """Ask the first endpoint for ``/members``, which only a peer port has (etcdhttp/peer.go). Empty if it is none."""
    endpoint, files = Endpoint.parse(store.endpoints[0]), TlsFiles(store.ca, store.cert, store.key, store.server_name)
    with contextlib.suppress(EnforcerError, OSError, EOFError, ValueError, TypeError, AttributeError, RecursionError):
        async with asyncio.timeout(_TIMEOUT_S / 4):
            context = await Tls(files).context() if endpoint.tls else None
            connection = await HttpConnection.open(endpoint, None, context, store.server_name or endpoint.host)
            try:
                _, raw = await connection.send("GET", "/members", b"", HEADERS)
            finally:
                connection.abort()
        return ",".join(url for member in json.loads(raw) for url in member.get("clientURLs", ()))
    return ""


async def _check_endpoints(store: StoreSettings) -> dict[str, str]:
    """Return the endpoints that do not answer. Raises BadConfiguration if the others are not one etcd."""
    ids: dict[str, object] = {}
    silent: dict[str, str] = {}

    async def ask(endpoint: str) -> None:
        access = EtcdAccess(replace(store, endpoints=(endpoint,)))
        read = {"success": [get(KeyLayout(store.cluster).epoch)]}
        try:
            header = (await access.call("/kv/txn", read, budget_s=_TIMEOUT_S / 2)).get("header")
            ids[endpoint] = header.get("cluster_id") if isinstance(header, dict) else None
        except EnforcerError as error:
            silent[endpoint] = str(error)
        finally:
            await access.close()

    await asyncio.gather(*map(ask, store.endpoints))
    answering = [endpoint for endpoint in store.endpoints if endpoint in ids]
    for endpoint in answering:
        if ids[endpoint] != ids[answering[0]]:
            message = f"{answering[0]} and {endpoint} are members of two different etcd clusters"
            raise BadConfiguration(message, hint="name only the members of one; to see them: etcdctl member list")
    return dict(sorted(silent.items()))


async def _read_nodes(etcd: Etcd, layout: KeyLayout) -> EtcdClusterNodes:
    seen, sessions = (
        await etcd.read([get_prefix(layout.seen_records), get_prefix(layout.nodes)], budget_s=_TIMEOUT_S)
    ).ranges
    holders = (read_holder(layout, layout.nodes, pair) for pair in sessions)
    live = {holder.node: holder.boot_id for holder in holders}
    decoded = ((read_holder(layout, layout.seen_records, pair), *read_seen(pair)) for pair in seen)
    records = tuple(NodeRecord(holder, policy, entries, holder.node in live) for holder, entries, policy in decoded)
    return EtcdClusterNodes({each.holder.node: disk_facts.read(each.luns).luns for each in records}, live, records)


async def _other_clusters(etcd: Etcd, own: str) -> tuple[dict[str, EtcdClusterNodes], bool]:
    """Read the nodes of the other clusters in this etcd, by finding the first key of each.

    The flag is False if some are left: a user may have no right to read them.
    """
    found: dict[str, EtcdClusterNodes] = {}
    after = ""
    with contextlib.suppress(EnforcerError):
        for _ in range(_MAX_CLUSTERS):
            (first,) = (await etcd.read([get_written(_ALL, 0, 1, after=after)], budget_s=_TIMEOUT_S)).ranges
            if not first:
                return found, True
            name, is_cluster, _key = first[0].key.removeprefix(_ALL).partition("/")
            after = f"{_ALL}{name}/{_LAST}" if is_cluster else first[0].key
            if is_cluster and name != own:
                found[name] = await _read_nodes(etcd, KeyLayout(name))
    return found, False
