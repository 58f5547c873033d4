# SPDX-License-Identifier: GPL-2.0-or-later
"""Reports the reason for a refusal to its pod, by an Event.

The kubelet's own Event only says that the device is busy.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging

from enforcer.model.disks.resource import Mode, UseKind
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.model.lease import CLAIM, POD, Lease, Liveness
from enforcer.model.workload import READ_ONLY_MANY, Pod
from enforcer.stores.etcd.records import utc_now
from enforcer.stores.kubernetes.connection.api import Json, KubernetesApi
from enforcer.stores.kubernetes.objects import name_of
from enforcer.stores.kubernetes.sessions import TAINT
from enforcer.util.errors import StoreUnavailable
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)
REASON, COMPONENT = "DiskLeaseRefused", "mount-enforcer"
PAUSE_S = 5.0  # after each batch, because a kubelet tries again within a second at first
MAX_WAITING = 200
MAX_CHARACTERS = 1000


def message(intent: Intent, verdict: Verdict, *, by_path: bool = True) -> str:
    """Describe which disk was refused, who has it, and what helps.

    ``by_path``: a path of the kubelet named the pod.
    """
    workload, disks = intent.workload, ", ".join(map(str, intent.device.resources if intent.device else ()))
    claim = f" of claim {workload.claim}" if workload and workload.claim else ""
    refused = "is refused" if verdict.effect is Effect.REFUSE else "would be refused"
    text, remedies = f"Disk {disks}{claim} {refused}: {verdict.reason}", [verdict.remedy]
    if verdict.waited is not None:  # with seconds or the number of a request, each try would be an Event of its own
        step = verdict.waited.unnumbered or verdict.waited.step
        text = text.replace(str(verdict.waited), f"waited for {step}")
    for held in verdict.blocking[:1]:
        holder, pod = held.lease.holder, held.lease.facts.get(POD, "")
        if holder.node not in verdict.reason:  # a rule has put it in its own words
            text += f" (node {holder.node}{f', pod {pod}' if pod else ''})"
        elif pod not in verdict.reason:
            text += f" (pod {pod})"
        if held.liveness is Liveness.STRANDED and not held.namesake:
            taint = f"kubectl taint node {holder.node} {TAINT}=nodeshutdown:NoExecute"
            remedies = [f"once {holder.node} is switched off: {taint}", f"or on a node: {verdict.remedy}"]
        elif held.liveness is Liveness.LIVE and not verdict.remedy:
            remedies = [_sharing_advice(intent, held.lease, by_path=by_path) or _freeing_advice(held.lease)]
    if verdict.veto == "ext4-recovery" and intent.device:
        # Its own remedy needs the disk, which a driver may detach after each refusal.
        names = " ".join(sorted({name_of(resource.lun) for resource in intent.device.resources}))
        delete = f"kubectl delete --wait=false disklease {names}"
        remedies.append(f"or, if it is off or the volume was restored from a snapshot: {delete}")
    return for_terminal("; ".join(filter(None, (text, *remedies))), MAX_CHARACTERS)


def _sharing_advice(intent: Intent, lease: Lease, *, by_path: bool) -> str:
    """Explain why nodes do not share a claim that is meant for many; "" if that is not the cause."""
    workload = intent.workload
    if workload is None or not (workload.shares_block or READ_ONLY_MANY in workload.modes):
        return ""
    if intent.caller.comm == "cryptsetup":
        return (
            f"nodes cannot share a LUKS volume, because cryptsetup opens its disk for writing; {_freeing_advice(lease)}"
        )
    if workload.block:
        return ""
    claim = lease.facts.get(CLAIM, "" if intent.read_only else workload.claim)
    if claim != workload.claim and lease.mode is not Mode.PR:
        return ""
    if intent.kind is UseKind.DM_LOAD or (intent.read_only and not by_path):
        return "its driver uses a map, or mounts in a place of its own, and that is exclusive: run its pods on one node"
    if intent.read_only and lease.facts.get("read_only"):
        return f"the read-only mount on {lease.holder.node} is exclusive: if that lasts, start its pod again"
    return (
        "to share a ReadOnlyMany volume, set readOnly: true where the pods name its claim, and for a CSI driver "
        "mountOptions: [ro] in its PersistentVolume; then start its pods again"
    )


def _freeing_advice(lease: Lease) -> str:
    """Advise how to free the lease.

    A kubelet may not read the pods of other nodes, so the advice must hold for a deleted pod too.
    """
    node = lease.holder.node
    uses = f"enforcer uses {lease.resource}"
    if not (pod := lease.facts.get(POD)):
        return f"on {node}, this shows who has it: {uses}"
    return (
        f"end {pod}; if that is deleted already, {node} has not released its volume: "
        f"check the kubelet and the CSI driver there, and run there: {uses}"
    )


class PodEventWriter:
    """Writes Events in the background, after the verdicts.

    The same refusal of the same pod is one Event with a count.
    """

    def __init__(self, api: KubernetesApi, node: str) -> None:
        self._api, self._node = api, node
        self._waiting: dict[tuple[Pod, str], int] = {}
        self._work = asyncio.Event()

    def on_verdict(self, intent: Intent, verdict: Verdict, *, by_path: bool = True) -> None:
        """Queue the Events for a verdict that refuses. ``by_path``: see :func:`message`."""
        if intent.workload is None or verdict.effect is Effect.PERMIT:
            return
        for key in ((pod, message(intent, verdict, by_path=by_path)) for pod in intent.workload.pods):
            if key in self._waiting or len(self._waiting) < MAX_WAITING:
                self._waiting[key] = self._waiting.get(key, 0) + 1
        self._work.set()

    async def run(self) -> None:
        """Write Events for ever. One that cannot be written is dropped: the kubelet's next try brings it back."""
        while await self._work.wait():
            self._work.clear()
            batch, self._waiting = self._waiting, {}
            for (pod, text), count in batch.items():
                try:
                    await self._write(pod, text, count)
                except StoreUnavailable as error:
                    log.warning("the pod %s gets no Event for its refusal: %s", pod, error)
            await asyncio.sleep(PAUSE_S)

    async def _write(self, pod: Pod, text: str, count: int) -> None:
        name = f"{pod.name[:200].rstrip('.-')}.{hashlib.sha256(f'{pod.uid} {text}'.encode()).hexdigest()[:16]}"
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
            "message": text,
            "source": {"component": COMPONENT, "host": self._node},
            "count": count,
            "firstTimestamp": now,
            "lastTimestamp": now,
        }
        if await self._api.send("POST", path, event, otherwise=("AlreadyExists",)) is None:
            # A kubelet may not read Events, but the answer to a patch contains the count.
            before = await self._api.send("PATCH", f"{path}/{name}", {"lastTimestamp": now}) or {}
            await self._api.send("PATCH", f"{path}/{name}", {"count": before.get("count", 1) + count})
