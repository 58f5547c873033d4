# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the package installed while a reservation of this node stands. Nothing on the node could end it afterwards."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from enforcer.client import Client, ClientError
from enforcer.model.errors import EnforcerError
from enforcer.model.escape import for_terminal
from enforcer.model.left_keys import LeftKeys
from enforcer.ways_out.leftovers import Leftovers

_OVERRIDE = "ENFORCER_KEEP_RESERVATIONS"
_LATER = "another node with mount-enforcer can do that with --force; so can sg_persist or nvme"


def give_up(leftovers: Leftovers, socket: Path, say: Callable[[str], None]) -> list[LeftKeys]:
    """Return the keys that stay, and ``say`` why. Raises EnforcerError while one of them holds a reservation."""
    told: list[LeftKeys] = []
    # Only the daemon can learn from the store that an evicted boot is over.
    with contextlib.suppress(ClientError, KeyError, TypeError):
        told = [LeftKeys(**each) for each in Client(str(socket)).ask("reservations-give-up")["reservations_left"]]
    better = {each.lun: each for each in told if each.stands}
    left = [better.get(each.lun, each) if each.stands else each for each in leftovers.give_up_keys()]
    for each in left:
        say(for_terminal(str(each), 2048))
    if any(each.stands for each in left) and os.environ.get(_OVERRIDE) != "1":
        hint = f"end it first; or put {_OVERRIDE}=1 before the command, to remove the package all the same"
        raise EnforcerError("a reservation of this node stands, and would outlive the package", hint=hint)
    if left:
        say(f"once the package is gone, this node cannot clear its keys; {_LATER}")
    return left
