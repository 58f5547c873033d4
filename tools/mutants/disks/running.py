# SPDX-License-Identifier: GPL-2.0-or-later
"""Uses that run already: those from before the daemon, and those that outlast the deadline."""

from __future__ import annotations

from tools.mutants.model import MODEL
from tools.mutants.row import Mutant

_OLDER = "tests/vm/uses/test_older_claims.py::test_each_gets_its_lease_and_keeps_it_until_it_ends"
_WAIVER = "tests/vm/failures/test_waiver.py"
_ONLY_WRITERS = f"{_WAIVER}::test_only_a_device_with_a_writable_use_can_be_opened_again"
_RULE = "    return mode is Mode.EX and guarantee not in SELF_FENCING\n"

MUTANTS = (
    Mutant(
        "older-claims-unseen",
        "A claim from before the daemon gets its lease, also if nobody can name its owner.",
        "enforcer/storage/disk_access.py",
        "partial(gate_questions.exclusive_owner, self.root)",
        "lambda _: gate_questions.ExclusiveOwner.NOBODY",
        _OLDER,
    ),
    Mutant(
        "older-exports-unseen",
        "An export from before the daemon gets its lease, also if it claims nothing.",
        "enforcer/storage/usage/exports.py",
        "for each in listed(self._root) if each.enabled",
        "for each in listed(self._root) if each.dev",
        "tests/unit/storage/usage/test_older_uses.py::test_an_export_is_a_use_while_it_is_enabled",
    ),
    Mutant(
        "no-waiver",
        "A node can open again what it writes to anyway.",
        "enforcer/model/lifecycle.py",
        _RULE,
        "    return False\n",
        MODEL,
    ),
    Mutant(
        "waiver-under-a-cut",
        "Nothing begins after the deadline under a lease that promises silence.",
        "enforcer/model/lifecycle.py",
        _RULE,
        "    return mode is Mode.EX\n",
        MODEL,
    ),
    Mutant(
        "waiver-without-a-use",
        "After the deadline, a device without a writable use is refused.",
        "bpf/verdict.h",
        " && has_writer(dev, flags & ENF_GUARD_WRITTEN))",
        ")",
        _ONLY_WRITERS,
    ),
    Mutant(
        "waiver-for-early-members",
        "The members that btrfs opens before it asks are no reason for a waiver.",
        "bpf/guard.h",
        "\t\t\telse if (!f && mode & BLK_OPEN_WRITE)\n",
        "\t\t\tif (mode & BLK_OPEN_WRITE)\n",
        f"{_WAIVER}::test_the_members_of_a_btrfs_that_is_being_mounted_are_no_use_yet",
    ),
)
