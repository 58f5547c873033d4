# SPDX-License-Identifier: GPL-2.0-or-later
"""A hand-over is only for a migration, and its two sides take turns."""

from __future__ import annotations

from tools.mutants.row import Mutant

MIGRATION = "tests/vm/volumes/test_migration.py"
RESTORE = f"{MIGRATION}::test_a_saved_guest_is_not_restored_while_it_runs_elsewhere"

MUTANTS = (
    Mutant(
        "guests-defer-is-a-migration",
        "Only the address of a socket after -incoming shows a migration.",
        "enforcer/storage/guests/incoming.py",
        "return IncomingChannel.DEFERRED",
        "return IncomingChannel.SOCKET",
        RESTORE,
    ),
    Mutant(
        "guests-manager-not-asked",
        "Without a socket, the guest's manager must say that it migrates the guest.",
        "enforcer/daemon/lvm/handovers.py",
        "if not wish.listens:",
        "if False:",
        RESTORE,
    ),
    Mutant(
        "guests-both-write-unnoticed",
        "A hand-over in which both sides go on writing raises the alarm.",
        "enforcer/daemon/lvm/double_writes.py",
        "return any(grown)",
        "return False",
        f"{MIGRATION}::test_a_handover_in_which_both_go_on_writing_is_a_conflict",
    ),
)
