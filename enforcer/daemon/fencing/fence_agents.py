# SPDX-License-Identifier: GPL-2.0-or-later
"""The configured fence agents, and the nodes that they can switch off from here."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from enforcer.audit.failures import FailureLog
from enforcer.cluster.fence_agent import NotOff, switch_off
from enforcer.linux.processes.trusted_programs import untrusted_reason
from enforcer.settings import FenceAgent, FencingSettings
from enforcer.util.errors import EnforcerError, FencingHint
from enforcer.util.redact import only_program

log = logging.getLogger(__name__)

#: Runs an agent for a node, as :func:`enforcer.cluster.fence_agent.switch_off` does.
SwitchOff = Callable[[FenceAgent, str, bool, Callable[[], Awaitable[object]]], Awaitable[bool]]


def switch_off_saving_output(failures: FailureLog) -> SwitchOff:
    """Return a ``switch_off`` that saves the output of a failed agent for root."""

    async def run(agent: FenceAgent, node: str, was_off: bool, before: Callable[[], Awaitable[object]]) -> bool:
        try:
            return await switch_off(agent, node, was_off, before)
        except NotOff as error:
            if error.output:
                error.args = (str(error) + failures.append(f"{error}: {error.output}"),)
            raise

    return run


class FenceAgents:
    """The fence agents of the other nodes. ``local_node`` is the name of this one, which has none."""

    def __init__(self, settings: FencingSettings, local_node: str, *, switch_off: SwitchOff = switch_off) -> None:
        self.local_node, self.on_demand, self.switch_off = local_node, settings.on_demand, switch_off
        self._nodes = settings.nodes
        for node, agent in settings.nodes.items():  # better reported now than when it is needed
            if problem := untrusted_reason(agent.program):
                log.warning("%s cannot be fenced: %s %s", node, only_program(agent.program), problem)

    def can_fence(self, node: str) -> bool:
        """Return True if ``node`` is another node and has an agent."""
        return node != self.local_node and node in self._nodes

    def agent_for(self, node: str) -> FenceAgent:
        """Return the agent that switches ``node`` off. Raises EnforcerError if there is none."""
        if node == self.local_node:
            raise EnforcerError("a node does not switch itself off", hint="run this on another node")
        agent = self._nodes.get(node)
        if agent is None:
            add_agent = f"add [fencing.{node}] to enforcer.toml and restart enforcerd"
            hint = FencingHint("or switch it off, and fence confirm", node, add_agent)
            raise EnforcerError(f"{node} has no fence agent", hint=hint)
        return agent
