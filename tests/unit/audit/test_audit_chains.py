# SPDX-License-Identifier: GPL-2.0-or-later
"""A changed line cannot hide as a rename, or as the log of another node."""

import json
from itertools import combinations

import pytest
from lab_day import ONE, TWO

from enforcer.audit.chain import digest
from enforcer.audit.read.verify import ChainVerifier

A, B = (log.read_bytes().splitlines(keepends=True)[:7] for log in (ONE, TWO))


def holds(*files):
    chains = ChainVerifier(several=True)
    return all(chains.verify(lines).ok for lines in files)


def changed(line, **fields):
    return json.dumps(json.loads(line) | fields).encode() + b"\n"


def going_on(lines, more, **fields):
    for line in more:
        lines = [*lines, changed(line, prev=digest(lines[-1][:-1]), **fields)]
    return lines


@pytest.mark.parametrize("node", ["node-3", "node-2", "", None, 7])
def test_any_line_but_the_last_is_found_whatever_else_was_changed(node):
    for more in ({}, {"boot_id": "x"}, {"seq": 99}, {"prev": "", "seq": 1}, {"time": ""}, {"kind": "start"}):
        for at in range(len(A) - 1):
            lines = [*A[:at], changed(A[at], node=node, **more), *A[at + 1 :]]
            for files in ([lines], [lines + B], [B + lines], [lines[: at + 1], lines[at + 1 :]]):
                assert not holds(*files), (more, at)


def test_several_lines_are_found_even_if_they_are_rechained():
    for first, end in combinations(range(1, len(A)), 2):
        assert not holds(going_on(A[:first], A[first:end], node="x", boot_id="x") + A[end:])
        assert not holds([changed(x, node=f"x{at}") if first <= at < end else x for at, x in enumerate(A)])


@pytest.mark.parametrize("reboot", [{}, {"boot_id": "next"}])
def test_a_rename_passes_and_hides_no_change_before_it(reboot):
    lines = going_on(A[:3], A[3:5], node="new", **reboot)
    assert holds(lines) and holds(lines, lines) and holds(lines[:3], lines[3:]) and holds(lines[:3] + B + lines[3:])
    assert holds(going_on(lines, A[5:])), "and back"
    assert not holds([*lines[:2], changed(lines[2], effect="x"), *lines[3:]])


def test_a_rename_after_a_torn_line_passes():
    assert holds(going_on([*A[:3], b"{\n"], A[3:4], node="new", kind="gap", after=digest(A[2][:-1])))


def test_merged_logs_may_begin_and_end_anywhere():
    for first, end in combinations(range(len(A)), 2):
        for lines in (A[first:end] + B[at:] for at in range(len(B) - 1)):
            assert holds(lines)
            assert end - first < 2 or holds(sorted(lines, key=lambda line: json.loads(line)["time"]))
