# SPDX-License-Identifier: GPL-2.0-or-later
"""Replace this node's session in etcd, to apply a changed ttl (``store new-session``).

The session runs out by itself. A request to end it could arrive late, when a keeper relies on the session again.
Meanwhile the node holds no lease and gets none, so there is nothing to cut, to strand or to take over.
"""

from __future__ import annotations

import signal
import time
from argparse import Namespace
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from enforcer import settings
from enforcer.cli import command_audit
from enforcer.cli.commands.drain import held_resources
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.install.pair.services import run_command
from enforcer.node.run_files import read_deadline
from enforcer.node.single_instance import is_locked
from enforcer.settings.changes import ApplyStep
from enforcer.settings.terms import without_terms
from enforcer.util.errors import BadConfiguration, EnforcerError, Exit, UsageError
from enforcer.util.json_fields import mapping, mappings, text, texts

_KEEPER = "enforcer-keeper"
_WATCHDOGS = Path("/sys/class/watchdog")
_REBOOT_HINT = "move this node's work away, then: systemctl reboot"
_POLL_S = 0.5
_EXTRA_WAIT_S = 30.0  # beyond the ttl, which a new leader of etcd restarts


def run(options: Namespace, output: Output) -> int:
    """Run ``store new-session``, and return the exit code. Raises EnforcerError."""
    from enforcer.node.keeper_state import last_ttl_s

    client = ControlClient(options.socket)
    run_dir = Path(options.socket).parent
    config = without_terms(settings.load(options.config))
    status = client.ask("status")
    _check_files(status)
    before_s = float(last_ttl_s(run_dir)) or _ttl_s(status)  # if no keeper has had a session in this boot
    if before_s == _wanted_ttl_s(config, run_dir):
        ttl_s = before_s
        message = f"nothing to do: the session already has a ttl of {ttl_s:g} s"
    else:
        _check_no_reboot(status)
        watchdog = _stoppable_watchdog(config, run_dir)
        _has_no_session(client)
        if not options.json:
            notice = f"the old session runs out within {before_s:g} s, and no lease is granted meanwhile"
            output.line(notice, flush=True)
        _replace_session(client, run_dir, watchdog, 2 * before_s + _EXTRA_WAIT_S)
        command_audit.record_command(config, "enforcer store new-session", "this node's session was replaced")
        ttl_s = _ttl_s(client.ask("status"))
        if ttl_s != (wanted_s := _wanted_ttl_s(config, run_dir)):
            raise EnforcerError(f"the new session has a ttl of {ttl_s:g} s, not {wanted_s} s", hint="enforcer status")
        message = f"this node has a new session, with a ttl of {ttl_s:g} s"
    if options.json:
        output.json({"schema": 1, "ttl_s": ttl_s, "ttl_before_s": before_s})
    else:
        output.line(message)
    return Exit.OK


def _systemctl(*words: str) -> None:
    code, output = run_command(("systemctl", *words))
    if code:
        raise EnforcerError(f"systemctl {' '.join(words)} has failed: {output}", hint=f"systemctl status {words[-1]}")


def _replace_session(client: ControlClient, run_dir: Path, watchdog: Path | None, timeout_s: float) -> None:
    handlers = {each: signal.signal(each, signal.default_int_handler) for each in (signal.SIGTERM, signal.SIGHUP)}
    try:
        _systemctl("stop", _KEEPER)
        if watchdog and _attribute(watchdog / "state") != "inactive":
            raise EnforcerError(
                f"the session stays, because {watchdog.name} runs on without the keeper", hint=_REBOOT_HINT
            )
        _wait_for_expiry(client, run_dir, timeout_s)
    finally:
        _systemctl("start", _KEEPER)
        for number, handler in handlers.items():
            signal.signal(number, handler)
    _systemctl("restart", "enforcerd")
    _wait(lambda: _has_new_session(client.ask("status")), _EXTRA_WAIT_S, "the keeper has opened no new session")


