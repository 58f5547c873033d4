# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks around the daemons' start in ``setup``: the units exist and run, and the node joins."""

from __future__ import annotations

import time
from collections.abc import Mapping

from enforcer.frontend.control_client import ControlClient
from enforcer.install import units
from enforcer.install.pair.services import OURS, Runner
from enforcer.linux import switch
from enforcer.settings import StoreKind
from enforcer.util.errors import EnforcerError, NotListening, PrerequisiteMissing
from enforcer.util.json_fields import mapping, text

_EXPECTED_UNITS = {  # after "systemctl enable --now enforcerd"; the keeper brings the revoker, if there is a cut
    "is-enabled": ("enforcerd", "enforcer-drain"),
    "is-active": ("enforcerd", "enforcer-drain", "enforcer-keeper"),
}


def check_switched_on() -> None:
    """Raise PrerequisiteMissing if systemd would skip the daemon, so that a set-up would time out."""
    if switch.booted_off():
        raise PrerequisiteMissing("this machine was booted with enforcer=off", hint=switch.start_advice())
    if switch.is_off():
        raise PrerequisiteMissing("the gate is switched off on this node", hint=switch.start_advice())


def check_units(runner: Runner) -> None:
    """Raise PrerequisiteMissing unless systemd can start all of our units."""
    check_switched_on()
    for name in OURS:
        state = runner(("systemctl", "show", "--value", "-p", "LoadState", name))[1]
        if state != "loaded":
            hint = f"systemctl unmask {name}" if state == "masked" else "run enforcer setup without options first"
            raise PrerequisiteMissing(f"the unit {name} is {state}", hint=hint)


def check_unbound() -> None:
    """Raise EnforcerError if a restart of the daemon would spread to another unit, such as a mount."""
    if bound := units.requiring("enforcerd"):
        raise EnforcerError(f"a restart of enforcerd would restart {bound[0]} too", hint=units.NOT_REQUIRES)


def needs_start(runner: Runner) -> bool:
    """Return True if a unit is not enabled, or does not run."""
    return any(runner(("systemctl", "-q", verb, name))[0] for verb, names in _EXPECTED_UNITS.items() for name in names)


def status(client: ControlClient) -> Mapping[str, object]:
    """Ask the daemon. The answer is empty if none runs. Raises EnforcerError if it runs and gives none."""
    try:
        return client.ask("status")
    except NotListening:
        return {}


def wait_until_joined(client: ControlClient, kind: StoreKind, timeout_s: float) -> None:
    """Wait until the daemon gets leases from a store of this kind. Raises EnforcerError."""
    end = time.monotonic() + timeout_s
    while True:
        try:
            answer = status(client)
        except EnforcerError:  # it may still be starting
            answer = {}
        store = mapping(answer, "store")
        grants = text(store, "kind") == kind and store.get("reachable") and not store.get("joining")
        if grants and mapping(answer, "keeper").get("alive"):
            return
        if time.monotonic() > end:
            message = f"all files are written, but this node has not joined after {timeout_s:.0f} s"
            raise EnforcerError(message, hint="enforcer status; journalctl -u enforcer-keeper")
        time.sleep(0.5)
