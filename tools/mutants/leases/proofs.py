# SPDX-License-Identifier: GPL-2.0-or-later
"""Things that must not be believed: a name, a restored store, a store that knows no other user of a filesystem."""

from __future__ import annotations

from tools.mutants.row import Mutant

MODEL = "tests/model/test_proofs.py::test_two_machines_never_write"
RESTORE = "tests/vm/failures/test_restore.py::test_a_node_that_was_away_does_not_trust_a_restored_etcd"
COPIES = "tests/simulation/fencing/test_restored_copies.py"

MUTANTS = (
    Mutant(
        "copy-proves-a-reboot",
        "A restored backup frees no lease of its original.",
        "enforcer/stores/etcd/boot_counts.py",
        "return record is None or (",
        "return True or (",
        f"{COPIES}::test_a_copy_needs_a_confirmation",
    ),
    Mutant(
        "count-misses-the-disk",
        "A count reaches the store only after the disk, so a failed write strands no reboot.",
        "enforcer/keeper/boot_counter.py",
        "        return not message\n",
        "        return True\n",
        f"{COPIES}::test_a_failed_count_delays_no_renewal_and_strands_nothing",
    ),
    Mutant(
        "view-as-old-as-its-answer",
        "A node that was paused after a read does not miss the mark of a node that moves.",
        "enforcer/daemon/leases/grant/peer_uses.py",
        "self._asked_ns = asked_ns",
        "self._asked_ns = boot_ns()",
        "tests/simulation/leases/test_store_moves.py::test_a_node_that_was_paused_after_a_read_does_not_miss_the_mark",
    ),
    Mutant(
        "clone-proves-a-reboot",
        "A copy of the state directory on other hardware frees no lease.",
        "enforcer/node/machine.py",
        "(now.hardware and boot.hardware == now.hardware)",
        "now.hardware",
        "tests/simulation/leases/test_node_names.py::test_a_clone_does_not_take_the_disk_of_its_running_original",
    ),
    Mutant(
        "name-proves-a-reboot",
        "Other nodes do not take a new boot id under a name for a reboot.",
        "enforcer/stores/exclusion.py",
        "if present is not None and present.follows(holder.boot_id):",
        "if present is not None:",
        MODEL,
    ),
    Mutant(
        "silence-unnoticed",
        "A node that has not read the store for long joins again before it grants.",
        "enforcer/stores/etcd/joining.py",
        "if away or (created and",
        "if (created and",
        "tests/stores/etcd/test_etcd_restore.py::test_a_node_that_was_away_grants_nothing_from_a_restored_copy",
    ),
    Mutant(
        "new-session-unnoticed",
        "A node with a new session joins again before it grants.",
        "enforcer/stores/etcd/joining.py",
        "self._session not in (0, created)",
        "False",
        "tests/stores/etcd/test_etcd_restore.py::test_a_node_that_was_away_grants_nothing_from_a_restored_copy",
    ),
    Mutant(
        "granted-before-joining",
        "A node that was away waits for the others before its first grant.",
        "enforcer/stores/etcd/store.py",
        "not self._joining.joined and needs_join(claims):",
        "False:",
        RESTORE,
    ),
    Mutant(
        "joined-without-an-answer",
        "A node does not join before the others have had their chance.",
        "enforcer/stores/etcd/joining.py",
        "return not self.awaited(asked) and (everybody or waited_s >= ROUND_S)",
        "return True",
        MODEL,
    ),
    Mutant(
        "bumped-revision-believed",
        "A store that has lost a grant is not believed, whatever its revision is.",
        "enforcer/stores/etcd/epochs.py",
        " or seen.grant_revision < known.grant_revision",
        "",
        MODEL,
    ),
    Mutant(
        "unheard-node-uses-nothing",
        "A rebuild strands what an unheard node could see.",
        "enforcer/stores/rebuilding.py",
        "for holder, luns in sees.items() if holder.node not in reporters for",
        "for holder, luns in sees.items() if False for",
        MODEL,
    ),
    Mutant(
        "stranger-not-seen",
        "An ext4 that was mounted since its last clean release is refused.",
        "enforcer/storage/marks/recovery.py",
        "or not now.needs_recovery or",
        "or True or",
        "tests/vm/disks/test_strangers.py::test_the_other_node_is_refused_and_learns_why",
    ),
)
