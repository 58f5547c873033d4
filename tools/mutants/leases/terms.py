# SPDX-License-Identifier: GPL-2.0-or-later
"""A lease keeps the terms of its grant, and a use without a lease refuses other nodes."""

from __future__ import annotations

from tools.mutants.row import Mutant

_TERMS = "tests/simulation/fencing/test_terms.py"
_USES = "tests/simulation/leases/test_unleased_uses.py"

MUTANTS = (
    Mutant(
        "name-follows-the-host",
        "All programs keep the name that this boot's leases have.",
        "enforcer/settings/terms.py",
        "replace(wanted, node=terms.node, lost=lost)",
        "replace(wanted, lost=lost)",
        f"{_TERMS}::test_a_new_host_name_changes_nothing_for_a_mounted_disk",
    ),
    Mutant(
        "times-follow-the-file",
        "A cut or a reset that a lease has promised outlasts a restart of the keeper.",
        "enforcer/settings/terms.py",
        "replace(wanted, node=terms.node, lost=lost)",
        "replace(wanted, node=terms.node)",
        f"{_TERMS}::test_a_promised_cut_is_kept_after_it_has_left_the_settings",
    ),
    Mutant(
        "remembered-cluster-leases-all",
        "A node whose settings name another cluster leases only the LUNs of the remembered one.",
        "enforcer/daemon/leases/remembered_cluster.py",
        "if change is None or",
        "if True or",
        f"{_TERMS}::test_a_corrected_cluster_name_gives_no_second_writer",
    ),
    Mutant(
        "former-member-counts",
        "A node that has left by store confirm vouches for no LUN.",
        "enforcer/daemon/leases/remembered_cluster.py",
        " if LEFT not in record.luns",
        "",
        f"{_TERMS}::test_only_a_member_that_stays_vouches_for_a_lun",
    ),
    Mutant(
        "peer-uses-ignored",
        "A disk that another node uses without a lease is refused.",
        "enforcer/daemon/leases/grant/peer_uses.py",
        "return _refusal(found) if found else None",
        "return None",
        f"{_USES}::test_the_root_filesystem_of_a_peer_is_refused_and_its_other_partition_is_not",
    ),
    Mutant(
        "lease-goes-before-its-use-is-told",
        "A local disk keeps its lease until its use is published.",
        "enforcer/daemon/reconcile/own_uses.py",
        "published = leases <= self._leaving and",
        "published =",
        f"{_USES}::test_a_disk_whose_lease_was_released_in_use_is_refused_from_that_moment",
    ),
    Mutant(
        "withdrawn-cut-promised",
        "A new lease promises nothing that the settings have withdrawn.",
        "enforcer/node/guarantee_offer.py",
        "    allowed = _next_allowed(run_dir, settings)\n",
        "    allowed = [*Guarantee]\n",
        "tests/simulation/test_runs.py::test_no_judge_complains_about_a_story[lasting-edit]",
    ),
    Mutant(
        "sleeps-under-a-promise",
        "A machine does not sleep while a lease promises a cut or a reset.",
        "enforcer/daemon/leases/promises.py",
        "write_promise_texts(self._run_dir, *now, held=held)",
        "write_promise_texts(self._run_dir, *now)",
        "tests/unit/daemon/leases/test_promises_sleep.py::test_a_grant_in_flight_keeps_it_awake_but_not_for_ever",
    ),
    Mutant(
        "one-member-armed",
        "All members of an older mirror are armed before the first grant.",
        "enforcer/daemon/leases/promises.py",
        "                new += others\n",
        "",
        f"{_USES}::test_all_members_of_an_older_mirror_are_cut_if_only_one_got_its_lease",
    ),
)
