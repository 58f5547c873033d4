# SPDX-License-Identifier: GPL-2.0-or-later
"""The image of the Helm chart, as an OCI archive that ``docker load`` reads too. It holds one tree, and no shell."""

from __future__ import annotations

import hashlib
import io
import json
import os
import tarfile
from pathlib import Path

from enforcer import __version__
from enforcer.chart import places
from tools.packaging import runtime

REPOSITORY = "localhost/mount-enforcer"  # a runtime would look a name without a host up in a public registry
_MACHINES = {"x86_64": "amd64", "aarch64": "arm64"}
_OCI = "application/vnd.oci.image"


def build(place: Path, into: Path) -> Path:
    """Build the image in the empty directory ``place``. Raises OSError, CalledProcessError, KernelError."""
    runtime.unpack_debian(place / "debian")
    runtime.lay_out(place / "top", place / "debian")
    return pack(place / "top", into)


def pack(top: Path, into: Path, tag: str = __version__) -> Path:
    """Make an archive with one layer. That is not compressed, because a push to a registry does it. Raises OSError."""
    machine = _MACHINES[os.uname().machine]
    name = f"{REPOSITORY}:{tag}"
    files: dict[str, bytes] = {}

    def blob(kind: str, content: object) -> dict[str, object]:
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        digest = hashlib.sha256(data).hexdigest()
        files[f"blobs/sha256/{digest}"] = data
        return {"mediaType": f"{_OCI}.{kind}", "digest": f"sha256:{digest}", "size": len(data)}

    layer = blob("layer.v1.tar", _layer(top))
    start = {"Entrypoint": [f"{places.CURRENT}/{places.PYTHON}", "-I", "-m", "enforcer.chart.pod"]}
    layers = {"type": "layers", "diff_ids": [layer["digest"]]}
    config = blob("config.v1+json", {"architecture": machine, "os": "linux", "config": start, "rootfs": layers})
    layer_file, config_file = files
    parts = {"schemaVersion": 2, "mediaType": f"{_OCI}.manifest.v1+json", "config": config, "layers": [layer]}
    names = {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": tag}
    texts = {
        "oci-layout": {"imageLayoutVersion": "1.0.0"},
        "index.json": {"schemaVersion": 2, "manifests": [{**blob("manifest.v1+json", parts), "annotations": names}]},
        "manifest.json": [{"Config": config_file, "RepoTags": [name], "Layers": [layer_file]}],
    }
    files |= {path: json.dumps(value).encode() for path, value in texts.items()}
    target = into / f"mount-enforcer_{tag}_{machine}.image.tar"
    with tarfile.open(target, "w") as archive:
        for path, data in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    return target


def _layer(top: Path) -> bytes:
    def of_root(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = entry.mtime = 0
        entry.uname = entry.gname = ""
        return entry

    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for path in sorted(top.iterdir()):
            archive.add(path, path.name, filter=of_root)
    return packed.getvalue()
