# SPDX-License-Identifier: GPL-2.0-or-later
"""What the chaos run must find in the product, and a wrong line in how it watches the store."""

from __future__ import annotations

from tools.mutants.row import Mutant

RUN = "tests/chaos/test_chaos.py::test_nobody_writes_but_the_holder"
ON_KUBERNETES = "tests/stores/kubernetes/test_kubernetes_faults.py"
TAKEN_OVER = "held.liveness in (Liveness.FENCED, Liveness.REBOOTED, Liveness.SILENT)"

MUTANTS = (
    Mutant(
        "chaos-gate-passes",
        "A write of a node that was never asked for is seen in the storage's log.",
        "bpf/gate.h",
        "\tif (g && g->state == ENF_UNGUARDED)\n",
        "\tif (dev >> 20 != 4095)\n",  # it spares the self-test, or no daemon would start
        RUN,
    ),
    Mutant(
        "chaos-stranded-taken-over",
        "A node that goes on writing after another was granted its lease is seen in the storage's log.",
        "enforcer/stores/exclusion.py",
        TAKEN_OVER,
        "held.liveness is not Liveness.LIVE",
        RUN,
    ),
    Mutant(
        "faults-stranded-taken-over",
        "The faults on Kubernetes find a second writer.",
        "enforcer/stores/exclusion.py",
        TAKEN_OVER,
        "held.liveness is not Liveness.LIVE",
        f"{ON_KUBERNETES}::test_a_holder_that_is_cut_off_and_deleted_under_overload_keeps_its_disk",
    ),
    Mutant(
        "faults-fenced-not-taken-over",
        "The faults on Kubernetes find a failover that is overdue.",
        "enforcer/stores/exclusion.py",
        TAKEN_OVER,
        "held.liveness in (Liveness.REBOOTED, Liveness.SILENT)",
        f"{ON_KUBERNETES}::test_a_holder_that_is_tainted_while_lists_expire_loses_its_disk",
    ),
    Mutant(
        "chaos-history-from-now",
        "No revision of the store is missed, from the first one on.",
        "tools/chaos/watch.py",
        '"start_revision": str(since)',
        '"start_revision": str(since - since)',
        "tests/chaos/test_chaos_watch.py::test_every_revision_is_received_at_a_time_that_can_be_relied_on",
    ),
)
