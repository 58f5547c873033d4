# SPDX-License-Identifier: GPL-2.0-or-later
"""Removes the last boot's label from a Kubernetes Node whose gate has not come up.

This is the command of ``enforcer-unlabel.service``.
"""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from time import sleep

from enforcer import settings
from enforcer.daemon.offline.label import unlabel
from enforcer.kernel.tables import open_pinned
from enforcer.settings import Settings
from enforcer.util.errors import EnforcerError

_FIRST_PAUSE_S = 5  # on a node of the control plane, the API server starts after the kubelet
_MAX_PAUSE_S = 60  # a node that has left its cluster never gets an answer


def _is_in_force(pins: Path) -> bool:
    with contextlib.suppress(EnforcerError, OSError, KeyError):
        config = open_pinned(pins).config.get(0)
        return config is not None and bool(config.enforce)
    return False


def unlabel_with_retries(chosen: Settings) -> None:
    """Try until the label is off, or the gate is in force after all."""
    reported = ""
    pause_s = _FIRST_PAUSE_S
    while not _is_in_force(Path(chosen.paths.bpffs)) and (left := unlabel(chosen)):
        if left != reported:
            print(reported := left, file=sys.stderr, flush=True)
        if not chosen.store.endpoints:  # the settings have an error, which no retry mends
            return
        sleep(pause_s)
        pause_s = min(pause_s + 1, _MAX_PAUSE_S)


if __name__ == "__main__":
    unlabel_with_retries(settings.load_for_repair())
