# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads which volume and which pod a path of the kubelet names. No I/O.

The kubelet's root directory may lie anywhere. The layouts are those of pkg/volume/{csi,iscsi,fc,local} in Kubernetes.
A path and the spec of its volume have a *key* in common.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from typing import NamedTuple

from enforcer.stores.kubernetes.connection.api import Json

MAX_PATH_LENGTH = 4096
_UID = r"(?P<uid>[0-9a-f]{8}-?(?:[0-9a-f]{4}-?){3}[0-9a-f]{12})"  # that of a static pod has no hyphens
_PLUGIN, _KEY, _MAPPED = r"/plugins/kubernetes\.io", r"(?P<key>[^/]+)", rf"(?:/{_UID})?/?$"
_TARGET = r"(?P<key>(?:iqn|eui|naa)\.[^/]{1,230}-lun-\d+)"
_LAYOUTS = tuple(
    (kind, re.compile(pattern))
    for kind, pattern in (
        ("handle", rf"{_PLUGIN}/csi/[^/]+/(?P<key>[0-9a-f]{{64}})/globalmount(?:/|$)"),
        ("name", rf"{_PLUGIN}/csi/volumeDevices/{_KEY}/dev/{_UID}$"),
        ("name", rf"{_PLUGIN}/csi/volumeDevices/(?:staging|publish)/{_KEY}(?:/{_UID})?(?:/|$)"),
        ("name", rf"{_PLUGIN}[/~]local-volume/(?:mounts|volumeDevices)/{_KEY}{_MAPPED}"),
        ("iscsi", rf"{_PLUGIN}/iscsi/(?:volumeDevices/)?iface-[^/]*/[^/]{{1,270}}?-{_TARGET}{_MAPPED}"),
        ("iscsi", rf"^/dev/disk/by-path/[^/]{{1,300}}?-iscsi-{_TARGET}$"),
        ("fc", rf"{_PLUGIN}/fc/(?:volumeDevices/)?{_KEY}{_MAPPED}"),
        ("name", rf"/pods/{_UID}/(?:volumes|volumeDevices)/kubernetes\.io~[^/]+/{_KEY}(?:/|$)"),
    )
)


class PathReferences(NamedTuple):
    """The keys of volumes and the uids of pods."""

    keys: frozenset[str]
    pods: frozenset[str]


def parse_paths(paths: Iterable[str]) -> PathReferences:
    """Read paths, and ignore those that are not the kubelet's."""
    keys, pods = set[str](), set[str]()
    for path in (path for path in paths if len(path) <= MAX_PATH_LENGTH):
        for kind, layout in _LAYOUTS:
            if found := layout.search(path):
                keys.add(f"{kind}:{found['key']}")
                pods.update(filter(None, [found.groupdict().get("uid")]))
                break
    return PathReferences(frozenset(keys), frozenset(pods))


def keys_of(name: str, spec: Json) -> frozenset[str]:
    """Return the keys of a PersistentVolume, or of a volume in a pod's spec.

    Raises KeyError, TypeError.
    """
    keys = {f"name:{name}"}
    if csi := spec.get("csi"):
        keys.add("handle:" + hashlib.sha256(csi.get("volumeHandle", "").encode()).hexdigest())
    if iscsi := spec.get("iscsi"):
        keys.add(f"iscsi:{iscsi['iqn']}-lun-{iscsi.get('lun', 0)}")
    if fc := spec.get("fc"):
        ports, wwids = fc.get("targetWWNs"), (wwid.replace(" ", "_") for wwid in fc.get("wwids") or ())
        keys.add("fc:" + "-".join([*ports, "lun", str(fc.get("lun", 0))] if ports else wwids))
    return frozenset(keys)
