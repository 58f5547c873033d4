# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs ``prepare`` and ``prepare-stop``, for ``enforcer mount``.

It waits longer than the kernel lets a caller wait. So the client asks again and again. If it stops asking, it is gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass

from enforcer.daemon.control.server import Answer, Verb
from enforcer.daemon.prepare.commands import StepFailed
from enforcer.daemon.prepare.preparation import MountPreparation
from enforcer.daemon.prepare.runs import SharedRun
from enforcer.policy.rules import RuleMode
from enforcer.util.errors import UsageError

CLIENT_TIMEOUT_S = 60.0
MAX_CHARS = 8192


@dataclass
class _PrepareClient:
    prepared: SharedRun
    refuses: bool  # if a step fails, nothing may be mounted
    asked: int = 1  # times


class PrepareVerbs:
    """Handlers of ``prepare`` and ``prepare-stop``, with the runs that clients wait for."""

    def __init__(self, preparation: MountPreparation) -> None:
        self._preparation = preparation
        self._clients: dict[str, _PrepareClient] = {}

    def verbs(self) -> dict[str, Verb]:
        """Return the two verbs, which are only for root."""
        return {"prepare": self._prepare, "prepare-stop": self._stop}

    async def _prepare(self, request: Mapping[str, object]) -> Answer:
        """Start the steps if necessary, and report their progress."""
        name, source, target, fstype = (request_text(request, key) for key in ("client", "source", "target", "fstype"))
        client = self._clients.get(name)
        if client is None:
            rule = self._preparation.rule_for(source, target, fstype)
            if rule is None:
                return {"state": "nothing", "rule": "", "steps": [], "step": 0, "why": "", "refused": False}
            refuses = rule.mode is RuleMode.ENFORCE
            try:
                prepared = self._preparation.start_for_client(name, rule, source, target)
            except StepFailed as error:
                why = str(error)
                return {"state": "failed", "rule": rule.id, "steps": [], "step": 0, "why": why, "refused": refuses}
            client = self._clients[name] = _PrepareClient(prepared, refuses)
            if request.get("only") is True:
                prepared.until_mounted.add(name)
        else:
            client.asked += 1
        asyncio.get_running_loop().call_later(CLIENT_TIMEOUT_S, self._forget, name, client, client.asked)
        run, ready = client.prepared.run, client.prepared.ready
        return {
            "state": "ready" if ready else "failed" if run.failure else "running",
            "rule": client.prepared.rule,
            "steps": [str(work) for work in run.steps],
            "step": run.step_number,
            "why": run.failure,
            "said": run.output_tail,
            "refused": bool(run.failure) and client.refuses,
            "warning": "; ".join(run.warnings),
        }

    async def _stop(self, request: Mapping[str, object]) -> Answer:
        """Drop a client that has mounted the filesystem, or no longer wants it."""
        name = request_text(request, "client")
        self._clients.pop(name, None)
        self._preparation.finish_for_client(name, mounted=request.get("mounted") is True)
        return {}

    def _forget(self, name: str, client: _PrepareClient, asked: int) -> None:
        """Drop a client that has not asked again. A line of fstab has the same name at each start."""
        if self._clients.get(name) is client and client.asked == asked:
            del self._clients[name]
            self._preparation.finish_for_client(name, mounted=False)


def request_text(request: Mapping[str, object], key: str) -> str:
    """Read a text of a request. Raises UsageError."""
    value = request.get(key, "")
    if not isinstance(value, str) or len(value) > MAX_CHARS or (key == "client" and not value):
        raise UsageError(f'"{key}" must be a text of at most {MAX_CHARS} characters', hint="enforcer mount --help")
    return value
