# SPDX-License-Identifier: GPL-2.0-or-later
"""The command lines of reservation tools that surely change nothing."""

from __future__ import annotations

import pytest

from enforcer.daemon.requests.stages.reservation_tools import only_reads


@pytest.mark.parametrize("words", ["-n -i -k -d /dev/sdb", "--in --read-full-status /dev/mapper/foo", "-r /dev/sdf"])
def test_these_read(words):
    assert only_reads(["sg_persist", *words.split()], "/usr/bin/sg_persist")


@pytest.mark.parametrize("words", ["-o -G", "-no -C", "--out --clear", "--ou -L", "-i -f batch", "--batch-file=x"])
def test_these_may_change_a_reservation(words):
    assert not only_reads(["mpathpersist", *words.split(), "/dev/sdb"], "/usr/sbin/mpathpersist")


def test_an_unknown_program_and_a_line_that_cannot_be_read_may_too():
    assert not only_reads(["blkpr", "/dev/sdb"], "/usr/sbin/blkpr")
    assert not only_reads([], "/usr/bin/sg_persist")
