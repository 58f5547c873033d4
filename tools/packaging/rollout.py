# SPDX-License-Identifier: GPL-2.0-or-later
"""The archives of the Helm chart and of the Ansible collection.

``helm package`` and ``ansible-galaxy collection build`` write the same formats, but with the time of the build.
"""

from __future__ import annotations

import hashlib
import io
import json
import tarfile
from collections.abc import Mapping
from pathlib import Path, PurePath

from enforcer import __version__
from tools.packaging import tree
from tools.packaging.bpf import ROOT

_NAMESPACE, _NAME = "mount_enforcer", "cluster"
_COLLECTION: dict[str, object] = {
    "namespace": _NAMESPACE,
    "name": _NAME,
    "version": __version__,
    "description": "Installs, sets up, upgrades and removes mount-enforcer",
    "authors": ["mount-enforcer"],
    "readme": "README.md",
    "license": ["GPL-2.0-or-later"],
    "tags": ["linux", "storage"],
    "dependencies": {},
    **dict.fromkeys(("license_file", "repository", "documentation", "homepage", "issues")),
}


def chart(_place: Path, into: Path) -> Path:
    """Raises OSError."""
    files = {f"mount-enforcer/{name}": data for name, data in _read("chart").items()}
    return _pack(into / f"mount-enforcer-{__version__}.tgz", files)


def collection(_place: Path, into: Path) -> Path:
    """Raises OSError."""
    files = _read("ansible")
    files["playbooks/site.yml"] = files.pop("site.yml")
    files["meta/runtime.yml"] = b'---\nrequires_ansible: ">=2.14.0"\n'
    entries: dict[str, bytes | None] = {str(top): None for name in files for top in PurePath(name).parents}
    entries = dict(sorted((entries | files).items()))
    listed = json.dumps({"files": [_entry(*each) for each in entries.items()], "format": 1}).encode()
    manifest = {"collection_info": _COLLECTION, "file_manifest_file": _entry("FILES.json", listed), "format": 1}
    del entries["."]
    content = {"MANIFEST.json": json.dumps(manifest).encode(), "FILES.json": listed, **entries}
    return _pack(into / f"{_NAMESPACE}-{_NAME}-{__version__}.tar.gz", content)


def _read(part: str) -> dict[str, bytes]:
    return {**tree.rollout_files(part), "LICENSE": (ROOT / "LICENSE").read_bytes()}


def _entry(name: str, data: bytes | None) -> dict[str, object]:
    digest = None if data is None else hashlib.sha256(data).hexdigest()
    kind = "file" if digest else "dir"
    return {"name": name, "ftype": kind, "chksum_type": digest and "sha256", "chksum_sha256": digest, "format": 1}


def _pack(target: Path, content: Mapping[str, bytes | None]) -> Path:
    """None stands for a directory."""
    packed, moment = io.BytesIO(), tree.source_date()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, data in content.items():
            entry = tarfile.TarInfo(name)
            entry.mtime, entry.size = moment, len(data or b"")
            if data is None:
                entry.type, entry.mode = tarfile.DIRTYPE, 0o755
            archive.addfile(entry, io.BytesIO(data or b""))
    tree.write_packed(target, packed.getvalue())
    return target
