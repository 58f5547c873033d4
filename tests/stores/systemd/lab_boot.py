# SPDX-License-Identifier: GPL-2.0-or-later
"""The installed generator beside those of systemd, and the boot that the real systemd plans from them."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from enforcer.install import layout
from enforcer.install.node import InstallRoot

PREPARE = "enforcer-prepare@srv-db.service"
GENERATORS = "/usr/lib/systemd/system-generators"
# As with NetworkManager, the network comes after the local filesystems.
NETWORK = "[Unit]\nBefore=network-online.target\n[Service]\nExecStart=/bin/true\n"
BOOT = "[Unit]\nWants=basic.target local-fs.target remote-fs.target net.service\n"


class Node:
    """An installation below a directory. Its prefix is not mounted yet."""

    def __init__(self, top: Path) -> None:
        self.top, self.said, self.plan = top, "", ""
        InstallRoot(top).put(layout.shipped(Path("/opt/not-mounted")))
        (top / layout.UNITS[1:] / "net.service").write_text(NETWORK)
        (top / layout.UNITS[1:] / "boot.target").write_text(BOOT)

    def put(self, name: str, text: str) -> None:
        (self.top / name).parent.mkdir(parents=True, exist_ok=True)
        (self.top / name).write_text(text)

    def boot(self, fstab: str, switches: str = "quiet", crypttab: str = "") -> None:
        """Run the generators, and let systemd plan the boot."""
        self.put("etc/crypttab", crypttab + "\n")
        (self.top / "etc/fstab").write_bytes(os.fsencode(fstab + "\n"))
        normal, early, late = places = [self.top / name for name in ("normal", "early", "late")]
        for place in places:
            place.mkdir()
        env = {"PATH": "/usr/sbin:/usr/bin", "SYSTEMD_FSTAB": f"{self.top}/etc/fstab", "SYSTEMD_PROC_CMDLINE": switches}
        env |= {"SYSTEMD_CRYPTTAB": f"{self.top}/etc/crypttab", "ENFORCER_ETC": f"{self.top}/etc"}
        for name in ("fstab", "cryptsetup"):
            subprocess.run([f"{GENERATORS}/systemd-{name}-generator", *places], env=env, capture_output=True)
        ours = subprocess.run([self.top / layout.GENERATOR[1:], *places], env=env, capture_output=True, check=True)
        self.said = os.fsdecode(ours.stderr)
        self.path = f"{early}:{self.top}/etc/systemd/system:{self.top}{layout.UNITS}:{normal}:{layout.UNITS}:{late}"
        test = ["/usr/lib/systemd/systemd", "--test", "--system", "--unit=boot.target", "--no-pager"]
        user = None if os.geteuid() else 65534  # it refuses root
        done = subprocess.run(test, env={"SYSTEMD_UNIT_PATH": self.path}, user=user, capture_output=True, check=True)
        self.plan = os.fsdecode(done.stdout)
        assert b"ordering cycle" not in done.stderr

    def of(self, unit: str, key: str) -> set[str]:
        """The values of one setting, as systemd has loaded the unit."""
        found = re.search(rf"^\t-> Unit {re.escape(unit)}:\n((?:\t\t.*\n)*)", self.plan, re.MULTILINE)
        assert found, f"systemd has not loaded {unit}"
        return set(re.findall(rf"^\t+{key}: (.*?)(?: \(.*\))?$", found[1], re.MULTILINE))

    def is_local(self, unit: str) -> bool:
        return any(unit in self.of("local-fs.target", key) for key in ("Requires", "After"))

    def fsck(self) -> str:
        """The check that systemd's own generator has put before /srv/db."""
        (unit,) = (unit for unit in self.of("srv-db.mount", "Requires") if unit.startswith("systemd-fsck@"))
        return unit


@contextlib.contextmanager
def installed() -> Iterator[Node]:
    """A node in a directory that the user nobody can read."""
    top = Path(tempfile.mkdtemp())
    top.chmod(0o755)
    try:
        yield Node(top)
    finally:
        shutil.rmtree(top)
