# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the pods and the claim behind the kubelet's paths, with the permissions that every kubelet has."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from urllib.parse import quote

from enforcer.model.request_clock import remaining_s
from enforcer.model.workload import Pod, Workload
from enforcer.stores.kubernetes.connection.api import Json, KubernetesApi
from enforcer.stores.kubernetes.objects import decoding, text, texts
from enforcer.stores.kubernetes.workloads.volume_paths import PathReferences, keys_of, parse_paths
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)
FIND_S = 4.0  # then a request goes on with the claim that is known
_EARLIER_S = 1.0  # the search ends so much before the API's own limit, whose error would count as "no claim"
_INLINE = {"csi", "iscsi", "fc"}


@dataclass(frozen=True, slots=True)
class _PodVolume:
    """One volume of one pod."""

    keys: frozenset[str]
    workload: Workload


class PodLookup:
    """Remembers the volumes of this node's pods. A bound claim never changes its volume or its modes."""

    def __init__(self, api: KubernetesApi, node: str) -> None:
        self._api, self._node = api, node
        self._volumes: dict[tuple[str, str], _PodVolume] = {}  # by the pod's uid and its name for the volume
        self._pending = set[str]()  # the uids of pods that wait for their start
        self._lock, self._listed_ns, self._last_problem = asyncio.Lock(), 0, ""

    async def find(self, paths: Iterable[str]) -> Workload | None:
        """Find the workload; None if the paths name none, or the API server fails.

        Raises TimeoutError if that is only slow. The next call goes on with the claims that are not known yet.
        """
        named, asked_ns = parse_paths(paths), boot_ns()
        if not named.keys:
            return None
        found = self._cached_workload(named)
        if found is not None and named.pods and named.pods == {pod.uid for pod in found.pods}:
            return found
        within_s = FIND_S if found is not None else max(FIND_S, remaining_s() - _EARLIER_S)
        try:
            async with asyncio.timeout(within_s), self._lock:
                if self._listed_ns < asked_ns:
                    await self._refresh()
        except StoreUnavailable as error:
            self._warn_once(str(error))
        except TimeoutError:
            if self._cached_workload(named) is None:
                raise
        return self._cached_workload(named)

    async def pending_volumes(self) -> list[tuple[frozenset[str], Workload]]:
        """List the volumes of the pods that have not started, each with its keys. Raises StoreUnavailable."""
        async with self._lock:
            await self._refresh()
        return [(each.keys, each.workload) for (uid, _), each in self._volumes.items() if uid in self._pending]

    async def find_deleted(self, uids: Collection[str]) -> set[str]:
        """Return those of these pods that Kubernetes counts as ended without the kubelet's confirmation.

        Raises StoreUnavailable.

        A pod that is only terminating is not among them, nor one that has succeeded.
        """
        gone = set(uids)
        for listed in await self._list_pods():
            with decoding("Pod", "on this node"):
                namespace, name, uid = (text(listed["metadata"][key]) for key in ("namespace", "name", "uid"))
                if uid not in gone:
                    continue
                # The list may be old. This reads one key of etcd. A GET of a deleted pod may be forbidden to a node.
                only = {"fieldSelector": f"spec.nodeName={self._node},metadata.name={name}"}
                now = await self._api.items(f"/api/v1/namespaces/{namespace}/pods", only)
                gone -= {pod["metadata"]["uid"] for pod in now if _exists(pod)}
        self._volumes = {key: volume for key, volume in self._volumes.items() if key[0] not in gone}
        return gone

    async def has_unbound_shared_block(self, bound: Iterable[str]) -> bool:
        """Return True if a pod has a shared block volume that none of these paths names.

        Raises StoreUnavailable.
        """
        keys = parse_paths(bound).keys
        async with self._lock:
            await self._refresh()
        return any(each.workload.shares_block and not each.keys & keys for each in self._volumes.values())

    async def _list_pods(self) -> list[Json]:
        return await self._api.items("/api/v1/pods", {"fieldSelector": f"spec.nodeName={self._node}"}, since=0)

    def _cached_workload(self, named: PathReferences) -> Workload | None:
        found = [each.workload for each in self._volumes.values() if each.keys & named.keys]
        found = [each for each in found if not named.pods or each.pods[0].uid in named.pods]
        if not found:
            return None
        pods = tuple(sorted({each.pods[0] for each in found}))
        # Two claims can lead to one disk. It is shared only if both allow that.
        modes = frozenset.intersection(*(each.modes for each in found))
        readers = frozenset(pod.uid for pod in pods) - {each.pods[0].uid for each in found if not each.readers}
        return Workload(pods, min(each.claim for each in found), modes, all(each.block for each in found), readers)

    async def _refresh(self) -> None:
        began_ns, wanted = boot_ns(), dict[tuple[str, str], tuple[Pod, Json]]()
        pending = set[str]()
        for item in await self._list_pods():
            with decoding("Pod", "on this node"):
                pod = Pod(*(text(item["metadata"][key]) for key in ("namespace", "name", "uid")))
                if item.get("status", {}).get("phase") == "Pending" and "deletionTimestamp" not in item["metadata"]:
                    pending.add(pod.uid)
                if item.get("status", {}).get("phase") not in ("Succeeded", "Failed"):
                    wanted |= {(pod.uid, text(each["name"])): (pod, each) for each in item["spec"].get("volumes", ())}
        self._volumes = {key: volume for key, volume in self._volumes.items() if key in wanted}
        for key in wanted.keys() - self._volumes.keys():
            try:
                if volume := await self._volume(*wanted[key]):
                    self._volumes[key] = volume
            except StoreUnavailable as error:  # one claim must not hide the others
                self._warn_once(str(error))
        self._pending = pending
        self._listed_ns = began_ns

    async def _volume(self, pod: Pod, volume: Json) -> _PodVolume | None:
        with decoding("Pod", str(pod)):
            if not _INLINE.isdisjoint(volume):
                return _PodVolume(keys_of(volume["name"], volume), Workload((pod,)))
            name = f"{pod.name}-{volume['name']}" if "ephemeral" in volume else ""
            if not (name := volume.get("persistentVolumeClaim", {}).get("claimName", name)):
                return None
            claim = await self._api.get(f"/api/v1/namespaces/{pod.namespace}/persistentvolumeclaims/{quote(name, '')}")
            if claim is None or not (bound := claim["spec"].get("volumeName")):
                return None
            if (found := await self._api.get(f"/api/v1/persistentvolumes/{quote(bound, '')}")) is None:
                return None
            modes = frozenset(texts(claim["spec"]["accessModes"])) & frozenset(texts(found["spec"]["accessModes"]))
            block = found["spec"].get("volumeMode") == "Block"
            readers = frozenset([pod.uid] if volume.get("persistentVolumeClaim", {}).get("readOnly") else ())
            workload = Workload((pod,), f"{pod.namespace}/{name}", modes, block, readers)
            return _PodVolume(keys_of(bound, found["spec"]), workload)

    def _warn_once(self, why: str) -> None:
        if why != self._last_problem:
            log.warning("the claim of a volume cannot be found, so its lease is exclusive: %s", why)
        self._last_problem = why


def _exists(pod: Json) -> bool:
    """Return True unless the pod was deleted by force, or has failed.

    A finalizer can keep a pod that was deleted by force. The control plane fails the pods of a lost node.
    """
    forced = pod["metadata"].get("deletionGracePeriodSeconds") == 0
    return not (forced or pod.get("status", {}).get("phase") == "Failed")
