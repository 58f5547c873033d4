# SPDX-License-Identifier: GPL-2.0-or-later
"""A lease goes back only on proof: each row lets one go, or leaves a record of its end, while something can write."""

from __future__ import annotations

from tools.mutants.row import Mutant

_LATE = "tests/stores/conformance/test_late_writes.py"

MUTANTS = (
    Mutant(
        "adoption-ends-doubt",
        "A late release takes no lease from a use, even if an adoption came in between.",
        "enforcer/cluster/sure_tokens.py",
        "if lease.token not in doubted:",
        "if True:",
        f"{_LATE}::test_a_write_that_begins_during_the_adoption_leaves_the_next_grant_as_it_is",
    ),
    Mutant(
        "adoption-writes-nothing",
        "On sanlock, an adoption voids the late writes of the daemon before.",
        "enforcer/cluster/sanlock/store.py",
        "always_writes=True",
        "always_writes=False",
        f"{_LATE}::test_a_release_of_the_daemon_before_takes_nothing_that_was_adopted",
    ),
    Mutant(
        "overtaken-grant",
        "No record of a clean release survives a grant that was slow.",
        "enforcer/cluster/etcd/store.py",
        "unchanged += cleans.unchanged(",
        "cleans.unchanged(",
        "tests/stores/conformance/test_clean_records.py::test_a_slow_grant_gets_and_ends_the_record_of_its_own_moment",
    ),
)
