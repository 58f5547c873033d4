# SPDX-License-Identifier: GPL-2.0-or-later
"""The Kubernetes store: deletions, taints, restores and late writes."""

from __future__ import annotations

from tools.mutants.row import Mutant

CODE, TESTS = "enforcer/cluster/kubernetes", "tests/stores/kubernetes/test_kubernetes"

MUTANTS = (
    Mutant(
        "copies-unread",
        "A lease that is removed by hand keeps others out at once.",
        f"{CODE}/grants.py",
        "await parts.only_copied(disk.stored.of, disk.leases, state, since)",
        "[]",
        f"{TESTS}_deletions.py::test_a_lease_that_is_removed_by_hand_keeps_others_out_and_its_holder_writes_it_again",
    ),
    Mutant(
        "grant-unchecked",
        "A grant whose lease is removed before its copy is written is none.",
        f"{CODE}/grants.py",
        "all(lease in found for lease in new) and ",
        "",
        f"{TESTS}_deletions.py::test_a_grant_whose_lease_is_removed_before_its_copy_is_written_is_none",
    ),
    Mutant(
        "no-finalizer",
        "A deletion waits for the release.",
        f"{CODE}/objects.py",
        "[FINALIZER] * held",
        "[]",
        f"{TESTS}_deletions.py::test_a_deleted_lease_stays_until_it_is_given_back",
    ),
    Mutant(
        "seen-taint-fences",
        "A taint that a node has outlived frees nothing.",
        f"{CODE}/sessions.py",
        "settled or session.saw_taint or",
        "settled or",
        f"{TESTS}_taint.py::test_a_renewing_node_that_is_tainted_and_then_partitioned_is_not_taken_over",
    ),
    Mutant(
        "taint-fences-at-once",
        "A taint frees nothing while the node may still renew.",
        f"{CODE}/sessions.py",
        " or self.left_s(session) or not",
        " or not",
        f"{TESTS}_taint.py::test_a_taint_frees_nothing_before_the_session_has_stood_still_for_its_ttl",
    ),
    Mutant(
        "short-taint-recorded",
        "A taint that has stood for less than a ttl frees nothing later.",
        f"{CODE}/taints.py",
        "if stood_s >= ward.ttl_s + margin_s(ward.ttl_s):",
        "if True:",
        f"{TESTS}_watch.py::test_nothing_else_is_recorded",
    ),
    Mutant(
        "short-taints-add-up",
        "A taint that was removed is timed anew.",
        f"{CODE}/taints.py",
        "            self._tainted_ns.pop(node, None)\n            # Few",
        "            # Few",
        f"{TESTS}_watch.py::test_nothing_else_is_recorded",
    ),
    Mutant(
        "dead-node-counts-as-watcher",
        "Nodes that die together are all watched.",
        f"{CODE}/taints.py",
        '["labels"] and not self._is_silent(session)',
        '["labels"]',
        f"{TESTS}_watch.py::test_one_survivor_records_all_nodes_that_died_together",
    ),
    Mutant(
        "keeper-counts-as-watcher",
        "The wards of a node without a daemon are watched by another.",
        f"{CODE}/session.py",
        "[ring.WATCHING] * self._is_watching()",
        "[ring.WATCHING]",
        f"{TESTS}_watch.py::test_only_the_nearest_node_with_a_daemon_reads_a_dead_node",
    ),
    Mutant(
        "reboot-forgets-the-mark",
        "A node notices a restore after its reboot too.",
        f"{CODE}/session.py",
        "mark = read_mark(self._state_dir)._replace(since_ns=0, reached_ns=0)",
        "mark = Mark()",
        f"{TESTS}_restore.py::test_nodes_that_have_renewed_since_refuse_also_after_a_reboot_and_so_does_a_new_node",
    ),
    Mutant(
        "new-node-grants-at-once",
        "A new node waits until the others could stop a restored store.",
        f"{CODE}/grants.py",
        "if standing.joining and not",
        "if False and not",
        f"{TESTS}_restore.py::test_nodes_that_have_renewed_since_refuse_also_after_a_reboot_and_so_does_a_new_node",
    ),
    Mutant(
        "rebuilt-without-a-node",
        "No rebuild ends while an unheard node may run.",
        f"{CODE}/rebuild.py",
        "return UNHEARD + state.stop in session.fenced",
        "return True",
        f"{TESTS}_restore.py::test_no_rebuild_ends_while_a_node_may_use_a_volume_that_was_attached_since",
    ),
    Mutant(
        "old-certificate-kept",
        "No connection outlasts its certificate.",
        f"{CODE}/api.py",
        "line.epoch == epoch and ",
        "",
        f"{TESTS}_outage.py::test_the_session_goes_on_when_the_kubelet_rotates_its_certificate",
    ),
    Mutant(
        "clean-record-outlives-a-grant",
        "No record of a clean release is left for the node that takes over from a crash.",
        f"{CODE}/records.py",
        "untouched(self.stored.spec, touching)",
        "untouched(self.stored.spec, ())",
        f"{TESTS}_cleans.py::test_no_record_is_left_after_a_holder_that_gave_nothing_back",
    ),
    Mutant(
        "restored-clean-record-counts",
        "A record of a clean release is void after a rebuild.",
        f"{CODE}/grants.py",
        "cleans.read(disk.stored.spec, state.base)",
        "cleans.read(disk.stored.spec)",
        f"{TESTS}_cleans.py::test_a_record_from_before_a_rebuild_is_void_and_a_later_one_counts",
    ),
    Mutant(
        "late-write-kept",
        "A lease that a late release may still remove is written anew.",
        f"{CODE}/grants.py",
        "                self._parts.sure.pop(resource, None)\n",
        "",
        f"{TESTS}_writes.py::test_a_release_that_is_carried_out_late_does_not_take_the_next_grant",
    ),
)
