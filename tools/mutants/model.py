# SPDX-License-Identifier: GPL-2.0-or-later
"""Wrong lines in the rules of leases, which the model's searches (or the rules' own properties) find.

What the model takes for granted of kernel, store and machine cannot be broken in our sources: a guard that is
attached, counts that end after the last flush, a store that compares revisions, clocks that run. ``make model BREAK=``
takes those away one by one, and tests/model/test_model.py watches each search find what goes wrong then.
"""

from __future__ import annotations

from tools.mutants.row import Mutant

MODEL = "tests/model/test_model.py::test_nobody_writes_after_another_was_granted_and_everybody_is_answered"

MUTANTS = (
    Mutant(
        "deadline-from-the-answer",
        "The deadline counts from before the renewal was sent.",
        "enforcer/model/deadlines.py",
        "return max(before_ns, sent_ns) if answered_ns < self.silent_ns(sent_ns) else before_ns",
        "return max(before_ns, answered_ns)",
        MODEL,
    ),
    Mutant(
        "takeover-ignores-the-guarantee",
        "Who promised nothing is not taken over by time.",
        "enforcer/stores/exclusion.py",
        "            if guarantee in SELF_FENCING:\n",
        "            if guarantee is not Guarantee.RESERVATION:\n",
        MODEL,
    ),
    Mutant(
        "taken-over-and-not-fenced",
        "Who was taken over by time gets no session in that boot any more.",
        "enforcer/stores/exclusion.py",
        "        gone = (h.lease.holder for h in writers if h.liveness is Liveness.SILENT)\n",
        "        gone = iter(list[Holder]())\n",
        MODEL,
    ),
    Mutant(
        "stale-token-accepted",
        "A token lower than one ever seen is no lease.",
        "enforcer/model/lifecycle.py",
        "    if token < state.highest:\n"
        "        return _after_stale_token(state, token), (LeaseAction.REFUSE, LeaseAction.PUBLISH)\n",
        "",
        MODEL,
    ),
    Mutant(
        "unanswered-release-trusted",
        "What a late release may still delete is written anew before it is permitted.",
        "enforcer/stores/exclusion.py",
        "token is not None and all(sure.get(r) == token for r in self.wanted)",
        "token is not None",
        MODEL,
    ),
    Mutant(
        "released-without-a-look",
        "The store is told only after the uses were looked for.",
        "enforcer/model/lifecycle.py",
        "    if unused:\n",
        "    if True:\n",
        MODEL,
    ),
    Mutant(
        "table-not-closed-first",
        "Nothing new starts while a lease is being given back.",
        "enforcer/model/lifecycle.py",
        "return replace(state, phase=Phase.CLOSING, uncertain=False), (\n"
        "                    LeaseAction.PUBLISH,\n"
        "                    LeaseAction.CHECK_USES,\n"
        "                )",
        "return replace(state, phase=Phase.CLOSING, uncertain=False), (LeaseAction.CHECK_USES,)",
        MODEL,
    ),
    Mutant(
        "grant-not-freshened",
        "Blocks that another node has changed are not read from the cache.",
        "enforcer/model/lifecycle.py",
        "    after = LeaseState(Phase.LIVE, token, token, unusable)\n",
        "    unusable = False\n    after = LeaseState(Phase.LIVE, token, token, unusable)\n",
        MODEL,
    ),
    Mutant(
        "shared-and-exclusive",
        "What is shared and what is exclusive exclude each other.",
        "enforcer/model/disks/resource.py",
        "return self is other and self is not Mode.EX",
        "return Mode.CW in (self, other) or (self is other and self is not Mode.EX)",
        MODEL,
    ),
    Mutant(
        "shared-by-flag-only",
        "A lease that is shared passes what works under a common lock manager, and no raw writer.",
        "enforcer/kernel/decide.py",
        "    return GuardFlag.CLUSTER not in flags or cluster\n",
        "    return GuardFlag.CLUSTER not in flags or not cluster\n",
        MODEL,
    ),
    Mutant(
        "exclusive-late-and-stale",
        "What was shared is exclusive only after its cached blocks went, however late the store's grant came.",
        "enforcer/daemon/leases/holdings.py",
        "    return before if before is not Mode.EX and not fresh else stored\n",
        "    return stored\n",
        MODEL,
    ),
)
