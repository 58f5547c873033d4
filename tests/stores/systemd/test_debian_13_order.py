# SPDX-License-Identifier: GPL-2.0-or-later
"""The systemd of Debian 13 finds no ordering cycle beside ``x-enforcer``. That of Debian 12 orders less."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

import pytest
from lab_boot import installed

from enforcer.boot.fstab import tables
from enforcer.boot.generator import generator
from enforcer.install import layout
from tools.lab import kernels

OPTIONS = """growfs growfs,nofail makefs pcrfs rw-only automount automount,x-systemd.growfs,usrquota device-bound
device-timeout=5 mount-timeout=5 idle-timeout=5 requires=net.service wants=net.service after=local-fs.target
before=remote-fs.target requires-mounts-for=/var wants-mounts-for=/var wanted-by=local-fs.target,x-systemd.growfs
required-by=remote-fs.target after=remote-fs.target,x-systemd.growfs rw-only,usrquota,grpquota rw-only,prjquota"""


def unpacked() -> Path:
    """The packages of Debian 13's systemd, downloaded once."""
    root = kernels.cache_dir() / "systemd-trixie"
    root.parent.mkdir(parents=True, exist_ok=True)
    with kernels.locked(root.with_suffix(".lock")), tempfile.TemporaryDirectory(dir=root.parent) as draft:
        if not root.exists():
            apt, status = kernels.Apt(Path(draft, "apt"), ("trixie",)), Path(draft, "status")
            status.touch()
            apt.update()
            for package in apt.download(["systemd"], status, Path(draft, "debs")):
                subprocess.run(["dpkg", "-x", package, Path(draft, "root")], check=True)
            Path(draft, "root").rename(root)
    return root


@pytest.mark.soak
def test_no_option_of_systemd_and_no_quota_makes_a_cycle(monkeypatch: pytest.MonkeyPatch) -> None:
    root = unpacked()
    (loader,) = root.glob("usr/lib/*-linux-gnu/ld-linux-*")
    run = f"{loader} --library-path {loader.parent}:{loader.parent}/systemd {root}"
    with installed() as node:
        fstab, theirs, early, normal = (node.top / name for name in ("fstab", "theirs", "early", "normal"))
        lines = (f"/dev/d{n} /m{n} ext4 x-enforcer,x-systemd.{each} 0 2\n" for n, each in enumerate(OPTIONS.split()))
        fstab.write_text("".join(lines) + "/dev/sdy /m0/below ext4 usrquota\n")
        theirs.write_text(f'#!/bin/sh\nexec {run}{generator.SYSTEMDS_GENERATOR} "$@"\n')
        theirs.chmod(0o755)
        early.mkdir()
        normal.mkdir()
        monkeypatch.setattr(generator, "SYSTEMDS_GENERATOR", str(theirs))
        env = {"PATH": "/usr/sbin:/usr/bin", "SYSTEMD_FSTAB": str(fstab), "SYSTEMD_PROC_CMDLINE": ""}
        subprocess.run([theirs, normal, early, normal], env=env, check=True)
        assert not list(generator.generate(tables.read(fstab), normal, early, "/usr", ()))
        env["SYSTEMD_UNIT_PATH"] = f"{early}:{node.top}{layout.UNITS}:{normal}:{root}{layout.UNITS}"
        verify = f"{run}/usr/bin/systemd-analyze verify --man=no boot.target".split()
        said = subprocess.run(verify, env={**env, "SYSTEMD_LOG_LEVEL": "debug"}, capture_output=True, text=True).stderr
    assert "Installed new job m0.mount/start" in said and "ordering cycle" not in said
