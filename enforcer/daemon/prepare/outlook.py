# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``prepare-outlook`` tells a line of fstab whether to wait. It decides nothing: the gate is still asked."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path

from enforcer.cluster.view import ClusterView, UseQuery
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.prepare.preparation import MountPreparation
from enforcer.daemon.prepare.prepare_verbs import request_text
from enforcer.daemon.requests import callers
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.model.intent import Intent
from enforcer.policy.engine import PolicyVerdict, decide
from enforcer.policy.rules import MultiAttached, RuleMode, RuleVerdict


class OutlookVerb:
    """Handler of the verb ``prepare-outlook``. ``known`` returns the devices of this node."""

    def __init__(
        self,
        policy: CurrentPolicy,
        preparation: MountPreparation,
        store: StoreHealth,
        view: ClusterView,
        known: Callable[[], Mapping[DevNum, KnownDevice]],
    ) -> None:
        self._policy, self._preparation, self._store, self._known = policy, preparation, store, known
        self._view = view

    async def answer(self, request: Mapping[str, object]) -> Answer:
        """Report what a mount would have to wait for.

        ``waits_for`` names the store, while it is needed and unreachable. ``write_denied`` says why a rule keeps the
        client out. With ``manager``, the client also waits while the cluster manager lets this node use no disk at all.
        """
        known, pid = self._find(request_text(request, "device")), request.get("pid")
        is_needed, objection = self._needs_store(request, known), ""
        if is_needed and request.get("manager") is True:
            opinion = await self._view.opinion(UseQuery(None, ()))
            objection = f"the cluster manager: {opinion.reason}" if opinion.objects else ""
        problem = self._store.error or ("" if self._store.adopted else "it has not answered yet")
        return {
            "waits_for": f"the lease store: {problem}" if problem and is_needed else objection,
            "before_manager": bool(objection),
            "write_denied": self._write_denied(known, pid) if known and isinstance(pid, int) else "",
        }

    def _find(self, path: str) -> KnownDevice | None:
        try:
            number = Path(path).stat().st_rdev
        except (OSError, ValueError):
            return None
        return self._known().get(DevNum(os.major(number), os.minor(number)))

    def _needs_store(self, request: Mapping[str, object], known: KnownDevice | None) -> bool:
        """True if the mount would be refused without a lease. Of an absent device, only the rules can tell."""
        if known is not None:
            return _is_enforced(known)
        if not request_text(request, "device"):
            return False
        rule = self._preparation.rule_for(*(request_text(request, key) for key in ("source", "target", "fstype")))
        rules = (rule,) if rule else self._policy.now.rules
        is_leased = not rule and self._policy.now.defaults.multi_attached is MultiAttached.LEASE
        is_leased |= not rule and any(x.facts.pending and _is_enforced(x) for x in self._known().values())
        return is_leased or any(
            each.mode is RuleMode.ENFORCE and each.verdict is not RuleVerdict.REFUSE for each in rules
        )

    def _write_denied(self, known: KnownDevice, pid: int) -> str:
        caller = callers.read_caller(pid, pid, 0, b"python3", mount_ns=0, syscall_nr=0)
        intent = Intent(0, UseKind.WRITE_OPEN, caller, dev=known.device.dev, device=known.device)
        decision = decide(self._policy.now, intent, known.facts)
        return decision.reason if decision.action is PolicyVerdict.REFUSE and decision.rule else ""


def _is_enforced(known: KnownDevice) -> bool:
    return known.guarding.guarded and not known.guarding.audit
