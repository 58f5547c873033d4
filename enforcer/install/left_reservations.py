# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the package installed while a reservation of this node stands.

Nothing on the node could end it afterwards.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from enforcer.client import Client, ClientError
from enforcer.daemon.offline.leftovers import StorageLeftovers
from enforcer.model.reservations.left_keys import LeftoverKeys
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

_OVERRIDE = "ENFORCER_KEEP_RESERVATIONS"
_LATER = "another node with mount-enforcer can do that with --force; so can sg_persist or nvme"


def check(leftovers: StorageLeftovers, socket: Path, report: Callable[[str], None]) -> None:
    """Raise EnforcerError if a reservation would stay. It changes no key itself, because enforcerd may still run."""
    from_daemon: list[LeftoverKeys] = []
    # Only the daemon can learn from the store that an evicted boot is over.
    with contextlib.suppress(ClientError, KeyError, TypeError):
        from_daemon = [
            LeftoverKeys(**each) for each in Client(str(socket)).ask("reservations-give-up")["reservations_left"]
        ]
    better = {each.lun: each for each in from_daemon if each.stands}
    _refuse_if_standing(
        [better.get(each.lun, each) for each in leftovers.remove_keys(dry_run=True) if each.stands], report
    )


def give_up(leftovers: StorageLeftovers, report: Callable[[str], None]) -> list[LeftoverKeys]:
    """Remove this node's keys, return those that stay, and ``report`` why.

    enforcerd must have stopped. Raises as :func:`check` does.
    """
    left = leftovers.remove_keys()
    _refuse_if_standing([each for each in left if each.stands], report)
    for each in left:
        report(for_terminal(str(each), 2048))
    if left:
        report(f"once the package is gone, this node cannot clear its keys; {_LATER}")
    return left


def _refuse_if_standing(standing: list[LeftoverKeys], report: Callable[[str], None]) -> None:
    if standing and os.environ.get(_OVERRIDE) != "1":
        for each in standing:
            report(for_terminal(str(each), 2048))
        hint = f"end it first; or put {_OVERRIDE}=1 before the command, to remove the package anyway"
        raise EnforcerError("a reservation of this node remains, and would outlive the package", hint=hint)
