# SPDX-License-Identifier: GPL-2.0-or-later
"""Reports the outcome on this node as a Kubernetes Event.

It uses the kubelet's credentials, so the pod needs no rights.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from enforcer.install.kubernetes import files, kubeconfig, kubelet
from enforcer.settings import StoreKind, StoreSettings
from enforcer.stores.etcd.records import utc_now
from enforcer.stores.kubernetes.connection.api import KubernetesApi
from enforcer.stores.kubernetes.nodes import node_label
from enforcer.stores.kubernetes.workloads import events
from enforcer.util.errors import StoreUnavailable

_EVENTS = "/api/v1/namespaces/default/events"  # the place for those of a Node
_PAUSES_S = (2, 4, 8, 16, 32)


@dataclass(frozen=True, slots=True)
class Event:
    """An Event of the Node. ``without_gate`` also takes off a label that an earlier installation has left."""

    reason: str
    message: str
    warning: bool = True
    without_gate: bool = False


def send(event: Event, node: str, file: str = "") -> None:
    """Write the Event, or renew an equal one. ``file`` is the kubelet's kubeconfig. Raises EnforcerError, OSError."""
    process = kubelet.running(Path("/"))
    found = Path(file) if file else process.kubeconfig or kubelet.usual_kubeconfig(Path("/"))
    access = kubeconfig.read(found, process.environment)
    store = StoreSettings(StoreKind.KUBERNETES, endpoints=(access.endpoint,), server_name=access.server_name)
    with files.trial_store(store, access) as tried:
        write_with_retries(lambda: asyncio.run(_send(tried, event, node)))


def write_with_retries(write: Callable[[], None], sleep: Callable[[float], None] = time.sleep) -> None:
    """Retry a write for about a minute.

    A node that has just started its daemons is busy, and no later visit may come.
    """
    for pause_s in _PAUSES_S:
        with contextlib.suppress(StoreUnavailable):
            return write()
        sleep(pause_s)
    return write()


async def _send(store: StoreSettings, event: Event, node: str) -> None:
    name = f"{node[:200].rstrip('.-')}.{hashlib.sha256(repr(event).encode()).hexdigest()[:16]}"
    now = utc_now()
    body = {
        "metadata": {"name": name},
        "involvedObject": {"kind": "Node", "name": node, "uid": node},  # as a kubelet names it, for kubectl describe
        "type": "Warning" if event.warning else "Normal",
        "reason": event.reason,
        "message": event.message,
        "source": {"component": events.COMPONENT, "host": node},
        "firstTimestamp": now,
        "lastTimestamp": now,
    }
    api = KubernetesApi(store)
    try:
        await api.authenticate()
        if await api.send("POST", _EVENTS, body, otherwise=("AlreadyExists",)) is None:
            await api.send("PATCH", f"{_EVENTS}/{name}", {"lastTimestamp": now})
        if event.without_gate:
            await node_label.set_label(api, node, enforcing=False)
    finally:
        await api.close()
