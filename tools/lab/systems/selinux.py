# SPDX-License-Identifier: GPL-2.0-or-later
"""Debian 13's default SELinux policy, enforcing in a light guest.

The host compiles all modules of the package once, with Debian's own semodule. No rule is added, and no domain is
permissive. The guest's files are not relabelled: a case labels the few that its confined caller needs.
"""

from __future__ import annotations

import fcntl
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.lab import debian_programs, kernels
from tools.lab.machines.vm import Node

APPEND = "lsm=selinux,bpf"
FS = "/sys/fs/selinux"
_LOAD = f"""
import os
os.write(os.open("{FS}/load", os.O_WRONLY), open("/run/selinux.policy", "rb").read())  # the kernel takes one write
result = None
"""


def policy() -> Path:
    """The binary policy, compiled once. Raises ImageError, KernelError, CalledProcessError."""
    place = kernels.cache_dir() / "selinux"
    place.mkdir(parents=True, exist_ok=True)
    found = place / "trixie.policy"
    with (place / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not found.exists():
            print("selinux: compiling the policy of Debian 13, once", file=sys.stderr, flush=True)
            with tempfile.TemporaryDirectory(dir=place) as draft:
                _compile(Path(draft) / "root").rename(found)
    return found


def _compile(root: Path) -> Path:
    debian_programs.unpack("trixie", ("selinux-policy-default", "policycoreutils"), root)
    (root / "dev/null").touch()
    with (root / "etc/selinux/semanage.conf").open("a") as settings:
        settings.write("policy-version = 33\n")  # the newest format that Linux 6.12 reads
    modules = [f"-i/{path.relative_to(root)}" for path in sorted(root.glob("usr/share/selinux/default/*.pp.bz2"))]
    subprocess.run(["chroot", str(root), "semodule", "--noreload", "--store=default", *modules], check=True)
    (made,) = root.glob("etc/selinux/default/policy/policy.*")
    return made


def load(node: Node) -> None:
    """Load the policy in a node that has booted with ``APPEND``, and enforce it. What runs there is in kernel_t."""
    node.put("/run/selinux.policy", policy().read_bytes())
    node.run(f"mount -t selinuxfs selinuxfs {FS}", check=True)
    node.py(_LOAD, 300)
    label(node, "/", "root_t")
    node.run(f"echo 1 > {FS}/enforce", check=True)


def label(node: Node, path: str, kind: str) -> None:
    """Give a file an SELinux type."""
    source = "import os; result = os.setxattr(path, 'security.selinux', context.encode())"
    node.py(source, path=path, context=f"system_u:object_r:{kind}:s0")


def entering(domain: str) -> str:
    """Shell commands that move their shell into a domain.

    The policy has no such transition, so it is not enforced during that one write.
    """
    context = f"system_u:system_r:{domain}:s0"
    return f"echo 0 > {FS}/enforce && echo -n {context} > /proc/self/attr/current && echo 1 > {FS}/enforce"
