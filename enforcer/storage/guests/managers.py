# SPDX-License-Identifier: GPL-2.0-or-later
"""Asks the manager of a guest that runs on this node whether it begins to migrate that guest now."""

from __future__ import annotations

import os
import re
from pathlib import Path
from subprocess import TimeoutExpired

from enforcer.linux.processes.run import run
from enforcer.storage.guests.qemu import QEMU
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal, from_bytes

WITHIN_S = 10.0
_ENVIRONMENT = {"PATH": "/usr/local/bin:/usr/bin:/bin", "LC_ALL": "C"}
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# virDomainJobType and virDomainJobOperation in libvirt-domain.h
_RUNNING, _MIGRATION_OUT = ("1", "2"), "5"
# Proxmox VE gives each task a process of this title: node, three numbers, type, guest, user (PVE::UPID)
_TASK = re.compile(rb"task UPID:[^:]+(?::[0-9A-F]+){3}:qmigrate:(\d+):")


class GuestManagers:
    """Queries libvirt and Proxmox VE. Tests replace this object. Not for an event loop."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._proc = root / "proc"

    def confirm_migration(self, guest: str) -> None:
        """Raise EnforcerError with the reason, unless a migration of this guest is starting.

        ``guest`` is as in ``GuestProcess.guest``.
        """
        name = guest.removeprefix(QEMU)
        if _UUID.fullmatch(name):  # virsh would take a number for that of another domain
            confirm_job(self.job_info(name))
        elif os.fsencode(name) not in self._proxmox_migrations():
            raise EnforcerError("no manager migrates it")

    def job_info(self, uuid: str) -> str:
        """Return libvirt's description of the domain's current job. Raises EnforcerError."""
        words = ("virsh", "--connect=qemu:///system", "domjobinfo", "--rawstats", uuid)
        try:
            done = run(words, WITHIN_S, env=_ENVIRONMENT)
        except TimeoutExpired:
            raise EnforcerError(f"libvirt does not answer within {WITHIN_S:g} s") from None
        except OSError as error:
            raise EnforcerError(f"libvirt cannot be asked: virsh: {error.strerror}") from None
        if done.returncode:
            raise EnforcerError(f"libvirt cannot be asked: {for_terminal(from_bytes(done.stderr.strip()))}")
        return done.stdout.decode(errors="replace")

    def _proxmox_migrations(self) -> set[bytes]:
        """Return the guests that Proxmox VE migrates.

        A user can give a process any title, so only root's processes count.
        """
        found = set[bytes]()
        for process in self._proc.glob("[0-9]*"):
            try:
                # the name comes first, because the command line of a process that hangs may hang too
                ours = (process / "comm").read_bytes().startswith(b"task UPID:") and _is_owned_by_root(process)
                if ours and (task := _TASK.match((process / "cmdline").read_bytes())):
                    found.add(task[1])
            except OSError:  # it has ended
                continue
        return found


def _is_owned_by_root(process: Path) -> bool:
    return b"\nUid:\t0\t" in (process / "status").read_bytes()


def confirm_job(output: str) -> None:
    """Raise EnforcerError unless ``virsh domjobinfo --rawstats`` shows a starting migration.

    The job does not name its target. But the target opens its disks before anything is sent. So once data flows,
    whoever asks for the disks is not the target.
    """
    job = {key: value.strip() for key, _, value in (line.partition(":") for line in output.split("\n"))}
    if job.get("Job type") not in _RUNNING or job.get("operation") != _MIGRATION_OUT:
        raise EnforcerError("libvirt does not migrate it")
    if job.get("data_processed", "0") != "0":
        raise EnforcerError("libvirt already sends it to another QEMU")
