# SPDX-License-Identifier: GPL-2.0-or-later
"""A failover that is due works, and no other does. The simulation's drills must notice each of these."""

from __future__ import annotations

from tools.mutants.row import Mutant

_STORY = "tests/simulation/test_runs.py::test_no_judge_complains_about_a_story"

MUTANTS = (
    Mutant(
        "restarted-keeper-zeroes-deadline",
        "A keeper that starts in a short outage cuts nothing.",
        "enforcer/keeper/duties.py",
        "self._write_deadline(session.deadline_ns if ours else None)",
        "self._write_deadline(session.deadline_ns)",
        f"{_STORY}[keeper-restarts-in-a-short-outage]",
    ),
    Mutant(
        "fence-pause-comparison-reversed",
        "A fence agent that has failed is run again after its pause.",
        "enforcer/daemon/fencing/fences.py",
        "(pause is None or self._now_ns() >= pause.until_ns)",
        "(pause is None or self._now_ns() <= pause.until_ns)",
        f"{_STORY}[agent-tries-again-after-its-pause]",
    ),
    Mutant(
        "older-use-ends-untold",
        "A caller waits for a holder whose use from before the gate has just ended.",
        "enforcer/daemon/leases/release/release_notices.py",
        "for dev in ended.keys() - before.keys():",
        "for dev in ():",
        f"{_STORY}[older-mirror-moves-without-a-half]",
    ),
    Mutant(
        "never-evicts",
        "A holder with a reservation is evicted when its session has ended.",
        "enforcer/stores/exclusion.py",
        "                return Liveness.PREEMPTIBLE\n",
        "                return Liveness.STRANDED\n",
        f"{_STORY}[takeovers-by-reservation]",
    ),
    Mutant(
        "never-takes-over-after-a-cut",
        "A holder that has promised a cut is taken over when its time is up.",
        "enforcer/stores/exclusion.py",
        "                return Liveness.SILENT\n",
        "                return Liveness.STRANDED\n",
        f"{_STORY}[takeovers-after-a-cut]",
    ),
    Mutant(
        "session-without-tiers",
        "The keeper leaves the cut its time before the session ends.",
        "enforcer/keeper/duties.py",
        "ttl_s=ttl_s, tiers=self._tiers)",
        "ttl_s=ttl_s)",
        f"{_STORY}[takeovers-after-a-cut]",
    ),
    Mutant(
        "takeover-without-compare",
        "A takeover fails if the holder has a session again when it reaches etcd.",
        "enforcer/stores/etcd/store.py",
        " for node in sorted(ruling.absent)]",
        " for node in ()]",
        f"{_STORY}[takeovers-after-a-cut]",
    ),
    Mutant(
        "returned-holder-evicted",
        "A holder that returns before it is barred keeps its disk.",
        "enforcer/daemon/reservations/joining.py",
        "        elif leases and not barred and not any(",
        "        elif False and not barred and not any(",
        f"{_STORY}[takeovers-by-reservation]",
    ),
    Mutant(
        "cut-ended-under-a-use",
        "A disk comes back from its cut only after its last use.",
        "enforcer/daemon/usage/cut_recovery.py",
        "        if devices_above and await self._are_unused(devices_above) and self._has_live_session():",
        "        if devices_above and self._has_live_session():",
        f"{_STORY}[volume-after-a-cut]",
    ),
    Mutant(
        "cut-never-ends",
        "A disk comes back from its cut without a reboot.",
        "enforcer/daemon/usage/cut_recovery.py",
        "        await asyncio.gather(*map(self._reattach, deleted))\n",
        "",
        f"{_STORY}[map-after-a-cut]",
    ),
    Mutant(
        "eviction-without-reset",
        "After an abort without an answer, only a reset of the LUN proves that the holder's writes have ended.",
        "enforcer/daemon/reservations/joining.py",
        "if member.key not in report.keys and (aborted or member.key in progress.reset):",
        "if member.key not in report.keys:",
        f"{_STORY}[takeovers-by-reservation]",
    ),
    Mutant(
        "switch-not-asked-again",
        "A node counts as off only if its agent says so after it has switched it off.",
        "enforcer/cluster/fence_agent.py",
        '    last = await _call(agent, node, "status")\n',
        '    last = _AgentResult(IS_OFF, "", b"OFF")\n',
        f"{_STORY}[takeovers-by-fence-run]",
    ),
)
