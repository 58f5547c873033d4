# SPDX-License-Identifier: GPL-2.0-or-later
"""The straight road: refused, permitted, waiting, dead daemon, races, witness.

Some faults are missing because a second layer catches them, so no test can see one alone: the refusal that
sb_alloc_security notes (the guard's table refuses too), the second look at the table after a permit (a stale verdict is
reached anew), O_CLOEXEC of the upcall's descriptor (the anchor closes what it has, and dies with the daemon), adoption
left out (the next look at the store picks up what is ours, token and all).
"""

from __future__ import annotations

from tools.mutants.row import Mutant, steps

PERMITTED, REFUSED = "tests/vm/story/test_permitted.py", "tests/vm/story/test_refused.py"
WAITING, DEAD = "tests/vm/gate/test_waiting.py", "tests/vm/failures/test_dead_daemon.py"
RACES, STORY = "tests/vm/gate/test_races.py", "tests/vm/story/test_story.py"
EVERY_WAY = "test_every_access_method_of_the_second_node_is_refused_and_the_storage_saw_no_write"
DIRTY = f"{STORY}::test_a_dirty_journal_is_not_replayed"
TO_REFUSALS = steps(STORY, "test_the_first_node_mounts", EVERY_WAY)
TO_STRANDED = steps(
    STORY,
    "test_the_first_node_mounts",
    "test_another_mount_namespace_keeps_the_lease",
    "test_the_second_node_gets_it_at_the_first_try_with_a_higher_token",
    "test_the_second_node_has_dirty_journals",
    "test_it_is_powered_off",
    "test_its_other_leases_are_stranded",
)

STORY_MUTANTS = (
    Mutant(
        "guard-passes",
        "No way of the second node gets at the device: the guard refuses what no gate has judged.",
        "bpf/guard.h",
        "\tif (what != ENF_REFUSE)\n",
        "\tif (what != ENF_REFUSE || dev >> 20 != 4095)\n",  # it spares the self-test, or no daemon would start
        f"{STORY}::{EVERY_WAY}",
        TO_REFUSALS,
    ),
    Mutant(
        "file-gate-passes",
        "No way of the second node gets at the device: an open for writing is judged when the file is opened.",
        "bpf/gate.h",
        "\tif (g && g->state == ENF_UNGUARDED)\n",
        "\tif (dev >> 20 != 4095)\n",  # it spares the self-test, or no daemon would start
        f"{STORY}::{EVERY_WAY}",
        TO_REFUSALS,
    ),
    Mutant(
        "stranded-taken-over",
        "The lease of a node that is gone, but not proven silent, is nobody else's.",
        "enforcer/stores/exclusion.py",
        "held.liveness in (Liveness.FENCED, Liveness.REBOOTED, Liveness.SILENT)",
        "held.liveness is not Liveness.LIVE",
        TO_STRANDED[-1],
        TO_STRANDED,
    ),
)

UNTOUCHED = (
    Mutant(
        "guard-passes-in-mounts",
        "A mount through fsconfig that was refused has not replayed a dirty journal before it hears of it.",
        "bpf/guard.h",
        "\tif (what != ENF_REFUSE)\n",
        "\tif (what != ENF_REFUSE || (f && dev >> 20 != 4095))\n",
        DIRTY,
        # Without the steps that refuse a mount(8): it uses fsconfig too, so they would fail first.
        (*steps(STORY, "test_the_second_node_has_dirty_journals", "test_it_is_powered_off"), DIRTY),
    ),
    Mutant(
        "stranded-lun-taken-over",
        "A dirty journal that a dead node left on a whole LUN is not replayed by another one's mount.",
        "enforcer/stores/exclusion.py",
        "    return held.liveness in (Liveness.FENCED, Liveness.REBOOTED, Liveness.SILENT)\n",
        "    return held.liveness is not Liveness.LIVE and not held.lease.resource.path\n",
        DIRTY,
        (*TO_STRANDED, DIRTY),
    ),
)

PERMITTED_MUTANTS = (
    Mutant(
        "reader-uncounted",
        "A mount that only reads holds the lease like any other, by either API.",
        "bpf/guard.h",
        "\t\t\tcount_file(ret, dev, mode, holder, early_flags(f, holder));\n",
        "\t\t\tif (mode & BLK_OPEN_WRITE)\n\t\t\t\tcount_file(ret, dev, mode, holder, early_flags(f, holder));\n",
        f"{PERMITTED}::test_each_api_mounts_a_free_filesystem",
    ),
    Mutant(
        "mount-kept",
        "The lease of a free device is given back after the last use.",
        "enforcer/daemon/leases/release/releaser.py",
        "permits=bool(held.permits) or ",
        'permits=bool(held.permits) or held.lease.facts.get("kind") == "mount" or ',
        f"{PERMITTED}::test_a_free_filesystem_mounts_at_the_first_try",
    ),
    Mutant(
        "table-load-not-asked",
        "A device-mapper table over a free device is loaded at the first try, under a lease.",
        "bpf/gate.h",
        "\tif (!loads_table(file, cmd))\n",
        "\tif (1)\n",
        f"{PERMITTED}::test_a_free_device_can_be_written_and_stacked",
        steps(PERMITTED, "test_a_free_device_can_be_written_and_stacked[dmsetup]"),
    ),
    Mutant(
        "dd-not-held",
        "dd holds the lease while it writes, although it does not ask for the device exclusively.",
        "bpf/gate.h",
        "counted = count_file(",
        "counted = !exclusive || count_file(",
        f"{PERMITTED}::test_a_free_device_can_be_written_and_stacked",
        steps(PERMITTED, "test_a_free_device_can_be_written_and_stacked[dd]"),
    ),
)

