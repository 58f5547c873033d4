# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the login user of a process.

Only the kernel is asked, because a process chooses its own environment.
"""

from __future__ import annotations

import contextlib
import pwd
import threading
from pathlib import Path

from enforcer.linux.files.small_file import content
from enforcer.linux.processes.process import PROC, status_field

_UNSET = 0xFFFFFFFF
_MAX_PARENTS = 64
_NAME_TIMEOUT_S = 1.0  # the directory service may be part of the outage


def audit_fields(pid: int, proc: Path | str = PROC) -> dict[str, object]:
    """Return the keys of an audit record that name the login user; none if the process is gone."""
    try:
        uid = _login_uid(pid, proc)
    except (OSError, ValueError, IndexError):
        return {}
    return {"user": _user_name(uid), "login_uid": uid}


def _login_uid(pid: int, proc: Path | str) -> int:
    """Read the login uid, which sudo and su do not change.

    Without pam_loginuid, take the uid of the nearest ancestor that is not root's.
    """
    with contextlib.suppress(FileNotFoundError):
        if (uid := int(content(f"{proc}/{pid}/loginuid"))) != _UNSET:
            return uid
    for _ in range(_MAX_PARENTS):
        status = content(f"{proc}/{pid}/status")
        uid, pid = int(status_field(status, b"Uid").split()[0]), int(status_field(status, b"PPid"))
        if uid or not pid:
            return uid
    return 0


def _user_name(uid: int) -> str:
    if not uid:
        return "root"
    names = [f"uid {uid}"]

    def look_up() -> None:
        with contextlib.suppress(KeyError):
            names.append(pwd.getpwuid(uid).pw_name)

    thread = threading.Thread(target=look_up, name="user-name", daemon=True)
    thread.start()
    thread.join(_NAME_TIMEOUT_S)
    return names[-1]
