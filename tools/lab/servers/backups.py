# SPDX-License-Identifier: GPL-2.0-or-later
"""Backups of the lab's etcd, and the ways in which people put an etcd back."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path

from tools.lab import debian_etcd
from tools.lab.servers.etcd import EtcdServer

WAYS = ("copied directory", "snapshot", "snapshot with bumped revision", "snapshot as a new cluster", "emptied")
_OPTIONS = {
    "snapshot with bumped revision": ("--bump-revision=1000000", "--mark-compacted"),
    "snapshot as a new cluster": ("--initial-cluster-token=restored",),
}


class Backup:
    """The state of an etcd at this moment, for one of ``WAYS``. Raises EtcdError, CalledProcessError."""

    def __init__(self, etcd: EtcdServer, way: str) -> None:
        self._etcd, self._way = etcd, way
        self._place = Path(tempfile.mkdtemp(prefix="backup-", dir=etcd.workdir))
        if way == "copied directory":
            etcd.kill()
            for member in etcd.members:
                shutil.copytree(etcd.workdir / member.name, self._place / member.name)
            etcd.start()
        elif way != "emptied":
            _run("etcdctl", f"--endpoints={etcd.url}", "snapshot", "save", str(self._place / "snapshot"))

    def restore(self) -> None:
        """Stop etcd, replace its data, and start it."""
        etcd = self._etcd
        etcd.kill()
        for member in etcd.members:
            data = etcd.workdir / member.name
            shutil.rmtree(data)
            if self._way == "copied directory":
                (self._place / member.name).rename(data)
            elif self._way != "emptied":
                _run(
                    *("etcdutl", "snapshot", "restore", str(self._place / "snapshot"), f"--data-dir={data}"),
                    f"--name={member.name}",
                    f"--initial-advertise-peer-urls={member.peer_url}",
                    "--initial-cluster=" + ",".join(f"{other.name}={other.peer_url}" for other in etcd.members),
                    *_OPTIONS.get(self._way, ()),
                )
        shutil.rmtree(self._place)
        etcd.start()


def _run(tool: str, *arguments: str) -> None:
    subprocess.run([debian_etcd.program(tool), *arguments], check=True, capture_output=True, timeout=120)
