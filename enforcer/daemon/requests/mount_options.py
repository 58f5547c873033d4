# SPDX-License-Identifier: GPL-2.0-or-later
"""The options of a mount that is under way, as far as they name devices or locks."""

from __future__ import annotations

from enforcer.daemon.requests.request import AskEntry
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables


def read_options(entry: AskEntry, tables: Tables) -> bytes | None:
    """Return the options, separated by commas; None if they are too many or too long.

    Some ``device=`` may be missing.
    """
    if abi.AskFlag.OPTIONS_CUT in entry.flags:
        return None
    if not entry.has_context:
        return entry.options
    params = tables.params.get(entry.arg)
    if params is not None and params.used > abi.PARAMS:
        return None
    slots = params.slots[: params.used] if params is not None else []
    return b",".join(abi.c_text(s.key) + b"=" + abi.c_text(s.value) for s in slots)
