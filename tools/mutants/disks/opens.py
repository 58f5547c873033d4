# SPDX-License-Identifier: GPL-2.0-or-later
"""Opens that the kernel makes by itself, and opens that only end a use."""

from __future__ import annotations

from tools.mutants.row import Mutant

OPENS, ENDS = "tests/vm/gate/test_kernel_opens.py", "tests/vm/uses/test_ends.py"
LOOPS = "tests/vm/gate/test_loop_devices.py"
LOCAL = "tests/vm/gate/test_local_disks.py"
RAW = "tests/vm/gate/test_raw_commands.py"

_EARLY = "tests/simulation/leases/test_early_opens.py"
_MOVES = "tests/vm/lives/test_btrfs_moves.py"

MUTANTS = (
    Mutant(
        "early-open-never-asks",
        "A btrfs that is mounted by fsconfig(2) reaches the daemon, although another node seems to hold it.",
        "enforcer/kernel/decide.py",
        "(q.will_ask or q.state",
        "(q.state",
        f"{_EARLY}::test_it_is_taken_over_at_the_first_try",
    ),
    Mutant(
        "early-open-never-asks-in-the-kernel",
        "The same holds for the guard itself.",
        "bpf/decide.h",
        "(q->will_ask || q->state",
        "(q->state",
        f"{_MOVES}::test_it_is_taken_over_with_its_log_after_a_confirmed_fencing",
    ),
    Mutant(
        "early-read-trusted",
        "A btrfs does not begin on a member that has fallen behind while its mount waited.",
        "enforcer/daemon/requests/btrfs_early_reads.py",
        "return late[chosen].generation == newest",
        "return True",
        f"{_EARLY}::test_a_waiting_mount_goes_on_only_if_the_member_that_it_chose_is_still_the_newest",
    ),
    Mutant(
        "refused-btrfs-goes-on",
        "A refused btrfs writes nothing, although its opens have passed under a lease.",
        "bpf/gate.h",
        "if (!has_dev || has_opened(f))",
        "if (!has_dev || f->flags & ENF_FRAME_OPENED)",
        f"{_MOVES}::test_a_mount_that_a_rule_refuses_writes_nothing_although_the_node_has_the_lease",
    ),
    Mutant(
        "raw-commands-pass",
        "A raw command that changes data needs the lease.",
        "bpf/raw_gate.h",
        "	if (reach == ENF_NOTHING)",
        "	if (reach <= ENF_OWN_DISK)",
        f"{RAW}::test_each_method_is_refused_on_the_standby_and_works_on_the_holder",
    ),
    Mutant(
        "raw-use-outlives-its-disk",
        "The character device of a disk that has gone is no use of the next disk with that number.",
        "bpf/ledger.h",
        "	if (l && l->uses > 0)",
        "	if (l && l->uses < 0)",
        f"{RAW}::test_the_file_of_a_disk_that_has_gone_is_no_use_of_the_next_disk",
    ),
    Mutant(
        "io-uring-ends-an-open",
        "An open that waits is restarted after a completion of the caller's io_uring.",
        "bpf/ask.h",
        " || BPF_CORE_READ(me, task_works)",
        "",
        "tests/vm/gate/test_signals.py::test_a_completion_of_the_callers_io_uring_does_not_end_its_open",
    ),
    Mutant(
        "io-uring-open-interrupted",
        "An open through io_uring waits for its verdict, although the ring's own work interrupts it.",
        "bpf/gate.h",
        "a->syscall_nr = -1;",
        ";",
        f"{OPENS}::test_an_open_through_io_uring_waits_for_its_verdict",
    ),
    Mutant(
        "io-uring-open-not-killable",
        "A fatal signal ends an open through io_uring that waits.",
        "enforcer/kernel/interrupts.py",
        " and not _has_fatal_signal(tid)",
        "",
        f"{OPENS}::test_an_open_through_io_uring_is_ended_by_a_fatal_signal",
    ),
    Mutant(
        "workers-unjudged",
        "An open by the kernel is judged in whichever task it happens.",
        "bpf/guard.h",
        "\tif (opens_by_path(dev))\n",
        "\tif (opens_by_path(dev) || !call_registers())\n",
        f"{OPENS}::test_md_cannot_take_a_disk_that_another_node_has_mounted",
    ),
    Mutant(
        "paths-judged-too-early",
        "A free disk that the kernel opens by its path is taken at the first try.",
        "bpf/guard.h",
        "\tif (opens_by_path(dev))\n",
        "\tif (dev >> 20 == 4095 && opens_by_path(dev))\n",  # it spares the self-test, or no daemon would start
        f"{OPENS}::test_a_file_that_the_kernel_opens_by_its_path_is_judged_like_a_programs",
    ),
    Mutant(
        "ends-judged",
        "Whatever ends a use is let through after the session has run out.",
        "bpf/gate.h",
        "\terror = ends_use(file) ? 0 : judge_open(",
        "\terror = judge_open(",
        f"{ENDS}::test_every_use_can_be_ended_after_the_session_has_run_out",
    ),
    Mutant(
        "missing-loop-unknown",
        "A loop or md device that its first open makes can be opened.",
        "enforcer/storage/identity/resolve.py",
        "            layer = new or read_layer(self.root, dev)\n",
        "            layer = read_layer(self.root, dev)\n",
        f"{OPENS}::test_a_loop_or_md_device_that_its_first_open_makes_can_be_opened",
    ),
    Mutant(
        "loops-unasked",
        "A rule can refuse loop devices on a disk whose lease is here.",
        "bpf/loops.h",
        "!(g->flags & ENF_GUARD_LOOP)",
        "g->flags & ENF_GUARD_LOOP",
        f"{LOOPS}::test_a_rule_refuses_loop_devices_and_nothing_else",
    ),
    Mutant(
        "writers-of-local-disks-unseen",
        "The kernel forgets at a write-open that a local disk holds a filesystem of one device.",
        "bpf/local.h",
        "\treturn sum == l->changes;\n",
        "\treturn sum >= l->changes;\n",
        f"{LOCAL}::test_a_write_open_makes_the_kernel_forget_until_the_writer_has_gone",
    ),
    Mutant(
        "upgrade-detaches-first",
        "No open of a guarded device succeeds while new programs take over.",
        "enforcer/kernel/program.py",
        '    with pinned.opened(pins / "maps") as old:\n',
        '    remove_pins(pins)\n    with pinned.opened(pins / "maps") as old:\n',
        "tests/vm/operations/test_upgrade.py::test_the_programs_of_a_release_are_taken_over_and_can_take_over_again",
    ),
)
