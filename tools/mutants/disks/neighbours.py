# SPDX-License-Identifier: GPL-2.0-or-later
"""A good neighbour: each row lets a look take a disk over, or keeps a caller from a disk that is free."""

from __future__ import annotations

from tools.mutants.row import Mutant

_PURPOSE = "tests/unit/daemon/requests/test_purpose.py"
_WAIT = "tests/unit/daemon/requests/test_default_wait.py"

MUTANTS = (
    Mutant(
        "look-takes-over",
        "An exclusive read starts no takeover.",
        "enforcer/daemon/requests/stages/lease_stage.py",
        "takes_over = await purpose_of(request) is Purpose.USE",
        "takes_over = True",
        f"{_PURPOSE}::test_an_exclusive_read_starts_no_fence_agent_and_a_mount_does",
    ),
    Mutant(
        "look-takes-over-after-a-cut",
        "A look leaves its lease to a holder that has cut itself off.",
        "enforcer/stores/exclusion.py",
        "spared = not takes_over and needs_takeover(record)",
        "spared = False",
        f"{_PURPOSE}::test_a_probe_gets_only_a_lease_whose_holder_cannot_come_back_to_it",
    ),
    Mutant(
        "every-probe-passes",
        "Of all exclusive reads, only that of multipath passes beside a holder.",
        "enforcer/daemon/requests/stages/policy_stage.py",
        'return probes and request.caller.exe.endswith("/multipath")',
        "return probes",
        f"{_PURPOSE}::test_only_the_exclusive_read_of_multipath_passes_beside_a_holder",
    ),
    Mutant(
        "note-unheard",
        "A caller waits for as long as the holder says that it is letting go.",
        "enforcer/daemon/requests/default_wait.py",
        "waits = bool(entry) and entry == first",
        "waits = False",
        f"{_WAIT}::test_a_caller_waits_for_a_holder_that_says_that_it_is_releasing",
    ),
    Mutant(
        "wait-for-each-disk",
        "A program that tries many disks waits once.",
        "enforcer/daemon/requests/default_wait.py",
        "if before or await purpose_of(request) is Purpose.INSPECT:",
        "if False:",
        f"{_WAIT}::test_a_program_that_tries_many_disks_waits_once",
    ),
)
