# SPDX-License-Identifier: GPL-2.0-or-later
"""The rows of :mod:`tools.mutants` for what lies beside the straight road: sets, stacks, signals, outages, names, etcd.

Some faults are missing because a second layer catches them: a claim inside the kernel that is not counted, or that an
umount ends too early (the exclusive open refuses to give the lease back).
"""

from __future__ import annotations

from tools.mutants.row import Mutant

USES, STACKS, SETS = "tests/vm/uses/test_uses.py", "tests/vm/disks/test_stacks.py", "tests/vm/disks/test_sets.py"
REOPEN = "tests/vm/uses/test_reopen.py"
OUTAGES, SIGNALS = "tests/vm/failures/test_outages.py", "tests/vm/gate/test_signals.py"
SOURCES, NAMES = "tests/vm/gate/test_sources.py", "tests/vm/gate/test_names.py"
FIGURES = "tests/vm/operations/test_figures.py"

STORAGE_MUTANTS = (
    Mutant(
        "companion-overlooked",
        "The foreign member, journal or log alone is enough for a refusal.",
        "enforcer/daemon/requests/stages/resolver.py",
        "return replace(\n"
        "            resolved, problem=beside.problem, others=await "
        "self._devices.scanner.scan_for_use(beside.devices)\n"
        "        )",
        "return replace(resolved, problem=beside.problem)",
        f"{SETS}::test_a_free_set_mounts_at_the_first_try_under_one_token",
        (f"{SETS}::test_a_free_set_mounts_at_the_first_try_under_one_token[xfs with a log device]",),
    ),
    Mutant(
        "refused-member-missing",
        "A member that the guard has refused refuses the mount, although btrfs could go on without it.",
        "bpf/guard.h",
        "\t\tf->refused = error;",
        "\t\t;",
        "tests/vm/lives/test_btrfs_moves.py"
        "::test_without_an_answer_a_degraded_mount_does_not_go_on_without_the_member_that_is_elsewhere",
    ),
    Mutant(
        "buffered-write-uncounted",
        "The other node gets the device only after the last byte of a buffered write.",
        "bpf/gate.h",
        "counted = count_file(",
        "counted = !exclusive || count_file(",
        f"{USES}::test_a_buffered_write_keeps_the_device_until_its_last_byte",
    ),
    Mutant(
        "release-at-fentry",
        "A use counts until its last close has flushed, not until it begins to.",
        "bpf/ledger.h",
        'SEC("lsm/file_free_security")\n',
        'SEC("fentry/bdev_release")\n',
        f"{USES}::test_a_use_counts_until_its_last_close_has_flushed",
    ),
    Mutant(
        "refused-open-is-a-use",
        "A refused open is no use, and causes no conflict.",
        "enforcer/daemon/usage/counts.py",
        "used = counts.uses - counts.unpermitted",
        "used = counts.uses",
        f"{REOPEN}::test_refused_opens_are_no_use[200]",
    ),
    Mutant(
        "gone-at-the-close",
        "A tool that closes a disk and has the kernel open it again keeps the lease.",
        "enforcer/daemon/usage/counts.py",
        "        if closed is None:\n",
        "        if True:\n",
        f"{REOPEN}::test_a_tool_that_opens_free_devices_again_is_never_refused[btrfs replace-3]",
    ),
    Mutant(
        "short-lease-unnoticed",
        "A reader's blocks are dropped also for a lease that came and went between two reads of the store.",
        "enforcer/daemon/checks/caches.py",
        "        return found\n",
        "        return set()\n",
        "tests/unit/daemon/checks/test_leases_fresh.py"
        "::test_what_another_node_had_is_forgotten_even_if_nobody_saw_it_there",
    ),
    Mutant(
        "reader-keeps-its-blocks",
        "Who reads without a lease sees what the other node wrote.",
        "enforcer/daemon/checks/caches.py",
        "            if lun not in self._dropping:\n",
        "            if False:\n",
        f"{USES}::test_a_node_that_reads_without_a_lease_sees_what_the_other_node_wrote",
    ),
    Mutant(
        "map-without-a-name",
        "A LUN is refused by every name that it has, that of its multipath map too.",
        "enforcer/storage/identity/resolved.py",
        "    if kind is LayerKind.MULTIPATH and len(below) > 1:\n",
        "    if kind is LayerKind.MULTIPATH:\n"
        '        return frozenset(), ""\n'
        "    if kind is LayerKind.MULTIPATH and len(below) > 1:\n",
        f"{STACKS}::test_a_lun_is_refused_by_every_name_that_it_has",
        (f"{STACKS}::test_a_lun_is_refused_by_every_name_that_it_has",),
    ),
    Mutant(
        "number-is-identity",
        "Another LUN under the same device number inherits nothing.",
        "bpf/ledger.h",
        "\tbpf_map_delete_elem(&guard, &number); /* a reused number has no identity: born unknown */\n",
        "",
        f"{STACKS}::test_another_lun_under_the_same_number_inherits_nothing",
    ),
    Mutant(
        "partition-inherits-nothing",
        "A partition that appears is guarded at once, as its disk is.",
        "bpf/ledger.h",
        "\tif (whole && whole != bdev) {\n",
        "\tif (0) {\n",
        f"{STACKS}::test_a_partition_that_appears_is_guarded_at_once",
    ),
    Mutant(
        "partitions-believed",
        "A partition that is not in the table on the disk is refused.",
        "enforcer/storage/parttable.py",
        "    return listed is not None and",
        "    return True or listed is not None and",
        f"{STACKS}::test_a_partition_that_is_not_in_the_table_on_the_disk_is_refused",
    ),
    Mutant(
        "veto-off",
        "The mark of a node that asks nobody refuses both nodes, and the storage sees no write.",
        "enforcer/daemon/leases/grant/disk_checks.py",
        "reads_marks = unusable and not in_use",
        "reads_marks = unusable and in_use",
        "tests/vm/disks/test_vetoes.py::test_a_stranger_on_the_disk_is_refused_by_name",
    ),
)

