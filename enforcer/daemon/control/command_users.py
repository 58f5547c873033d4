# SPDX-License-Identifier: GPL-2.0-or-later
"""Gives the audit log the login user behind each verb that changes protection."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from enforcer.linux.processes import login as processes_login

Notice = Callable[[str, str, Mapping[str, object]], None]
#: Each verb, and the kinds of its own notes.
_VERBS = {
    "evict": ("evict",),
    "fence-confirm": ("fence-confirm",),
    "fence-run": ("fence-run", "fence-failed", "fence-confirm"),
    "handover": ("handover",),
    "node-retire": ("node-retire",),
    "policy-reload": ("reload",),
    "reservation-test": ("reservation-test",),
    "reservations-give-up": (),
    "store-rebuild": ("store-rebuild",),
    "veto-clear": ("veto-clear",),
}
_SUBJECTS = ("node", "volume", "to", "lun", "device")  # keys of requests


@dataclass(slots=True)
class _RunningVerb:
    kinds: tuple[str, ...]
    login: Mapping[str, object]
    noted: bool = False


_RUNNING = ContextVar[_RunningVerb | None]("command", default=None)


@asynccontextmanager
async def attribute_to_user(pid: int, request: Mapping[str, object], notice: Notice) -> AsyncIterator[None]:
    """Run a verb for a process. One that succeeds without a note of its own gets a note of the kind ``command``."""
    verb = str(request.get("verb"))
    if verb not in _VERBS:
        yield
        return
    command = _RunningVerb(_VERBS[verb], await asyncio.to_thread(processes_login.audit_fields, pid))
    before = _RUNNING.set(command)
    try:
        yield
    finally:
        _RUNNING.reset(before)
        command.kinds = ()  # a task that the verb has started may live on, and work for others
    if not command.noted:
        words = " ".join((verb, *(str(request[key]) for key in _SUBJECTS if key in request)))
        notice("command", f"{words} was run", {"command": verb, **command.login})


def login_for(kind: str) -> Mapping[str, object]:
    """Return the keys that name the user, if a note of this kind belongs to the running verb."""
    command = _RUNNING.get()
    if command is None or kind not in command.kinds:
        return {}
    command.noted = True
    return command.login
