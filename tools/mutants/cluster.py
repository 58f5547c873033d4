# SPDX-License-Identifier: GPL-2.0-or-later
"""What a real Pacemaker and a real fence agent must show."""

from __future__ import annotations

from tools.mutants.row import Mutant

FENCING = "tests/cluster/test_fence_ipmilan.py"
FAULT = (
    "tests/cluster/test_conformance_of_views.py::"
    "test_a_fault_is_objected_to_as_long_as_it_lasts_and_its_end_is_notified"
)

MUTANTS = (
    Mutant(
        "view-without-quorum",
        "A real cluster that has lost its quorum objects.",
        "enforcer/cluster/pacemaker/pacemaker_rules.py",
        "    if not _is_quorate(context) and not _relies_on_fencing(context):\n",
        "    if context.votes.total == 0:\n",
        FAULT,
        (f"{FAULT}[pacemaker-no-quorum]",),
    ),
    Mutant(
        "view-of-the-unclean",
        "A real node that is unclean and not fenced yet is objected to.",
        "enforcer/cluster/pacemaker/pacemaker_rules.py",
        "    lost = {m.name for m in state.members if m.unclean or (not m.online and m.expected_up)}\n",
        "    lost = set[str]()\n",
        FAULT,
        (f"{FAULT}[pacemaker-a-node-is-unclean]",),
    ),
    Mutant(
        "view-looks-once",
        "A view that is asked again looks again.",
        "enforcer/cluster/pacemaker/pacemaker.py",
        "        self._running, self._next = self._next, None  #",
        "        self._running = self._next  #",
        FAULT,
        (f"{FAULT}[pacemaker-no-quorum]",),
    ),
    Mutant(
        "view-waits-for-ever",
        "A real Pacemaker that hangs is objected to in bounded time.",
        "enforcer/cluster/pacemaker/pacemaker.py",
        "(program, *arguments), limit_s,",
        "(program, *arguments), 1e9,",
        FAULT,
        (f"{FAULT}[pacemaker-its-state-hangs]",),
    ),
    Mutant(
        "agent-leaves-ipmitool",
        "A real agent that takes too long leaves nothing behind that may still switch a machine.",
        "enforcer/cluster/fence_agent.py",
        "kill=run_async.kill_group",
        "kill=run_async.kill_child",
        f"{FENCING}::test_a_bmc_that_does_not_answer_proves_nothing_and_nothing_of_the_agent_is_left",
    ),
    Mutant(
        "agent-not-asked-again",
        "Who is on again once a real agent has seen it off is not off.",
        "enforcer/cluster/fence_agent.py",
        'last = await _call(agent, node, "status")',
        'last = _AgentResult(IS_OFF, "", b"OFF")',
        f"{FENCING}::test_one_that_is_on_again_once_its_agent_has_seen_it_off_is_not_off",
    ),
    Mutant(
        "agent-options-unread",
        "What the settings say of an agent is what a real one reads.",
        "enforcer/cluster/fence_agent.py",
        'f"{name}={value}\\n"',
        'f"--{name}={value}\\n"',
        f"{FENCING}::test_a_machine_that_is_on_is_off_then",
    ),
)
