# SPDX-License-Identifier: GPL-2.0-or-later
"""The real helm with the project's chart, and images for it."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

from enforcer import __version__
from tools.lab.kubernetes import programs
from tools.lab.machines.images import CHECKOUT
from tools.packaging import image, runtime

CHART = CHECKOUT / "tools/rollout/chart"
NAME = "mount-enforcer"
NAMESPACE = "kube-system"
NEXT_VERSION = f"{__version__}.next"


class Helm:
    """It keeps its own files in ``workdir``. Without a kubeconfig, it knows no cluster. Raises NoKubernetes."""

    def __init__(self, workdir: Path, kubeconfig: Path | None = None, major: int = programs.HELM[-1]) -> None:
        self._program = programs.helm(major)
        self._environment = {"HOME": str(workdir), "KUBECONFIG": str(kubeconfig or os.devnull)}

    def run(self, *arguments: str, **values: object) -> str:
        """Run helm, and return its output. Raises RuntimeError with its complaint."""
        command = [str(self._program), f"--namespace={NAMESPACE}", *arguments, *(["--values=-"] if values else [])]
        given = json.dumps(values, ensure_ascii=False)
        done = subprocess.run(command, input=given, env=self._environment, capture_output=True, text=True, timeout=300)
        if done.returncode:
            raise RuntimeError(f"helm {' '.join(arguments)}: {done.stdout}{done.stderr}")
        return done.stdout

    def apply(self, *options: str, **values: object) -> str:
        """Install or upgrade the release. All other values get their defaults. Raises RuntimeError."""
        return self.run("upgrade", "--install", "--reset-values", NAME, str(CHART), *options, **values)


def images(place: Path) -> list[Path]:
    """Build the image of this checkout, and one with another name to upgrade to. Raises OSError, CalledProcessError."""
    runtime.unpack_debian(place / "debian")
    for version in (__version__, NEXT_VERSION):
        runtime.lay_out(place / version, place / "debian", version)
    return [image.pack(place / version, place, version) for version in (__version__, NEXT_VERSION)]
