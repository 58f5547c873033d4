# SPDX-License-Identifier: GPL-2.0-or-later
"""A lease goes back only on proof: each row lets one go, or leaves a record of its end, while something can write."""

from __future__ import annotations

from tools.mutants.row import Mutant

_LATE = "tests/stores/conformance/test_late_writes.py"
_WHOLE = "tests/unit/daemon/pools/test_pools_whole.py"

MUTANTS = (
    Mutant(
        "counted-file-hides-older",
        "A writer from before the counting keeps its lease when the counted files beside it are closed.",
        "enforcer/daemon/usage/scans.py",
        "                unclear.add(dev)",
        "                record.record_not_found(dev, began_ns)",
        "tests/vm/uses/test_older_writers.py::test_a_database_keeps_its_lease_when_its_connections_end",
    ),
    Mutant(
        "no-second-line",
        "A writer that has no lease and is in no list raises the alarm.",
        "enforcer/daemon/reconcile/covered_uses.py",
        "await self._writers.run_round(self._suspects)",
        "pass",
        "tests/unit/daemon/leases/test_daemon_unleased_writers.py::test_it_is_a_conflict_if_another_node_has_the_lease",
    ),
    Mutant(
        "unreserved-at-the-start",
        "A free LUN is reserved while the first look still runs.",
        "enforcer/daemon/reservations/lease_reservations.py",
        "if (\n"
        "            not self._devices.uses.first_scan_pending\n"
        "            or not member.entry_is_known\n"
        "            or member.role not in (None, RosterRole.IDLE)\n"
        "        ):",
        "if True:",
        "tests/unit/daemon/reservations/test_reserving_at_start.py::test_a_free_lun_is_reserved_although_multipath_has_its_paths_open",
    ),
    Mutant(
        "btrfs-members-by-grant",
        "A btrfs has the lease of the whole, also if its members came by different grants.",
        "enforcer/daemon/pools/older_pools.py",
        "[*members.all(), *self._watch.kernel_pools.members()]",
        "members.all()",
        f"{_WHOLE}::test_a_btrfs_whose_grants_do_not_list_its_members_gets_that_lease_and_keeps_it",
    ),
    Mutant(
        "btrfs-tied-by-token",
        "A btrfs keeps the lease of a lost member while the kernel lists another one.",
        "enforcer/daemon/usage/idle_check.py",
        "if names & members.keys() else",
        "if False else",
        "tests/unit/daemon/devices/test_gone_disks.py::test_a_btrfs_keeps_the_lease_of_a_lost_member_that_had_a_grant_of_its_own",
    ),
    Mutant(
        "pool-starts-without-held-member",
        "No node gets a member of a pool while another node holds one.",
        "enforcer/daemon/pools/whole_pool.py",
        "if not blocking:",
        "if True:",
        f"{_WHOLE}::test_no_member_is_granted_while_another_node_has_one_that_is_not_wiped",
    ),
    Mutant(
        "pool-goes-before-its-member",
        "A stopped pool keeps its lease for as long as a member is leased.",
        "enforcer/daemon/pools/late_members.py",
        "compress(leased, answers)",
        "leased",
        f"{_WHOLE}::test_a_stopped_array_keeps_its_lease_however_late_a_member_is",
    ),
    Mutant(
        "refused-member-forgotten",
        "A command that was refused one member of a pool gets no other.",
        "enforcer/daemon/pools/stage.py",
        "await self._check_earlier_refusals(request, device)",
        "GO_ON",
        f"{_WHOLE}::test_a_command_that_was_refused_a_member_gets_no_other_although_all_are_free_now",
    ),
    Mutant(
        "adoption-ends-doubt",
        "A late release takes no lease from a use, even if an adoption came in between.",
        "enforcer/stores/confirmed_tokens.py",
        "if lease.token not in uncertain:",
        "if True:",
        f"{_LATE}::test_a_write_that_begins_during_the_adoption_leaves_the_next_grant_as_it_is",
    ),
    Mutant(
        "adoption-writes-nothing",
        "On sanlock, an adoption voids the late writes of the daemon before.",
        "enforcer/stores/sanlock/store.py",
        "always_writes=True",
        "always_writes=False",
        f"{_LATE}::test_a_release_of_the_daemon_before_takes_nothing_that_was_adopted",
    ),
    Mutant(
        "overtaken-grant",
        "No record of a clean release survives a grant that was slow.",
        "enforcer/stores/etcd/store.py",
        "unchanged += clean_releases.unchanged_compares(",
        "clean_releases.unchanged_compares(",
        "tests/stores/conformance/test_clean_records.py::test_a_slow_grant_gets_and_ends_the_record_of_its_own_moment",
    ),
)
