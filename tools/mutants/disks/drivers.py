# SPDX-License-Identifier: GPL-2.0-or-later
"""The calls of CSI drivers: replays for ReadOnlyMany snapshots, and Events for pods that no path names."""

from __future__ import annotations

from tools.mutants.row import Mutant

_STAGE = "enforcer/daemon/kubernetes/replay_stage.py"
_REPLAYS = "tests/unit/daemon/kubernetes/test_replay_stage.py"
_DRIVERS = "tests/stores/kubernetes/test_kubernetes_drivers.py"
_TOLD = f"{_DRIVERS}::test_the_lease_names_the_claim_and_only_the_waiting_pod_of_that_claim_is_notified"

MUTANTS = (
    Mutant(
        "replay-beside-readers",
        "A journal is replayed only under the exclusive lease.",
        _STAGE,
        "LeaseTerms(Mode.EX if writes else Mode.PR)",
        "LeaseTerms(Mode.PR)",
        f"{_REPLAYS}::test_nothing_is_replayed_while_another_node_has_the_disk",
    ),
    Mutant(
        "replay-keeps-its-lease",
        "No reader begins under the exclusive lease of its replay.",
        _STAGE,
        "while not _has_opened(request) and boot_ns() < last_try_ns(request):",
        "if not _has_opened(request):\n            return GO_ON\n        while False:",
        f"{_REPLAYS}::test_no_reader_starts_under_the_exclusive_lease_of_its_replay",
    ),
    Mutant(
        "journal-read-too-early",
        "A reader's journal is read again under its lease.",
        _STAGE,
        "elif not await self._is_dirty(request, device):",
        "elif not dirty:",
        f"{_REPLAYS}::test_only_the_journal_under_the_lease_counts",
    ),
    Mutant(
        "replay-unasked",
        "A mount that forbids the replay gets none.",
        _STAGE,
        "None if skips else await",
        "await",
        f"{_REPLAYS}::test_a_mount_that_forbids_the_replay_reads_beside_others_and_writes_nothing",
    ),
    Mutant(
        "event-for-any-pod",
        "A pod of another claim gets no Event.",
        "enforcer/daemon/kubernetes/refused_pods.py",
        "with_claim(waiting, claims) or",
        "[workload for _, workload in waiting] or",
        _TOLD,
    ),
    Mutant(
        "claim-not-read-again",
        "A lease without a claim is read again, because its holder may note one later.",
        "enforcer/daemon/kubernetes/refused_pods.py",
        "await self._reread_lease(blocking[0]) + blocking[1:]",
        "blocking",
        f"{_DRIVERS}::test_many_refusals_without_a_pod_cost_three_lists_and_three_reads_of_the_lease",
    ),
)
