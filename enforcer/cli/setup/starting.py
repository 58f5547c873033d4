# SPDX-License-Identifier: GPL-2.0-or-later
"""The start of the daemons within ``enforcer setup``: are the units there, are they at work, has the node joined."""

from __future__ import annotations

import time
from collections.abc import Mapping

from enforcer.frontend.control_client import Client
from enforcer.install import units
from enforcer.install.pair.services import OURS, Runner
from enforcer.linux import switch
from enforcer.settings import StoreKind
from enforcer.util.errors import EnforcerError, NotListening, PrerequisiteMissing
from enforcer.util.json_fields import mapping, text

_AT_WORK = {  # after "systemctl enable --now enforcerd"; the keeper brings the revoker, if there is a cut
    "is-enabled": ("enforcerd", "enforcer-drain"),
    "is-active": ("enforcerd", "enforcer-drain", "enforcer-keeper"),
}


def check_switched_on() -> None:
    """Raises PrerequisiteMissing if systemd would skip the daemon. A set-up would wait for it in vain."""
    if switch.booted_off():
        raise PrerequisiteMissing("this machine was booted with enforcer=off", hint=switch.start_advice())
    if switch.is_off():
        raise PrerequisiteMissing("the gate is switched off on this node", hint=switch.start_advice())


def check_units(runner: Runner) -> None:
    """Raises PrerequisiteMissing unless systemd can start all of our units."""
    check_switched_on()
    for name in OURS:
        state = runner(("systemctl", "show", "--value", "-p", "LoadState", name))[1]
        if state != "loaded":
            hint = f"systemctl unmask {name}" if state == "masked" else "run enforcer setup without options first"
            raise PrerequisiteMissing(f"the unit {name} is {state}", hint=hint)


def check_unbound() -> None:
    """Raises EnforcerError if a restart of the daemon would spread to another unit, such as a mount."""
    if bound := units.requiring("enforcerd"):
        raise EnforcerError(f"a restart of enforcerd would restart {bound[0]} too", hint=units.NOT_REQUIRES)


def is_idle(runner: Runner) -> bool:
    """True if a unit is not enabled, or does not run."""
    return any(runner(("systemctl", "-q", verb, name))[0] for verb, names in _AT_WORK.items() for name in names)


def status(client: Client) -> Mapping[str, object]:
    """Ask the daemon. The answer is empty if none runs. Raises EnforcerError if it runs and gives none."""
    try:
        return client.ask("status")
    except NotListening:
        return {}


def wait_until_joined(client: Client, kind: StoreKind, within_s: float) -> None:
    """Return when the daemon gets leases from a store of this kind. Raises EnforcerError."""
    end = time.monotonic() + within_s
    while True:
        try:
            told = status(client)
        except EnforcerError:  # it may still be starting
            told = {}
        store = mapping(told, "store")
        grants = text(store, "kind") == kind and store.get("reachable") and not store.get("joining")
        if grants and mapping(told, "keeper").get("alive"):
            return
        if time.monotonic() > end:
            what = f"all files are written, but this node has not joined after {within_s:.0f} s"
            raise EnforcerError(what, hint="enforcer status; journalctl -u enforcer-keeper")
        time.sleep(0.5)