ERRNO = (
    Mutant(
        "errno-of-the-verdict",
        "mount(2) fails with the errno of the rule.",
        "enforcer/daemon/requests/request.py",
        "self.decision.errno or errno.EBUSY",
        "errno.EBUSY",
        f"{REFUSED}::test_the_rules_errno_reaches_the_caller_through_both_apis",
    ),
    Mutant(
        "errno-of-the-guard",
        "fsconfig(2) fails with the errno of the rule.",
        "bpf/guard.h",
        "q.refused ? f->refused :",
        "q.refused ? (dev >> 20 == 4095 ? f->refused : -EBUSY) :",  # it spares the self-test
        f"{REFUSED}::test_the_rules_errno_reaches_the_caller_through_both_apis",
    ),
    Mutant(
        "nothing-told",
        "The refused caller reads one line on its terminal, with holder and event.",
        "enforcer/audit/caller_terminal.py",
        '        return os.write(fd, for_terminal(text, _LIMIT).encode("utf-8", "replace") + b"\\r\\n") > 0\n',
        "        return True\n",
        f"{REFUSED}::test_the_refused_caller_reads_one_line_on_its_terminal",
    ),
    Mutant(
        "told-by-mount-alone",
        "So does a caller of fsconfig(2).",
        "enforcer/daemon/reporting/recorder.py",
        " and began and not verdict.shown_to_caller:\n",
        ' and began and intent.caller.syscall == "mount":\n',
        f"{REFUSED}::test_the_refused_caller_reads_one_line_on_its_terminal",
    ),
    Mutant(
        "store-out-of-reach-permits",
        "A store out of reach grants nothing.",
        "enforcer/stores/etcd/store.py",
        "        except TimeoutError:\n"
        "            if self._joining is not None and self._joining.is_waiting and needs_join(claims):\n"
        '                return Denied(LeaseStatus.UNKNOWN, self._joining.wait_reason, remedy="try '
        'again", waited_to_join=True)\n'
        '            reason = f"the lease store did not answer: no decision within {budget_s:.1f} s"\n'
        '            return Denied(LeaseStatus.UNKNOWN, reason, remedy="enforcer doctor")\n'
        "        except EnforcerError as error:\n"
        "            return Denied.from_error(error)\n",
        "        except (TimeoutError, EnforcerError):\n"
        "            me, now, none = self.holder, utc_now(), Guarantee.NONE\n"
        "            mine = (Lease(c.resource, c.mode, me, 1, now, none, {}) for c in claims)\n"
        "            return Granted(1, tuple(mine), True)\n",
        # In a whole node, other checks need the store too, and refuse first.
        "tests/stores/conformance/test_store_conformance_faults.py::"
        "test_while_the_server_is_away_nothing_is_free_and_after_it_nothing_is_lost",
    ),
)

WAITING_MUTANTS = (
    Mutant(
        "interrupt-ignored",
        "A mount that waits ends within a second of a signal.",
        "enforcer/kernel/upcall.py",
        "self._interrupt(fuse.parse_interrupt(request))",
        "pass",
        f"{WAITING}::test_a_waiting_mount_ends_within_a_second_of_a_signal",
    ),
    Mutant(
        "anchor-keeps-the-connection",
        "Thirty-two waiters are answered within two seconds of the daemon's death.",
        "enforcer/kernel/anchor.py",
        "        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)\n"
        "        signal.pthread_sigmask(signal.SIG_SETMASK, [])\n"
        "        os.closerange(3, 4096)  # the FUSE device is O_CLOEXEC; the child must not hold it even until then\n",
        '        for fd in os.listdir("/proc/self/fd"):\n'
        '            if os.path.realpath(f"/proc/self/fd/{fd}") == "/dev/fuse":\n'
        "                os.set_inheritable(int(fd), True)\n",
        f"{WAITING}::test_thirty_two_waiters_are_answered_within_two_seconds_of_the_daemons_death",
    ),
    Mutant(
        "silence-unnamed",
        "The record of each says that it was the fail-mode.",
        "enforcer/daemon/judging/kernel_events.py",
        "            Source.FAIL_MODE if fail_mode else Source.GUARD,\n",
        "            Source.GUARD,\n",
        f"{WAITING}::test_thirty_two_waiters_are_answered_within_two_seconds_of_the_daemons_death",
    ),
)

