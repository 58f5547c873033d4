# SPDX-License-Identifier: GPL-2.0-or-later
"""systemd accepts the units."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from enforcer.install.kubernetes import files

ROOT = Path(__file__).resolve().parents[3]


UNITS = (
    *("enforcerd.service", "enforcer-keeper.service", "enforcer-revoker.service", "enforcer-drain.service"),
    "enforcer-lock-space.service",
    "enforcer-unlabel.service",
    "enforcer-off-boot.service",
    "enforcer-before-pacemaker.service",
    "enforcer-prepare@.service",
    "enforcer-zfs-import@.service",
    *("enforcer-seal@.service", "enforcer-mounted@.service", "enforcer-await@.service", "enforcer-unseal.service"),
    *("enforcer-seal-check.path", "enforcer-seal-check.service"),
)
# The order of kubeadm's unit. Starting it starts all of ours, so a cycle would show.
KUBELET = f"""[Unit]
Wants=network-online.target {" ".join(UNITS[:4])}
After=network-online.target
[Service]
ExecStart=/bin/true
"""


def test_units(tmp_path: Path) -> None:
    for unit in UNITS:
        text = (ROOT / "tools/shipped/systemd" / unit).read_text()
        # paths that are there on every machine; the interpreter is what it will be
        text = text.replace("@PREFIX@", "/usr")
        (tmp_path / unit).write_text(text)
    (tmp_path / "enforcerd.service.d").mkdir()
    shutil.copy(ROOT / "tools/shipped/systemd/enforcerd-early.conf", tmp_path / "enforcerd.service.d/10-early.conf")
    (tmp_path / "enforcerd.service.d/20-kubelet.conf").write_text(files.order_text())
    (tmp_path / "kubelet.service").write_text(KUBELET)
    units = [str(tmp_path / unit).replace("@.", "@srv-db.") for unit in (*UNITS, "kubelet.service")]
    done = subprocess.run(["systemd-analyze", "verify", "--man=no", *units], capture_output=True, text=True)
    said = [line for line in done.stderr.splitlines() if "enforcer" in line]
    assert done.returncode == 0 and said == []
