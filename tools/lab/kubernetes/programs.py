# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds kube-apiserver, kubelet, kubectl and helm. Debian has only kubectl, so they come from conda-forge."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tools.lab import kernels

VARIABLE = "LAB_KUBERNETES"
VERSION = "1.34"
NAMES = ("kube-apiserver", "kubelet", "kubectl")
HELM = (3, 4)


class NoKubernetes(Exception):
    """The programs are not there, and cannot be installed."""


def directory() -> Path:
    """The directory with the programs: the one that ``LAB_KUBERNETES`` names, or one that micromamba fills.

    Raises NoKubernetes if there is neither, and FileNotFoundError if the named one lacks a program.
    """
    if named := os.environ.get(VARIABLE):
        if missing := _missing(Path(named)):
            raise FileNotFoundError(f"{named} lacks {', '.join(missing)}: correct the variable {VARIABLE}")
        return Path(named).absolute()
    prefix = kernels.cache_dir() / f"kubernetes-{VERSION}"
    if not (prefix / "installed").exists():
        _install(prefix, [f"kubernetes-{part}={VERSION}" for part in ("server", "client")], NAMES)
    return prefix / "bin"


def helm(major: int = HELM[-1]) -> Path:
    """Helm of this major version, or any that lies in the directory of ``LAB_KUBERNETES``. Raises NoKubernetes."""
    if (named := os.environ.get(VARIABLE)) and not _missing(Path(named), ["helm"]):
        return Path(named, "helm").absolute()
    prefix = kernels.cache_dir() / f"helm-{major}"
    if not (prefix / "installed").exists():
        _install(prefix, [f"kubernetes-helm={major}"], ["helm"])
    return prefix / "bin/helm"


def _missing(place: Path, names: Sequence[str] = NAMES) -> list[str]:
    return [name for name in names if not os.access(place / name, os.X_OK)]


def _install(prefix: Path, packages: Sequence[str], names: Sequence[str]) -> None:
    remedy = f"set {VARIABLE} to a directory with {', '.join(names)}"
    if shutil.which("micromamba") is None:
        raise NoKubernetes(f"no Kubernetes to test with: install micromamba, or {remedy}")
    prefix.parent.mkdir(parents=True, exist_ok=True)
    with prefix.with_name(f"{prefix.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several workers of pytest may come at once
        if (prefix / "installed").exists():
            return
        shutil.rmtree(prefix, ignore_errors=True)
        command = ["micromamba", "create", "--yes", "--quiet", f"--prefix={prefix}", "--channel=conda-forge", *packages]
        done = subprocess.run(command, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL)
        if done.returncode or _missing(prefix / "bin", names):
            raise NoKubernetes(f"micromamba did not install Kubernetes ({done.stderr.strip()[-300:]}): {remedy}")
        (prefix / "installed").touch()
