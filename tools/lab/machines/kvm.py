# SPDX-License-Identifier: GPL-2.0-or-later
"""The choice between KVM and an emulated CPU.

On some machines with a /dev/kvm, stock kernels hang. So the lab uses KVM only after a guest has booted with it, and
remembers the outcome for this boot of the host. ``LAB_KVM=0`` turns KVM off.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from tools.lab.kernels import Kernel, cache_dir, locked
from tools.lab.machines import images, initramfs
from tools.lab.machines.vm import LostVM, Node

TCG = "tcg,thread=multi"
_KVM = "kvm"
_PATIENCE_S = 25.0


def _boots(kernel: Kernel) -> bool:
    disks = {"programs": images.programs(print), "modules": images.modules(kernel), "checkout": images.checkout()}
    with tempfile.TemporaryDirectory(dir="/var/tmp") as place:
        probe = Node("kvm-probe", kernel, Path(place, "initramfs"), Path(place), images=disks, accel=_KVM)
        initramfs.build(kernel, probe.initramfs)
        try:
            probe.start(timeout_s=_PATIENCE_S)
        except LostVM:
            return False
        finally:
            probe.kill()
    return True


def accelerator(kernel: Kernel, device: Path = Path("/dev/kvm"), boots: Callable[[Kernel], bool] = _boots) -> str:
    """Choose QEMU's -accel. Raises ImageError."""
    if os.environ.get("LAB_KVM") == "0" or not os.access(device, os.R_OK | os.W_OK):
        return TCG
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    verdict = cache_dir() / f"kvm-{boot_id}"
    with locked(cache_dir() / "kvm.lock", "lab: another run tries KVM, waiting"):
        if not verdict.exists():
            verdict.write_text(_KVM if boots(kernel) else TCG)
        return _KVM if verdict.read_text() == _KVM else TCG
