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
        "	if (g && live(g) && enf_covers(g->flags, false))\n",
        "	if (g && live(g))\n",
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
        "enforcer/workflow/requests/lease_mode.py",
        "        if found.dev is None or",
        '        if fstype == "ext4":\n'
        "            request.want = Want(Mode.CW, counted)\n"
        "        if found.dev is None or",
        f"{VM}::test_two_nodes_have_an_ocfs2_at_once",
    ),
)
