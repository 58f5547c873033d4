# SPDX-License-Identifier: GPL-2.0-or-later
"""A lease admits writers only for one of its three proofs, and an old finding is none."""

from __future__ import annotations

from tools.mutants.row import Mutant

_TESTS = "tests/simulation/leases/test_usable_leases.py"

MUTANTS = (
    Mutant(
        "old-finding-admits",
        "A use that was seen before the grant makes no lease usable.",
        "enforcer/daemon/usage/proofs.py",
        " and at_ns >= granted_ns",
        "",
        f"{_TESTS}::test_a_use_that_has_ended_lets_no_writer_past_a_foreign_mark",
    ),
    Mutant(
        "finding-not-read-again",
        "An older use that goes on makes its lease usable without another scan.",
        "enforcer/storage/usage/scan.py",
        "for read in used._sources)",
        "for read in ())",
        f"{_TESTS}::test_a_use_that_goes_on_makes_its_lease_usable_without_another_scan",
    ),
    Mutant(
        "own-name-excuses",
        "A live mark with this node's name needs a use on this node.",
        "enforcer/daemon/checks/marks.py",
        "await self._require_local_writer(device, objection)",
        "pass",
        f"{_TESTS}::test_a_live_mark_with_this_nodes_name_refuses_if_no_scan_finds_its_writer_here",
    ),
    Mutant(
        "unproved-use-feeds-the-watchdog",
        "The keeper counts an older use whose lease is not usable yet.",
        "enforcer/daemon/devices/guard/guard_table.py",
        "if known.device.in_use:  #",
        "if False:  #",
        f"{_TESTS}::test_a_use_that_cannot_be_read_again_keeps_the_watchdog_hungry_until_the_next_scan_proves_it",
    ),
)
