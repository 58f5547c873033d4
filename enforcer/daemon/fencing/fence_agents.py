# SPDX-License-Identifier: GPL-2.0-or-later
"""Which node can be switched off from here, and by which agent of the settings."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from enforcer.audit.failures import Failures
from enforcer.cluster.fence_agent import NotOff, switch_off
from enforcer.linux.processes.trusted_programs import untrusted
from enforcer.settings import FenceAgent, Fencing
from enforcer.util.errors import EnforcerError
from enforcer.util.redact import only_program

log = logging.getLogger(__name__)

#: Runs an agent for a node, as :func:`enforcer.cluster.fence_agent.switch_off` does.
SwitchOff = Callable[[FenceAgent, str, bool, Callable[[], Awaitable[object]]], Awaitable[bool]]


def keeping_output(failures: Failures) -> SwitchOff:
    """Return a ``switch_off`` that keeps for root what a failed agent said."""

    async def run(agent: FenceAgent, node: str, was_off: bool, before: Callable[[], Awaitable[object]]) -> bool:
        try:
            return await switch_off(agent, node, was_off, before)
        except NotOff as error:
            if error.said:
                error.args = (str(error) + failures.keep(f"{error}: {error.said}"),)
            raise

    return run


class Agents:
    """The agents of the other nodes. ``here`` is the name of this one, which has none."""

    def __init__(self, settings: Fencing, here: str, *, switch_off: SwitchOff = switch_off) -> None:
        self.here, self.on_demand, self.switch_off = here, settings.on_demand, switch_off
        self._nodes = settings.nodes
        for node, agent in settings.nodes.items():  # better heard of now than when it is needed
            if what := untrusted(agent.program):
                log.warning("%s cannot be fenced: %s %s", node, only_program(agent.program), what)

    def can_fence(self, node: str) -> bool:
        """True if ``node`` is another one and has an agent."""
        return node != self.here and node in self._nodes

    def of(self, node: str) -> FenceAgent:
        """The agent that switches ``node`` off. Raises EnforcerError if there is none."""
        if node == self.here:
            raise EnforcerError("a node does not switch itself off", hint="run this on another node")
        agent = self._nodes.get(node)
        if agent is None:
            hint = f"add [fencing.{node}] to enforcer.toml and restart enforcerd; or switch it off, and fence confirm"
            raise EnforcerError(f"{node} has no fence agent", hint=hint)
        return agent
