# SPDX-License-Identifier: GPL-2.0-or-later
"""Records in the audit log who ran a command that changes protection without the daemon."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from enforcer.audit import inbox
from enforcer.audit.journal import Journal
from enforcer.audit.record import Origin, notice
from enforcer.audit.writer import AuditLog
from enforcer.frontend.control_client import ControlClient
from enforcer.linux.files import file_lock
from enforcer.linux.processes import login
from enforcer.linux.processes.accounts import group_id
from enforcer.node.identity import boot_id
from enforcer.node.single_instance import is_locked
from enforcer.settings import Settings
from enforcer.util.errors import EnforcerError, NotListening

_TIMEOUT_S = 5.0  # a way out must not hang on the log's disk
_DAEMON_TIMEOUT_S = 2.0


def record(settings: Settings, kind: str, reason: str, facts: Mapping[str, object] | None = None) -> str:
    """Write one note with the login user. Return "", or a sentence on why it is not recorded. Never raises.

    If the daemon hangs or is too old to take the note, the next writer of the log adds it, with the time of this call.
    """
    errors = [f"{settings.paths.log_dir} did not answer within {_TIMEOUT_S:g} s"]

    def work() -> None:
        try:
            origin = Origin(settings.node.name or os.uname().nodename, boot_id())
            note = notice(origin, kind, reason, facts) | login.audit_fields(os.getpid())
            inbox.put(Path(settings.paths.log_dir), note)
            _deliver(settings, origin)
            errors.append("")
        except Exception as error:
            errors.append(str(error) or type(error).__name__)

    thread = threading.Thread(target=work, name="command-log", daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        errors.append(str(error))
    else:
        thread.join(_TIMEOUT_S)
    return f"this command is not in the audit log: {why}" if (why := errors[-1]) else ""


def _deliver(settings: Settings, origin: Origin) -> None:
    """Have the daemon empty the inbox, or do it here if none runs. Raises OSError."""
    run_dir = Path(settings.paths.run_dir)
    try:
        ControlClient(run_dir / "control.sock", timeout=_DAEMON_TIMEOUT_S).ask(inbox.VERB)
    except NotListening:
        run_dir.mkdir(parents=True, exist_ok=True, mode=0o755)
        with file_lock.locked(run_dir / inbox.LOCK, inbox.LOCK_S):  # a daemon that starts now waits for this
            daemon = run_dir / "enforcerd.lock"
            if not is_locked(daemon) or daemon.read_text().strip() == str(os.getpid()):
                inbox.drain(Path(settings.paths.log_dir), partial(_append, settings, origin))
    except EnforcerError:
        return


def _append(settings: Settings, origin: Origin, note: dict[str, object]) -> None:
    """Append a note to the audit log.

    Raises OSError.
    """
    path = Path(settings.paths.log_dir) / "audit.jsonl"
    log = AuditLog(path, origin, group=group_id(settings.daemon.group), journal=Journal())
    log.submit(note)
    log.close(threading.TIMEOUT_MAX)  # the lock must last as long as the write
    if log.counters()["lost"]:
        raise OSError(f"{path} cannot be written")