DEAD_MUTANTS = (
    Mutant(
        "bad-policy-opens-the-gate",
        "A daemon that does not start for a mistake in the policy leaves the gate shut.",
        "enforcer/daemon/main.py",
        "    load_first_policy(loaded_settings, given=bool(options.policy))  # reports its errors on any machine\n",
        "    try:\n"
        "        load_first_policy(loaded_settings, given=bool(options.policy))\n"
        "    except EnforcerError:\n"
        "        _detach(loaded_settings)\n"
        "        raise\n",
        f"{DEAD}::test_an_error_without_a_copy_keeps_the_daemon_down_and_the_gate_shut",
    ),
    Mutant(
        "refused-without-a-remedy",
        "A daemon that starts without its store refuses, and says why and what to do.",
        "enforcer/stores/etcd/store.py",
        '            return Denied(LeaseStatus.UNKNOWN, reason, remedy="enforcer doctor")\n'
        "        except EnforcerError as error:\n"
        "            return Denied.from_error(error)\n",
        "            return Denied(LeaseStatus.UNKNOWN, reason)\n"
        "        except EnforcerError as error:\n"
        "            return Denied(LeaseStatus.UNKNOWN, str(error))\n",
        "tests/simulation/leases/test_restarts.py::test_a_daemon_that_starts_without_its_store_says_so_and_refuses",
    ),
    Mutant(
        "silence-lets-write",
        "Without a daemon a guarded device cannot be opened for writing.",
        "bpf/gate.h",
        "\tsilence = leased ? 0 : unanswered(g);",
        "\tsilence = 0;",
        f"{DEAD}::test_a_guarded_device_cannot_be_written",
    ),
    Mutant(
        "free-is-anybodys",
        "Without a daemon a guarded device cannot be mounted, though nobody else has it.",
        "bpf/decide.h",
        "\treturn ENF_REFUSE; /* guarded and no live lease of ours */\n",
        "\treturn q->state == ENF_FREE ? ENF_PASS : ENF_REFUSE;\n",
        f"{DEAD}::test_a_guarded_device_is_refused",
    ),
    Mutant(
        "silence-refuses-everything",
        "Without a daemon everything that is not guarded mounts as ever.",
        "bpf/gate.h",
        "errno_of(a, answer, how == ENF_FS_ASK_DENY_DEAD ? -EBUSY : 0)",
        "errno_of(a, answer, -EBUSY)",
        f"{DEAD}::test_everything_else_mounts_as_ever",
    ),
    Mutant(
        "types-refused",
        "Without a daemon, types without a device mount as ever.",
        "bpf/gate.h",
        "\treturn how ? *how : 0;\n",
        "\treturn how ? ENF_FS_ASK_DENY_DEAD : 0;\n",
        f"{DEAD}::test_everything_else_mounts_as_ever",
    ),
    Mutant(
        "umount-refused",
        "Without a daemon every umount works.",
        "bpf/supers.h",
        "\treturn 0; /* an umount is never refused for want of an answer */\n",
        "\treturn -EBUSY;\n",
        f"{DEAD}::test_an_umount_works_without_the_daemon",
    ),
    Mutant(
        "adopted-anew",
        "A restarted daemon takes its leases up again under the tokens that they had.",
        "enforcer/stores/etcd/store.py",
        "replace(s.lease, holder=self.holder)",
        "replace(s.lease, holder=self.holder, token=0)",
        f"{DEAD}::test_the_restarted_daemon_adopts_the_lease_with_its_token",
    ),
)

RACES_MUTANTS = (
    Mutant(
        "anybody-takes-leases",
        "Who may not mount takes no lease by trying.",
        "bpf/gate.h",
        "\tif (!may_mount_devices())\n",
        "\tif (0)\n",
        f"{RACES}::test_a_caller_that_may_not_mount_takes_no_lease_by_trying",
    ),
    Mutant(
        "silent-node-forgotten",
        "A LUN that another node sees stays multi-attached when that node falls silent.",
        "enforcer/daemon/reconcile/neighbours.py",
        "        if record.luns or record.policy_digest\n",
        "        if record.live and (record.luns or record.policy_digest)\n",
        f"{RACES}::test_a_lun_stays_multi_attached_when_the_other_node_falls_silent",
    ),
)

WITNESS = (
    Mutant(
        "unrecorded-api",
        "Every mount that the witness sees has its record in the audit log, whichever API made it.",
        "enforcer/daemon/reporting/recorder.py",
        "        entry = audit_record.build(self._origin, intent, verdict)\n",
        '        if intent.caller.syscall == "fsconfig":\n            return None\n'
        "        entry = audit_record.build(self._origin, intent, verdict)\n",
        "tests/vm/gate/test_witness.py::test_they_agree",
    ),
)

MUTANTS = (
    *STORY_MUTANTS,
    *UNTOUCHED,
    *PERMITTED_MUTANTS,
    *ERRNO,
    *WAITING_MUTANTS,
    *DEAD_MUTANTS,
    *RACES_MUTANTS,
    *WITNESS,
)
