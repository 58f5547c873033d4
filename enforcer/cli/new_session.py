# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer store new-session``: replace this node's session in etcd, so that a changed ttl counts.

The session runs out by itself. A request to end it could arrive late, when a keeper relies on the session again.
Meanwhile the node holds no lease and gets none, so there is nothing to cut, to strand or to take over.
"""

from __future__ import annotations

import signal
import time
from argparse import Namespace
from collections.abc import Callable, Mapping
from pathlib import Path

from enforcer import settings
from enforcer.audit.loose import mapping, mappings, text, texts
from enforcer.cli.client import Client
from enforcer.cli.output import Output
from enforcer.cli.verbs.drain import held
from enforcer.install.pair.services import run_command
from enforcer.lost.single_instance import is_locked
from enforcer.model.errors import BadConfiguration, EnforcerError, Exit, UsageError

_KEEPER = "enforcer-keeper"
_POLL_S = 0.5
_SPARE_S = 30.0  # beyond the ttl, which a new leader of etcd begins anew


def run(options: Namespace, output: Output) -> int:
    """Returns the exit code. Raises EnforcerError."""

    def systemctl(*words: str) -> None:
        code, said = run_command(("systemctl", *words))
        if code:
            raise EnforcerError(f"systemctl {' '.join(words)} has failed: {said}", hint=f"systemctl status {words[-1]}")

    client = Client(options.socket)
    run_dir = Path(options.socket).parent
    before_s = _check(client, options)
    if not options.json:
        output.line(f"the old session runs out within {before_s:g} s, and no lease is granted meanwhile", at_once=True)
    handlers = {each: signal.signal(each, signal.default_int_handler) for each in (signal.SIGTERM, signal.SIGHUP)}
    try:
        systemctl("stop", _KEEPER)
        _let_run_out(client, run_dir, 2 * before_s + _SPARE_S)
    finally:
        systemctl("start", _KEEPER)
        for number, handler in handlers.items():
            signal.signal(number, handler)
    systemctl("restart", "enforcerd")
    _wait(lambda: _is_back(client.ask("status")), _SPARE_S, "the keeper has opened no new session")
    ttl_s = _ttl_s(client.ask("status"))
    if options.json:
        output.json({"schema": 1, "ttl_s": ttl_s, "ttl_before_s": before_s})
    else:
        output.line(f"this node has a new session, with a ttl of {ttl_s:g} s")
    return Exit.OK


def _check(client: Client, options: Namespace) -> float:
    """Refuse what would fail later, with the keeper stopped. Returns the present ttl."""
    settings.load(options.config)
    status = client.ask("status")
    if mistakes := texts(mapping(status, "files"), "mistakes"):
        raise BadConfiguration(f"enforcerd would not start again: see {mistakes[0]}", hint="enforcer policy check")
    if (kind := text(mapping(status, "store"), "kind")) != settings.StoreKind.ETCD:
        raise UsageError(f"only etcd keeps the ttl of a session, and this node uses {kind}", hint="enforcer status")
    _is_over(client)
    return _ttl_s(status)


def _let_run_out(client: Client, run_dir: Path, within_s: float) -> None:
    if is_locked(run_dir / "keeper.lock"):
        raise EnforcerError("a keeper runs that systemd has not started", hint="end it, and try again")
    # Without this file the daemon grants nothing. A grant that was under way shows in the next looks, long before the
    # deadline, and the keeper then goes on with the old session.
    (run_dir / "session.json").unlink(missing_ok=True)
    _wait(lambda: _is_over(client), within_s, "the old session has not ended")


def _is_over(client: Client) -> bool:
    """Tell whether this node is without a session. Raises EnforcerError if it holds a lease, or may hold one."""
    who = client.ask("who")
    if trouble := text(who, "trouble", 1024):
        raise EnforcerError(f"whether this node holds leases is not known: {trouble}", hint="enforcer status")
    if leases := held(who):
        raise EnforcerError(
            f"the session stays, because this node holds {', '.join(leases[:8])}{' and more' if leases[8:] else ''}",
            hint="move their work away, or unmount all of them: enforcer drain && enforcer store new-session",
        )
    return not any(text(each, "node") == text(who, "node") and each.get("live") for each in mappings(who, "nodes"))


def _is_back(status: Mapping[str, object]) -> bool:
    return mapping(status, "keeper").get("alive") is True and mapping(status, "store").get("reachable") is True


def _ttl_s(status: Mapping[str, object]) -> float:
    ttl_s = mapping(status, "store").get("ttl_s")
    return float(ttl_s) if isinstance(ttl_s, int | float) else 0.0


def _wait(holds: Callable[[], bool], within_s: float, otherwise: str) -> None:
    end_s = time.monotonic() + within_s
    while not holds():
        if time.monotonic() > end_s:
            raise EnforcerError(f"{otherwise} within {within_s:.0f} s", hint="enforcer status")
        time.sleep(_POLL_S)