OUTAGE_MUTANTS = (
    Mutant(
        "outage-takes-anew",
        "After an outage of the daemon the lease is re-adopted with the same token.",
        "enforcer/stores/etcd/store.py",
        "replace(s.lease, holder=self.holder)",
        "replace(s.lease, holder=self.holder, token=0)",
        f"{OUTAGES}::test_no_mount_is_disturbed_and_the_token_stays",
    ),
    Mutant(
        "signal-drops-the-request",
        "A waiter that a signal disturbs ends with the verdict: one request, one record.",
        "enforcer/daemon/judging/pending.py",
        "        self._spawn(self._watch_interrupted(request, request.interrupted_ns))\n",
        "        self._forget(request)\n",
        f"{SIGNALS}::test_a_disturbed_waiter_ends_with_the_verdict",
        (f"{SIGNALS}::test_a_disturbed_waiter_ends_with_the_verdict[SIGURG]",),
    ),
)

NAME_MUTANTS = (
    Mutant(
        "no-device-no-errno",
        "A refused source without a device is really refused through fsconfig(2).",
        "bpf/gate.h",
        "\tif (!has_dev || has_opened(f))\n",
        "\tif (has_opened(f))\n",
        f"{SOURCES}::test_a_source_without_a_device_is_refused_by_its_rule",
        (f"{SOURCES}::test_a_source_without_a_device_is_refused_by_its_rule[fsconfig-12]",),
    ),
    Mutant(
        "holder-untold",
        "A refusal by the guard alone leaves one record with the holder.",
        "enforcer/daemon/judging/kernel_events.py",
        "blocking=blocking,",
        "blocking=(),",
        f"{SOURCES}::test_an_opener_inside_the_kernel_is_refused_with_holder_and_hint",
    ),
    Mutant(
        "names-unescaped",
        "A hostile name reaches neither a terminal nor the log unescaped.",
        "enforcer/util/escape.py",
        "    if len(text) <= limit and text.isprintable():\n",
        "    if len(text) <= limit:\n",
        f"{NAMES}::test_hostile_devices_and_lease_facts_are_shown_escaped_by_every_verb",
    ),
    Mutant(
        "type-asked",
        "A thousand tmpfs mounts ask nobody.",
        "enforcer/daemon/config/policies.py",
        "tables.set_fstype(name, abi.FsHandling(int(handling)))",
        'tables.set_fstype(name, abi.FsHandling.ASK if name == "tmpfs" else abi.FsHandling(int(handling)))',
        f"{FIGURES}::test_a_thousand_tmpfs_mounts_ask_nobody",
    ),
    Mutant(
        "keeper-grows",
        "The keeper stays below 30 MB.",
        "enforcer/keeper/main.py",
        "        _stay_small(chosen.store.endpoints)\n",
        "",
        f"{FIGURES}::test_the_processes_stay_small",
    ),
)

ETCD = "tests/vm/failures/test_etcd.py"

ETCD_MUTANTS = (
    Mutant(
        "no-deadline",
        "The kernel's deadline passes without anybody's help.",
        "bpf/decide.h",
        "	return !(guard_flags & ENF_GUARD_DEADLINE) || now_ns < deadline_ns;\n",
        "	return now_ns || deadline_ns || guard_flags;\n",
        f"{ETCD}::test_without_a_quorum_mounts_are_refused_and_the_kernel_stops_by_itself",
    ),
    Mutant(
        "lease-ends-with-the-session",
        "A lease's record outlives the session of its holder.",
        "enforcer/stores/etcd/store.py",
        "            ops = [*grant_ops(self._layout, ruling, promised, facts, since, base), *ended]\n",
        "            ops = [{k: {**v, 'lease': str(self._session().lease_id)} if k == 'request_put' else v\n"
        "                      for k, v in op.items()}\n"
        "                     for op in grant_ops(self._layout, ruling, promised, facts, since, base)]\n",
        f"{ETCD}::test_a_lease_outlives_the_session_of_its_holder",
    ),
    Mutant(
        "keeper-invents-time",
        "A node that cannot renew may begin nothing any more once its session is over.",
        "enforcer/keeper/duties.py",
        "                self._write_deadline(session.deadline_ns if ours else None)\n"
        "                await asyncio.sleep(RETRY_S)\n",
        "                self._write_deadline(boot_ns() + int(self._settings.store.ttl_s * 1e9))\n"
        "                await asyncio.sleep(RETRY_S)\n",
        f"{ETCD}::test_a_lease_outlives_the_session_of_its_holder",
    ),
    Mutant(
        "no-rotation-in-the-guest",
        "A leader that is lost costs no lease on a node, and a free LUN is mounted once there is another.",
        "enforcer/stores/etcd/connection/client.py",
        "                self._current, self._left_s = self._current + 1, clock()\n",
        "                pass\n",
        f"{ETCD}::test_a_lost_leader_costs_no_lease",
    ),
)

MUTANTS = (*STORAGE_MUTANTS, *OUTAGE_MUTANTS, *NAME_MUTANTS, *ETCD_MUTANTS)
