# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's identity in this boot, and the session that its keeper holds for it.

Two processes must agree on it: the keeper owns the session in the store, the daemon hangs its transactions on it. They
meet in small files below the run directory, which a reboot empties; each is written whole and then renamed.
"""

from __future__ import annotations

import contextlib
import json
import os
from dataclasses import asdict
from functools import lru_cache
from pathlib import Path
from shlex import quote
from typing import Any

from enforcer.linux.files import atomic_file
from enforcer.linux.files.small_file import content
from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Holder
from enforcer.node.session import SessionFacts
from enforcer.settings.terms import NO_NAMES
from enforcer.util.errors import BadConfiguration

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def node_name(configured: str) -> str:
    """Return the configured name, or the kernel's host name.

    Raises BadConfiguration for one that names nothing.
    """
    name = configured or os.uname().nodename
    if name in NO_NAMES:
        raise BadConfiguration(
            f"{name or 'an empty string'} cannot be this node's name in the cluster", hint="set [node] name"
        )
    return name


def boot_id() -> str:
    """Return the kernel's id of this boot."""
    return _BOOT_ID.read_text().strip()


def holder(name: str, run_dir: Path) -> Holder:
    """Return the Holder of this node, boot and session.

    The first process of the boot that asks creates the session's id.
    """
    run_dir.mkdir(parents=True, exist_ok=True, mode=0o755)
    path = run_dir / "session-id"
    if not path.exists():  # keeper and daemon may start at once
        atomic_file.create(path, os.urandom(16).hex(), mode=0o600)
    session = path.read_text().strip()
    if len(session) != 32:
        raise BadConfiguration(
            f"{path} is damaged", hint=f"rm {quote(str(path))}, then start enforcer-keeper and enforcerd again"
        )
    return Holder(name, boot_id(), session)


def write_session(
    run_dir: Path, facts: SessionFacts | None, problem: str = "", tiers: FencingTiers | None = None
) -> None:
    """Write the keeper's session and its self-fencing times, or why it has no session."""
    body: dict[str, object] = (
        {"trouble": problem}
        if facts is None
        else {
            "lease_id": facts.lease_id,
            "create_revision": facts.create_revision,
            "ttl_s": facts.ttl_s,
            "tiers": asdict(tiers or FencingTiers()),
        }
    )
    atomic_file.write(run_dir / "session.json", json.dumps(body) + "\n")


def forget_session(run_dir: Path) -> None:
    """Delete the session's file, which needs no free space. Never raises."""
    with contextlib.suppress(OSError):
        (run_dir / "session.json").unlink()


def withdraw_promises(run_dir: Path) -> None:
    """Rewrite the session without self-fencing times, as nobody is left to keep those promises.

    The session itself goes on. Raises OSError.
    """
    facts, _ = read_session(run_dir)
    if facts is not None:
        write_session(run_dir, facts)


@lru_cache(maxsize=1)  # a grant reads the file four times
def _parsed(text: bytes) -> Any:
    return json.loads(text.decode())


def read_tiers(run_dir: Path) -> FencingTiers | None:
    """Read the self-fencing times that the keeper allows for; None without a session.

    Never raises.
    """
    if read_session(run_dir)[0] is None:
        return None
    try:
        body = _parsed(content(f"{run_dir}/session.json"))["tiers"]
        return FencingTiers(float(body["cut_s"]), float(body["watchdog_s"]), bool(body["pauses"]))
    except (OSError, ValueError, KeyError, TypeError):
        return FencingTiers()  # of a keeper that knows no such thing: it leaves time for nothing


def read_session(run_dir: Path) -> tuple[SessionFacts | None, str]:
    """Return the session, or None and the reason why there is none. Never raises."""
    try:
        body = _parsed(content(f"{run_dir}/session.json"))
        if "lease_id" not in body:
            return None, str(body.get("trouble", ""))
        return SessionFacts(int(body["lease_id"]), int(body["create_revision"]), int(body["ttl_s"])), ""
    except FileNotFoundError:
        return None, "enforcer-keeper is not running"
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        return None, f"{run_dir / 'session.json'} cannot be read: {error}"
