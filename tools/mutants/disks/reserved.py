# SPDX-License-Identifier: GPL-2.0-or-later
"""Wrong lines in the rules of reservations. The letters are the invariants in ``daemon/reservations/joining.py``."""

from __future__ import annotations

from tools.mutants.row import Mutant

JOINING = "enforcer/daemon/reservations/joining.py"
MODEL = "tests/model/test_reserving_model.py::test_no_write_of_an_old_holder_lands_after_its_successor_was_permitted"
SPARING = "tests/model/test_reserving_model.py::test_a_shared_path_or_a_common_outage_costs_no_holder_its_disk"

MUTANTS = (
    Mutant(
        "joined-without-the-lease",
        "A: nothing is permitted before the store has said that the lease is still ours.",
        JOINING,
        "    if not goal.leases <= {(h.lease.resource, h.lease.token) for h in roster.leases_of(me.boot)}:\n",
        "    if False:\n",
        MODEL,
    ),
    Mutant(
        "old-key-stays",
        "A: nothing is permitted while the storage lists a key of no member.",
        JOINING,
        "    if report.type == ReservationType.WE:\n",
        "    keys &= {report.holder, *(m.key for m in roster.members)}\n    if report.type == ReservationType.WE:\n",
        MODEL,
    ),
    Mutant(
        "registered-under-a-use",
        "B: a node registers no path while something could write by it.",
        JOINING,
        "    if step.register and goal.in_use:\n",
        "    if False:\n",
        "tests/unit/daemon/reservations/test_reserving.py::test_no_path_is_registered_while_something_could_write_by_it",
    ),
    Mutant(
        "path-admitted-unchecked",
        "B: a path that was registered after an eviction gets into no table.",
        "enforcer/daemon/reservations/map_paths.py",
        "            undo = not await _is_still_writer(member, entry, after)",
        "            undo = key not in after.keys",
        "tests/unit/daemon/reservations/test_reserving_watched.py::test_a_path_that_was_registered_just_after_an_eviction_stays_out",
    ),
    Mutant(
        "preempted-unread",
        "C: only a key that was read before the store's word is preempted, so a late command hits no successor.",
        "enforcer/daemon/reservations/membership.py",
        "        for victim in step.preempt:\n",
        "        for victim in {(await self.ports.report()).holder} - {0, key} if step.preempt else ():\n",
        "tests/unit/daemon/reservations/test_reserving.py::test_a_node_that_was_paused_at_any_step_never_writes_beside_its_successor",
    ),
    Mutant(
        "missing-key-is-proof",
        "D: a missing key does not prove that its writes have ended.",
        JOINING,
        "        if member.key not in report.keys and (aborted or member.key in progress.reset):\n",
        "        if member.key not in report.keys:\n",
        MODEL,
    ),
    Mutant(
        "second-abort-is-proof",
        "D: on SCSI only the first abort is proof.",
        JOINING,
        " and (goal.nvme or member.aborts == 1)",
        "",
        MODEL,
    ),
    Mutant(
        "abort-on-lio",
        "D: on LIO an abort may miss the writes of its victim.",
        JOINING,
        "replace(step, plain=keys, drain=bool(keys) and not due)",
        "step",
        MODEL,
    ),
    Mutant(
        "plain-preemption-is-proof",
        "D: a preemption without an abort waits for no write.",
        "enforcer/daemon/reservations/membership.py",
        "if (\n"
        "                    await self.ports.send_move(partial(_preempt, key, victim, kind, "
        "abort=abort), paths, ABORT_S)\n"
        "                    and abort\n"
        "                ):",
        "if await self.ports.send_move(partial(_preempt, key, victim, kind, abort=abort), paths, ABORT_S):",
        "tests/unit/daemon/reservations/test_reserving_lio.py::test_the_old_write_ends_first_and_the_other_users_write_on",
    ),
    Mutant(
        "hypervisors-reset-is-proof",
        "D: a reset is proof only if this kernel is the initiator.",
        JOINING,
        "    if not (goal.nvme or goal.passed_through):\n",
        "    if not goal.nvme:\n",
        MODEL,
    ),
    Mutant(
        "proof-outlasts-forgetting",
        "D: no abort or reset is proof once the storage has forgotten.",
        JOINING,
        "        progress = replace(progress, aborted=frozenset(), reset=frozenset())\n",
        "        pass\n",
        MODEL,
    ),
    Mutant(
        "preempted-and-given-up",
        "E: the reservation stays while a deposed boot may still write.",
        "enforcer/daemon/reservations/leaving.py",
        "    return (staying, ()) if needed and holds else (others, tuple(sorted(own)))\n",
        "    return others, tuple(sorted(own))\n",
        MODEL,
    ),
    Mutant(
        "evicted-by-its-own-path",
        "F: nobody is evicted by a node that has one of its paths.",
        JOINING,
        "    if refusal := _check_shared_paths(roster, report, goal):\n",
        "    if refusal := None:\n",
        SPARING,
    ),
    Mutant(
        "any-key-is-replaced",
        "F: a registration replaces no key that has come since the paths were asked.",
        "enforcer/daemon/reservations/membership.py",
        "self.ports.register(key, replacing=replacing)",
        "self.ports.register(key)",
        "tests/unit/daemon/reservations/test_reserving_guests.py::test_a_key_that_comes_after_the_question_is_not_replaced",
    ),
    Mutant(
        "evicted-unwatched",
        "A node that was away itself evicts nobody before it has watched for a ttl.",
        "enforcer/stores/exclusion.py",
        " and present is None and self.steady_contact:",
        " and present is None:",
        SPARING,
    ),
    Mutant(
        "outage-unnoticed",
        "A read without an answer begins the time of watching anew.",
        "enforcer/stores/etcd/snapshots.py",
        "                self.contact.record_failure()\n",
        "                pass\n",
        "tests/stores/etcd/test_etcd_takeover.py::test_a_node_that_was_away_watches_for_a_ttl_before_it_may_evict",
    ),
    Mutant(
        "forgetting-unnoticed",
        "A node whose reservation has vanished raises an alarm.",
        "enforcer/daemon/reservations/leaving.py",
        "    return MemberStatus.SOUND if report.held_by(key) else MemberStatus.VANISHED\n",
        "    return MemberStatus.SOUND\n",
        MODEL,
    ),
    Mutant(
        "reserved-once-for-all",
        "A lease that was being given back is reserved anew before it is used, also where the first try is refused.",
        "enforcer/model/lifecycle.py",
        " or (reserves and not state.live)",
        "",
        "tests/unit/model/test_lifecycle.py::"
        "test_a_reserved_lease_that_was_being_released_is_stale_until_it_is_reserved_again",
    ),
    Mutant(
        "unseen-holder-evicted",
        "G: nobody is evicted by a node that has missed its key while it lived.",
        JOINING,
        "        if boot[0] in missed:\n",
        "        if False:\n",
        "tests/unit/daemon/reservations/test_reserving_gateways.py::test_the_holder_is_not_evicted_until_it_is_fenced",
    ),
    Mutant(
        "dead-holder-suspected",
        "G: a missing key counts only if its node renews afterwards, because the storage may have forgotten it.",
        "enforcer/daemon/reservations/comparison.py",
        "            elif search.outlasted and (lun",
        "            elif (lun",
        "tests/simulation/fencing/test_gateways.py::"
        "test_a_holder_that_dies_as_the_storage_forgets_is_taken_over_by_a_node_that_never_saw_its_key",
    ),
    Mutant(
        "hidden-paths-unseen",
        "A guest reserves nothing if the storage lists its key more often than it has paths.",
        "enforcer/daemon/reservations/hidden_paths.py",
        "        if self.found or report.listed.count(key) <= max(paths, 1):\n",
        "        if True:\n",
        "tests/simulation/test_runs.py::test_no_judge_complains_about_a_story[hidden-paths]",
    ),
)
