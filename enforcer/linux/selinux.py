# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the state of SELinux from its filesystem (security/selinux/selinuxfs.c)."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

FS = Path("/sys/fs/selinux")
_PERMISSIVE = 0x1  # AVD_FLAGS_PERMISSIVE: of the source's domain alone


class SelinuxPolicy(NamedTuple):
    """The policy that is loaded."""

    enforcing: bool
    has_levels: bool  # MLS or MCS

    def file_context(self, kind: str) -> str:
        """Return the context of a system file of this type, at the level that all may read."""
        return f"system_u:object_r:{kind}{':s0' if self.has_levels else ''}"


def loaded_policy() -> SelinuxPolicy | None:
    """Return the loaded policy; None if SELinux is off or has none."""
    try:
        if b":" not in (FS / "initial_contexts/kernel").read_bytes():  # just "kernel" until a policy is loaded
            return None
        return SelinuxPolicy(*((FS / name).read_bytes().startswith(b"1") for name in ("enforce", "mls")))
    except OSError:
        return None


def context_of(pid: int) -> str:
    """Read the context of a process. Raises OSError."""
    return Path(f"/proc/{pid}/attr/current").read_text().rstrip("\0\n")


def may_kill(source: str, target: str) -> bool:
    """Return True if ``source`` may send SIGKILL to ``target`` now (``sel_write_access``).

    Both are contexts. Raises OSError, ValueError.
    """
    if not (policy := loaded_policy()) or not policy.enforcing:
        return True
    kind, permission = (int((FS / "class/process" / name).read_bytes()) for name in ("index", "perms/sigkill"))
    with (FS / "access").open("r+b", buffering=0) as access:
        access.write(f"{source} {target} {kind}".encode())
        allowed, *_, flags = access.read(256).split()
    return bool(int(allowed, 16) >> (permission - 1) & 1 or int(flags, 16) & _PERMISSIVE)
