# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the label of this node's Node true. A pinned gate outlasts the daemon, and so does its label."""

from __future__ import annotations

import logging

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.kubernetes.own_boot import OwnBoot
from enforcer.model.deadlines import ROUND_S, SECOND_NS
from enforcer.policy.rules import MultiAttached, Policy, RuleMode
from enforcer.stores.kubernetes.connection.api import KubernetesApi
from enforcer.stores.kubernetes.nodes.node_label import LABEL, remove_label, set_label
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_CHECK_S = 30.0  # a kubelet registers a deleted Node again, without the label
_RULE = "kubernetes"  # the id in the shipped policy file


class NodeLabeller:
    """Keeps the label of this node's Node up to date.

    With ``pinned``, the gate outlives this daemon. Only the Node of the machine with this ``boot`` is labelled.
    """

    def __init__(self, api: KubernetesApi, node: str, policy: CurrentPolicy, *, pinned: bool, boot: OwnBoot) -> None:
        self._api = api
        self._node = node
        self._policy = policy
        self._pinned = pinned
        self._boot = boot
        self._written: bool | None = None  # None: the Node may say anything
        self._next_ns = 0
        self._last_error = ""

    async def run(self) -> None:
        """Label the Node until the daemon ends."""
        try:
            while True:
                await self.run_once()
                await tick(ROUND_S)
        finally:
            if not self._pinned and (left := await remove_label(self._api, self._node)):
                log.warning("%s", left)

    async def run_once(self) -> None:
        """Check the label, if that is due. Raises nothing."""
        try:
            enforcing = _is_enforcing(self._policy.now) and await self._boot.is_member()
            if enforcing is None or (enforcing == self._written and boot_ns() < self._next_ns):
                return
            self._written = None
            if await set_label(self._api, self._node, enforcing=enforcing, boot_ids=self._boot.boot_ids):
                self._written = enforcing
            self._next_ns = boot_ns() + int(_CHECK_S * SECOND_NS)
            self._last_error = ""
        except EnforcerError as error:
            if not self._last_error:
                log.warning("the label %s of this node may be wrong: %s", LABEL, error)
            self._last_error = str(error)


def _is_enforcing(policy: Policy) -> bool:
    """Return True if the policy keeps a second node from a volume.

    In a daemon that only audits, the policy has been changed accordingly.
    """
    if rule := policy.rule(_RULE):
        return rule.mode is RuleMode.ENFORCE
    modes = {rule.mode for rule in policy.rules} - {RuleMode.OFF}
    if modes:
        return RuleMode.ENFORCE in modes
    return policy.defaults.multi_attached in (MultiAttached.REFUSE, MultiAttached.LEASE)
