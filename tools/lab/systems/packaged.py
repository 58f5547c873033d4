# SPDX-License-Identifier: GPL-2.0-or-later
"""A Debian machine for the package. It has etcd, a LUN for /srv/db, and one that it must not use."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from enforcer import __version__
from tools.lab import debian, variants
from tools.lab.debian import Debian
from tools.lab.lab import Lab
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.systems import server
from tools.packaging import deb, tree

# Installed by the host, which is quicker.
DEPENDS = ("libbpf1", "python3-pyelftools", "python3-rich", "python3-tomlkit", "python3-venv")
OWN, FOREIGN = 0x5000C50015EA71AC, 0x5000C50015EA71AD
UNITS = "enforcer-revoker enforcer-keeper enforcerd enforcer-drain"
FSTAB = f"/dev/disk/by-id/wwn-{OWN:#x} /srv/db ext4 _netdev,x-systemd.requires=enforcer-prepare@srv-db.service 0 2\n"
POLICY = f"""
[[rule]]
id = "foreign"
mode = "enforce"
on = ["mount", "write-open"]
match = {{ device = ["wwn-{FOREIGN:#x}"] }}
verdict = "deny"
errno = "EBUSY"

[[rule]]
id = "db"
mode = "enforce"
on = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["wwn-{OWN:#x}"] }}
"""


@dataclass(frozen=True, slots=True)
class Site:
    """All methods raise CommandFailed."""

    node: Debian
    lab: Lab

    def sh(self, command: str) -> str:
        """What a command prints. If it fails, the error has the journal too."""
        told = "journalctl -b -n 60 -o short-monotonic --no-pager >&2; false"
        return self.node.run(f"{{ {command}; }} 2>&1 || {{ {told}; }}", 900, check=True).out.strip()

    def install(self, later: int = 0) -> str:
        """Install the package, or a later one that has another object. Returns what dpkg has said."""
        with tempfile.TemporaryDirectory() as place:
            top = Path(place, "top")
            tree.lay_out(top, deb.MODULES)
            if later:
                (top / deb.MODULES / "enforcer/kernel/enforcer.bpf.o").write_bytes(variants.another_version(later))
            package = deb.pack(top, Path(place), f"{__version__}+{later}")
            self.node.put("/root/mount-enforcer.deb", debian.plain(package.read_bytes()))
        return self.sh("dpkg -i /root/mount-enforcer.deb </dev/null")

    def configure(self) -> None:
        """Write settings and policy."""
        self.node.put("/etc/enforcer/enforcer.toml", server.SETTINGS.format(endpoints=json.dumps(self.lab.etcd_urls)))
        self.node.put("/etc/enforcer/policy.d/10-site.toml", POLICY)

    def leases(self) -> list[int]:
        """The token of each lease in etcd."""
        assert self.lab.etcd is not None
        records = self.lab.etcd.leases().values()
        return [int(record.value.get("token", record.mod_revision)) for record in records]

    def refuses(self) -> bool:
        """Whether a mount of the foreign LUN is refused."""
        said = self.sh(f"mount -t ext4 /dev/disk/by-id/wwn-{FOREIGN:#x} /mnt && umount /mnt; true")
        assert not said or "busy" in said or "Can't open blockdev" in said, said  # Debian 12, Debian 13
        return bool(said)


@contextmanager
def site(release: str, kernel: str) -> Iterator[Site]:
    """Nothing of mount-enforcer is on it yet. Raises ImageError, LostVM, CommandFailed."""
    luns = [
        SharedDisk(f"lun{n}", 32 << 20, wwn=wwn, filesystems=(Made("ext4"),)) for n, wwn in enumerate((OWN, FOREIGN))
    ]
    installed = debian.image(release, DEPENDS)
    lab = Lab(kernel, 1, luns)
    with debian.machine_in(lab, installed, lab.nodes.pop().networks) as node:
        server.connect(node)
        yield Site(node, lab)
