# SPDX-License-Identifier: GPL-2.0-or-later
"""A scene for a real systemd whose /run is full. The daemon's unit only sleeps, and no gate is loaded."""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
from pathlib import Path

from enforcer import settings
from enforcer.install.pair.services import run_command
from enforcer.install.switching import GateSwitch
from enforcer.node import run_files
from tools.rig import many_luns
from tools.rig.disks import Disks

RUN = Path("/run/enforcer")
_GENERATOR = """#!/bin/sh
[ -e /run/enforcer/off ] && mkdir "$2/enforcer-zfs-import@.service.d" &&
    echo "[Unit]" > "$2/enforcer-zfs-import@.service.d/60-enforcer-barred.conf"
"""
_NUMBERS = itertools.count()


def _fill(lacking: str) -> None:
    now = os.statvfs("/run")
    pages, inodes = now.f_blocks - now.f_bfree + 8, now.f_files - now.f_ffree + 8
    limit = f"nr_blocks={pages}" if lacking == "pages" else f"nr_inodes={inodes}"
    subprocess.run(["mount", "--options-mode=ignore", "-o", f"remount,{limit}", "/run"], check=True)
    with contextlib.suppress(OSError):
        for number in _NUMBERS:
            Path(f"/run/filler{number}").write_bytes(bytes(4096 if lacking == "pages" else 0))


def _is_active() -> bool:
    return run_command(("systemctl", "is-active", "enforcerd"))[0] == 0


def off_and_on(where: Path) -> dict[str, object]:
    lacking, root = (where / "case").read_text(), where / "root"
    many_luns.make(root, 1, mounted=0).process(1, "init", 1)
    (root / "run").symlink_to("/run")
    generator = Path("/run/systemd/system-generators/bar")
    for folder in (RUN, generator.parent, where / "audit"):
        folder.mkdir()
    generator.write_text(_GENERATOR)
    generator.chmod(0o755)
    places = {"bpffs": where / "no-pins", "log_dir": where / "audit", "state_dir": where / "state"}
    chosen = settings.parse("[paths]\n" + "".join(f'{key} = "{path}"\n' for key, path in places.items()))
    switch = GateSwitch(chosen, Disks(root), run_command)
    run_files.write_promises(RUN, (run_files.Promise("8:0", "sd", (many_luns.name(0),), ("sd",)),))
    run_command(("systemctl", "start", "enforcerd"))

    _fill(lacking)
    seen: dict[str, object] = {"reload": run_command(("systemctl", "daemon-reload"))[1], "off": " ".join(switch.off())}
    seen |= {"promised": len(run_files.read_promises(RUN)), "runs while off": _is_active()}
    _fill(lacking)
    return seen | {"on": " ".join(switch.on()), "runs": _is_active()}
