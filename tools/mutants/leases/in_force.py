# SPDX-License-Identifier: GPL-2.0-or-later
"""Settings in force: each row hides that a file and a program differ, or applies a change in an unsafe way."""

from __future__ import annotations

from tools.mutants.row import Mutant

_PENDING = "tests/unit/daemon/config/test_daemon_pending.py"
_KEEPER = "tests/unit/keeper/test_keeper_in_force.py"
_TTL = "tests/stores/etcd/test_etcd_ttl.py"

MUTANTS = (
    Mutant(
        "ttl-of-the-file",
        "status shows the ttl that the session was granted.",
        "enforcer/daemon/config/own_session.py",
        "float(facts.ttl_s if facts is not None else running_ttl_s(self._run_dir)) or None",
        "self._settings.store.ttl_s",
        f"{_PENDING}::test_the_session_s_ttl_is_shown_and_counts_for_the_takeover",
    ),
    Mutant(
        "least-ttl-pending",
        "A ttl that etcd has raised to its minimum is not pending.",
        "enforcer/daemon/config/pending.py",
        "max(store.deadlines().ttl_s, keeper.least_ttl_s)",
        "store.deadlines().ttl_s",
        f"{_TTL}::test_a_ttl_below_the_minimum_of_etcd_is_shown_as_granted_and_is_not_pending",
    ),
    Mutant(
        "cut-longer-than-session",
        "A keeper takes no cut that is too long for the running session.",
        "enforcer/keeper/in_force.py",
        "cut_s=min(chosen.lost.cut_s, before.cut_s)",
        "cut_s=chosen.lost.cut_s",
        f"{_KEEPER}::test_times_that_do_not_fit_wait_for_a_new_session",
    ),
    Mutant(
        "new-session-under-a-lease",
        "The session of a node that holds a lease is not replaced.",
        "enforcer/cli/setup/new_session.py",
        "if leases := held_resources(who):",
        "if leases := held_resources({}):",
        f"{_TTL}::test_the_command_leaves_the_session_to_a_node_that_holds_a_lease",
    ),
    Mutant(
        "policy-by-digest",
        "A policy differs also by a key that is not in its digest.",
        "enforcer/daemon/config/files.py",
        'policy.defaults, [replace(rule, file="", line=0) for rule in policy.rules]',
        "policy.digest",
        f"{_PENDING}::test_an_edited_policy_differs_until_the_reload_if_it_means_something_else",
    ),
    Mutant(
        "keeper-s-error-unheard",
        "The reload of the keeper's unit fails if the keeper has not taken the settings.",
        "enforcer/install/reloading.py",
        "if state.reload_error:",
        "if False:",
        f"{_KEEPER}::test_the_unit_s_reload_fails_if_the_keeper_cannot_use_valid_settings",
    ),
)
