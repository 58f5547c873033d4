# SPDX-License-Identifier: GPL-2.0-or-later
"""What two nodes may have at once, and what must not follow from it."""

from __future__ import annotations

from tools.mutants.row import Mutant

VM = "tests/vm/disks/test_cluster_filesystems.py"

MUTANTS = (
    Mutant(
        "mode-raw-writer",
        "A raw writer does not pass under the lease of a cluster filesystem that is mounted here.",
        "bpf/gate.h",
        "	leased = g && live(g, dev) && enf_covers(g->flags, false) &&",
        "	leased = g && live(g, dev) &&",
        f"{VM}::test_two_nodes_have_a_gfs2_at_once",
    ),
    Mutant(
        "mode-fsconfig-options",
        "lock_nolock is heard when it comes by fsconfig(2) as well.",
        "bpf/note.h",
        "	       word == WORD('l', 'o', 'c', 'k', 'p', 'r', 'o', 't') ||",
        "	      ",
        f"{VM}::test_what_needs_it_alone_is_refused_by_name",
        (f"{VM}::test_two_nodes_have_a_gfs2_at_once", f"{VM}::test_what_needs_it_alone_is_refused_by_name"),
    ),
    Mutant(
        "mode-ordinary-shared",
        "An ordinary filesystem on the LUN of a cluster filesystem is refused.",
        "enforcer/daemon/requests/stages/lease_mode.py",
        "        if found.dev is None or",
        '        if fstype == "ext4":\n'
        "            request.terms = LeaseTerms(Mode.CW, counted)\n"
        "        if found.dev is None or",
        f"{VM}::test_two_nodes_have_an_ocfs2_at_once",
    ),
    Mutant(
        "reader-made-writable",
        "The disk of a reader's partition stays read-only.",
        "bpf/readers.h",
        "dev != search->dev && before.disk != search->dev",
        "dev != search->dev",
        "tests/vm/disks/test_readers.py::test_a_reader_keeps_writers_out_and_becomes_one_only_when_it_is_alone",
    ),
    Mutant(
        "stale-reader-writes",
        "A reader whose lease was lost unnoticed never becomes a writer.",
        "enforcer/daemon/leases/grant/acquirer.py",
        "if terms.reader_token and outcome.fresh:",
        "if False:",
        "tests/unit/daemon/usage/test_readers.py::test_a_reader_that_has_lost_its_lease_never_becomes_a_writer",
    ),
)
