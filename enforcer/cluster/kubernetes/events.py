# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells a refused pod why, by an Event. The kubelet's own Event only says that the device is busy."""

from __future__ import annotations

import asyncio
import hashlib
import logging

from enforcer.cluster.etcd.records import utc_now
from enforcer.cluster.kubernetes.api import Api, Json
from enforcer.cluster.kubernetes.sessions import TAINT
from enforcer.model.errors import StoreUnavailable
from enforcer.model.escape import for_terminal
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.model.lease import POD, Liveness
from enforcer.model.workload import READ_ONLY_MANY, Pod

log = logging.getLogger(__name__)
REASON, COMPONENT = "DiskLeaseRefused", "mount-enforcer"
PAUSE_S = 5.0  # after each batch, because a kubelet tries again within a second at first
MOST_WAITING = 200
MOST_CHARACTERS = 1000


def message(intent: Intent, verdict: Verdict) -> str:
    """Say which disk was refused, who has it, and what helps."""
    workload, disks = intent.workload, ", ".join(map(str, intent.device.resources if intent.device else ()))
    claim = f" of claim {workload.claim}" if workload and workload.claim else ""
    refused = "is refused" if verdict.effect is Effect.REFUSE else "would be refused"
    said, remedies = f"Disk {disks}{claim} {refused}: {verdict.reason}", [verdict.remedy]
    for held in verdict.blocking[:1]:
        holder, pod = held.lease.holder, held.lease.facts.get(POD, "")
        if holder.node not in verdict.reason or pod not in verdict.reason:  # a rule has put it in its own words
            said += f" (node {holder.node}{f', pod {pod}' if pod else ''})"
        if held.liveness is Liveness.STRANDED and not held.namesake:
            taint = f"kubectl taint node {holder.node} {TAINT}=nodeshutdown:NoExecute"
            remedies = [f"once {holder.node} is switched off: {taint}", f"or on a node: {verdict.remedy}"]
        elif workload and READ_ONLY_MANY in workload.modes and not workload.block and not intent.read_only:
            remedies = ["to share a ReadOnlyMany volume, set readOnly: true where the pods name its claim"]
    return for_terminal("; ".join(filter(None, (said, *remedies))), MOST_CHARACTERS)


class Events:
    """Writes behind the verdicts. The same refusal of the same pod is one Event with a count."""

    def __init__(self, api: Api, node: str) -> None:
        self._api, self._node = api, node
        self._waiting: dict[tuple[Pod, str], int] = {}
        self._work = asyncio.Event()

    def hear(self, intent: Intent, verdict: Verdict) -> None:
        """Take note of a verdict."""
        if intent.workload is None or verdict.effect is Effect.PERMIT:
            return
        for key in ((pod, message(intent, verdict)) for pod in intent.workload.pods):
            if key in self._waiting or len(self._waiting) < MOST_WAITING:
                self._waiting[key] = self._waiting.get(key, 0) + 1
        self._work.set()

    async def run(self) -> None:
        """Write Events for ever. One that cannot be written is dropped: the kubelet's next try brings it back."""
        while await self._work.wait():
            self._work.clear()
            batch, self._waiting = self._waiting, {}
            for (pod, said), count in batch.items():
                try:
                    await self._write(pod, said, count)
                except StoreUnavailable as error:
                    log.warning("the pod %s gets no Event for its refusal: %s", pod, error)
            await asyncio.sleep(PAUSE_S)

    async def _write(self, pod: Pod, said: str, count: int) -> None:
        name = f"{pod.name[:200].rstrip('.-')}.{hashlib.sha256(f'{pod.uid} {said}'.encode()).hexdigest()[:16]}"
        path, now = f"/api/v1/namespaces/{pod.namespace}/events", utc_now()
        event: Json = {
            "metadata": {"name": name},
            "involvedObject": {
                "apiVersion": "v1",
                "kind": "Pod",
                "namespace": pod.namespace,
                "name": pod.name,
                "uid": pod.uid,
            },
            "type": "Warning",
            "reason": REASON,
            "message": said,
            "source": {"component": COMPONENT, "host": self._node},
            "count": count,
            "firstTimestamp": now,
            "lastTimestamp": now,
        }
        if await self._api.send("POST", path, event, otherwise=("AlreadyExists",)) is None:
            # A kubelet may not read Events, but the answer to a patch tells the count.
            before = await self._api.send("PATCH", f"{path}/{name}", {"lastTimestamp": now}) or {}
            await self._api.send("PATCH", f"{path}/{name}", {"count": before.get("count", 1) + count})
