# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the kubelet of this node: its kubeconfig, its environment, and the units that may start it."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.util.errors import PrerequisiteMissing, UsageError

KUBECONFIG_PATHS = (
    "etc/kubernetes/kubelet.conf",  # kubeadm
    "var/lib/rancher/k3s/agent/kubelet.kubeconfig",
    "var/lib/rancher/rke2/agent/kubelet.kubeconfig",
    "var/lib/k0s/kubelet.conf",
    "var/snap/microk8s/current/credentials/kubelet.config",
    "var/lib/kubelet/kubeconfig",  # OpenShift, EKS, GKE
)
UNITS = (
    *("kubelet", "k3s", "k3s-agent", "rke2-server", "rke2-agent", "k0scontroller", "k0sworker"),
    "snap.microk8s.daemon-kubelite",
)
_PROGRAMS = ("kubelet", "kubelite", "k3s-server", "k3s-agent")  # the last three have the kubelet inside
_UNIT = re.compile(r"^0::/(?:[\w.-]+\.slice/)+([\w.@:-]+)\.service(?:/|$)", re.MULTILINE | re.ASCII)
# These belong to one start of the kubelet's unit, systemd.exec(5).
_PER_START_VARIABLES = re.compile(
    r"INVOCATION_ID|JOURNAL_STREAM|NOTIFY_SOCKET|(SYSTEMD_EXEC|LISTEN|WATCHDOG|MEMORY_PRESSURE)_.*"
)


@dataclass(frozen=True, slots=True)
class KubeletProcess:
    """The kubelet's process. Its command line may name no kubeconfig, and it may have no unit."""

    kubeconfig: Path | None = None
    unit: str = ""
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)


def running(root: Path) -> KubeletProcess:
    """Find the running kubelet.

    Only a process of root outside all containers counts: anybody can call a program kubelet.
    """
    for process in root.glob("proc/[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended
            status = os.fsdecode((process / "status").read_bytes())
            name = status.partition("\n")[0].removeprefix("Name:\t")
            if name in _PROGRAMS and "\nUid:\t0\t0\t" in status and (process / "root").samefile(root):
                unit = _UNIT.search(os.fsdecode((process / "cgroup").read_bytes()))
                service = unit[1] if unit and not unit[1].startswith("user@") else ""
                return KubeletProcess(_kubeconfig_argument(process), service, _environment(process))
    return KubeletProcess()


def _environment(process: Path) -> dict[str, str]:
    try:
        entries = [os.fsdecode(each).partition("=") for each in (process / "environ").read_bytes().split(b"\0")]
    except OSError:
        return {}
    return {name: value for name, _, value in entries if name and not _PER_START_VARIABLES.fullmatch(name)}


def _kubeconfig_argument(process: Path) -> Path | None:
    named = re.findall(rb"(?<=\0)--kubeconfig[=\0]([^\0]+)", (process / "cmdline").read_bytes())
    return (process / "cwd").readlink() / os.fsdecode(named[-1]) if named else None


def usual_kubeconfig(root: Path) -> Path:
    """The one kubeconfig that lies in a usual place. Raises EnforcerError."""
    found = [root / place for place in KUBECONFIG_PATHS if (root / place).exists()]
    if len(found) > 1:
        raise UsageError(
            f"both {found[0]} and {found[1]} are kubeconfigs of a kubelet", hint="choose one with --kubeconfig FILE"
        )
    if not found:
        hint = "join this node to its cluster first, or name the kubelet's file with --kubeconfig FILE"
        raise PrerequisiteMissing("no running kubelet names a kubeconfig, and none lies in a usual place", hint=hint)
    return found[0]
