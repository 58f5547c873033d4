# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the package installed while a reservation of this node stands. Nothing on the node could end it afterwards."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from enforcer.client import Client, ClientError
from enforcer.daemon.offline.leftovers import Leftovers
from enforcer.model.reservations.left_keys import LeftKeys
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

_OVERRIDE = "ENFORCER_KEEP_RESERVATIONS"
_LATER = "another node with mount-enforcer can do that with --force; so can sg_persist or nvme"


def check(leftovers: Leftovers, socket: Path, say: Callable[[str], None]) -> None:
    """Raise EnforcerError if a reservation would stay. It changes no key itself, because enforcerd may still run."""
    told: list[LeftKeys] = []
    # Only the daemon can learn from the store that an evicted boot is over.
    with contextlib.suppress(ClientError, KeyError, TypeError):
        told = [LeftKeys(**each) for each in Client(str(socket)).ask("reservations-give-up")["reservations_left"]]
    better = {each.lun: each for each in told if each.stands}
    _refuse([better.get(each.lun, each) for each in leftovers.give_up_keys(only_look=True) if each.stands], say)


def give_up(leftovers: Leftovers, say: Callable[[str], None]) -> list[LeftKeys]:
    """Return the keys that stay, and ``say`` why. enforcerd must have stopped. Raises as :func:`check` does."""
    left = leftovers.give_up_keys()
    _refuse([each for each in left if each.stands], say)
    for each in left:
        say(for_terminal(str(each), 2048))
    if left:
        say(f"once the package is gone, this node cannot clear its keys; {_LATER}")
    return left


def _refuse(standing: list[LeftKeys], say: Callable[[str], None]) -> None:
    if standing and os.environ.get(_OVERRIDE) != "1":
        for each in standing:
            say(for_terminal(str(each), 2048))
        hint = f"end it first; or put {_OVERRIDE}=1 before the command, to remove the package anyway"
        raise EnforcerError("a reservation of this node remains, and would outlive the package", hint=hint)
