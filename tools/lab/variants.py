# SPDX-License-Identifier: GPL-2.0-or-later
"""Other objects than the checkout's own, and the released version, for cases about upgrades and holes."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.lab.cluster import Cluster
from tools.lab.machines.images import CHECKOUT
from tools.lab.machines.vm import Node
from tools.packaging import bpf

RELEASED = CHECKOUT / "tests/compat/samples"
_DAEMON = f"{sys.executable} -m enforcer.daemon.main"


def without(program: str) -> bytes:
    """The object, compiled without one program. Raises CompileError."""
    with tempfile.TemporaryDirectory() as place:
        root = Path(place)
        for header in Path(shutil.copytree(CHECKOUT / "bpf", root / "bpf")).glob("*.h"):
            header.write_text(re.sub(rf"(?ms)^SEC\S+\nint (BPF_PROG\()?{program}\b.*?^}}\n", "", header.read_text()))
        bpf.compile_object(root / "object", root)
        return (root / "object").read_bytes()


def renamed(old: str, new: str) -> bytes:
    """The object with another name, of the same length, for a field, a kfunc or a hook: as if the kernel lacked it."""
    compiled = bpf.OBJECT.read_bytes()
    if len(old) != len(new) or f"{old}\0".encode() not in compiled:
        raise ValueError(f"{old} cannot become {new} in the object")
    return compiled.replace(f"{old}\0".encode(), f"{new}\0".encode())


def another_version(number: int) -> bytes:
    """The same programs under another digest. A loader reads nothing behind the end of an ELF file."""
    return bpf.OBJECT.read_bytes() + str(number).encode()


def use(node: Node, variant: bytes) -> None:
    """The next daemon of this node loads this object."""
    node.put("/run/variant.o", variant)
    node.run(f"umount {bpf.OBJECT}; mount --bind /run/variant.o {bpf.OBJECT}", check=True)


def released_0_4(place: Path) -> Path:
    """Unpack the sources of version 0.4.0 there, and compile its object. Raises CompileError, CalledProcessError."""
    return _unpacked(place, *(RELEASED / "0.4.0").glob("source-*.tar.xz"))


def released_0_6(place: Path) -> Path:
    """The same for version 0.6.0."""
    return _unpacked(place, *(RELEASED / "0.6.0").glob("source-*.tar.xz"))


def detach(cluster: Cluster, node: Node) -> None:
    """Stop the daemon and remove its gate, so that an older version can start. Raises CommandFailed."""
    cluster.stop_daemon(node)
    node.run("sed -i /^protect/d /etc/enforcer/enforcer.toml", check=True)  # 0.1.0 does not know this key
    node.run(f"cd {CHECKOUT}; {_DAEMON} --detach", check=True)


def start_released(cluster: Cluster, node: Node, source: Path) -> None:
    """Start the daemon of these sources on a node without a gate. Raises CommandFailed."""
    subprocess.run([sys.executable, "-m", "compileall", "-q", source / "enforcer"], check=True)
    node.put("/run/old.tar", subprocess.check_output(["tar", "-cC", source, "enforcer"]))
    node.run("mkdir /run/old; tar -xf /run/old.tar -C /run/old", check=True)
    cluster.ready(node, daemon=node.spawn(f"cd /run/old; exec {_DAEMON} >>/run/enforcerd.log 2>&1"))


def _unpacked(place: Path, *archives: Path) -> Path:
    place.mkdir(exist_ok=True)
    for archive in archives:
        subprocess.run(["tar", "-xf", archive, "-C", place], check=True)
    bpf.compile_object(place / "enforcer/kernel/enforcer.bpf.o", place)
    return place
