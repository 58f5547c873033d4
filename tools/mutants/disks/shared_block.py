# SPDX-License-Identifier: GPL-2.0-or-later
"""ReadWriteMany block volumes in Kubernetes: who may join their writers."""

from __future__ import annotations

from tools.mutants.row import Mutant

_STORE = "enforcer/stores/kubernetes"
_WRITERS = "enforcer/daemon/kubernetes/shared_writers.py"
_TESTS = "tests/stores/kubernetes/test_kubernetes_shared_block.py"

MUTANTS = (
    Mutant(
        "writer-joins-unasked",
        "No writer joins a node that is cut off.",
        _WRITERS,
        "request.check_writers = partial(",
        "partial(",
        f"{_TESTS}::test_no_writer_joins_a_node_that_is_cut_off_until_that_is_fenced",
    ),
    Mutant(
        "deleted-pod-confirmed",
        "No writer joins a live node whose pod was deleted.",
        f"{_STORE}/workloads/pods.py",
        " for pod in now if _exists(pod)}",
        " for pod in now}",
        f"{_TESTS}::test_no_writer_joins_a_live_node_whose_pod_was_deleted",
    ),
    Mutant(
        "old-answer-counts",
        "An answer counts only for its own question.",
        f"{_STORE}/nodes/questions.py",
        "os.urandom(8).hex()",
        '"same"',
        f"{_TESTS}::test_an_answer_to_an_earlier_question_lets_nobody_in",
    ),
    Mutant(
        "shared-lease-admits-all",
        "A new pod is checked also where its node has the shared lease.",
        _WRITERS,
        "if any(uid in cgroup for uid in writing):",
        "if writing:",
        f"{_TESTS}::test_a_new_pod_is_checked_on_a_node_that_shares_already_and_the_running_one_is_not",
    ),
    Mutant(
        "reader-admits-writes",
        "A pod that only reads excuses no later open for writing.",
        _WRITERS,
        "writing = begun - workload.readers",
        "writing = begun",
        f"{_TESTS}::test_a_pod_that_names_the_claim_read_only_joins_a_stranded_holder_and_lets_nothing_write",
    ),
)