def _check_files(status: Mapping[str, object]) -> None:
    """Refuse what would fail later, with the keeper stopped."""
    if errors := texts(mapping(status, "files"), "mistakes"):
        raise BadConfiguration(f"enforcerd would not start again: see {errors[0]}", hint="enforcer policy check")
    if (kind := text(mapping(status, "store"), "kind")) != settings.StoreKind.ETCD:
        raise UsageError(f"only etcd keeps the ttl of a session, and this node uses {kind}", hint="enforcer status")


def _check_no_reboot(status: Mapping[str, object]) -> None:
    """Raise if another changed setting needs a reboot. The restarts would apply the whole file."""
    if any(text(each, "step") == ApplyStep.REBOOT for each in mappings(status, "pending")):
        raise EnforcerError("another changed setting needs a reboot, which also applies the ttl", hint=_REBOOT_HINT)


def _stoppable_watchdog(config: settings.Settings, run_dir: Path) -> Path | None:
    """Return the sysfs directory of the keeper's watchdog, if it has one.

    Raises EnforcerError if the watchdog may not stop.
    """
    from enforcer.node.keeper_state import read_state

    deadline = read_deadline(run_dir)
    if deadline is None or not deadline.watchdog_s:
        return None
    device = str(read_state(run_dir).settings.get("lost.watchdog", config.lost.watchdog))
    name = Path(device).resolve().name
    watchdog = _WATCHDOGS / ("watchdog0" if name == "watchdog" else name)
    if (nowayout := _attribute(watchdog / "nowayout")) != "0":
        why = "has nowayout" if nowayout else "may have nowayout, which sysfs does not report"
        raise EnforcerError(f"a stop of the keeper could reset this node: its watchdog {why}", hint=_REBOOT_HINT)
    return watchdog


def _attribute(file: Path) -> str:
    try:
        return file.read_text().strip()
    except OSError:
        return ""


def _wanted_ttl_s(config: settings.Settings, run_dir: Path) -> int:
    from enforcer.node.keeper_state import read_state

    return max(int(config.store.deadlines().ttl_s), read_state(run_dir).least_ttl_s)


def _wait_for_expiry(client: ControlClient, run_dir: Path, timeout_s: float) -> None:
    from enforcer.node.keeper_state import read_state, write_state

    if is_locked(run_dir / "keeper.lock"):
        raise EnforcerError("a keeper runs that systemd has not started", hint="end it, and try again")
    # Without this file the daemon grants nothing. A grant that was under way shows in the next reads, long before the
    # deadline, and the keeper then goes on with the old session.
    (run_dir / "session.json").unlink(missing_ok=True)
    _wait(lambda: _has_no_session(client), timeout_s, "the old session has not ended")
    write_state(run_dir, replace(read_state(run_dir), ttl_s=0))  # so that the next keeper holds no times back


def _has_no_session(client: ControlClient) -> bool:
    """Return True if this node has no session. Raises EnforcerError if it holds or may hold a lease."""
    who = client.ask("who")
    if error := text(who, "trouble", 1024):
        raise EnforcerError(f"cannot check whether this node holds leases: {error}", hint="enforcer status")
    if leases := held_resources(who):
        raise EnforcerError(
            f"the session stays, because this node holds {', '.join(leases[:8])}{' and more' if leases[8:] else ''}",
            hint="move their work away, or unmount all of them: enforcer drain && enforcer store new-session",
        )
    return not any(text(each, "node") == text(who, "node") and each.get("live") for each in mappings(who, "nodes"))


def _has_new_session(status: Mapping[str, object]) -> bool:
    return mapping(status, "keeper").get("alive") is True and mapping(status, "store").get("reachable") is True


def _ttl_s(status: Mapping[str, object]) -> float:
    ttl_s = mapping(status, "store").get("ttl_s")
    return float(ttl_s) if isinstance(ttl_s, int | float) else 0.0


def _wait(condition: Callable[[], bool], timeout_s: float, failure: str) -> None:
    end_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > end_s:
            raise EnforcerError(f"{failure} within {timeout_s:.0f} s", hint="enforcer status")
        time.sleep(_POLL_S)
