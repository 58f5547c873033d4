# SPDX-License-Identifier: GPL-2.0-or-later
"""A raw command is judged like an open for writing. One that names a namespace concerns only those that it changes."""

from __future__ import annotations

import ctypes
import errno
from types import SimpleNamespace

import pytest
from lab_court import LATE, entry, refuses
from lab_node import SECOND

from enforcer.daemon.requests import callers
from enforcer.kernel.abi import AskFlag
from enforcer.model.intent import Effect
from enforcer.storage.commands import nvme

FORMAT, DELETE, SECURE_ERASE = 0x80, 0x0D, 1 << 9


def command(**more):
    return entry(**{"flags": AskFlag.COMMAND, "syscall_nr": 16, "cmd": 0x2A, **more})


def test_a_command_takes_the_lease_also_if_a_reservation_tool_sends_it(court, monkeypatch):
    monkeypatch.setattr(callers, "runs_program", lambda _tid, program: program.endswith("/sg_persist"))
    _, verdict = court.judge(command())
    assert verdict.effect is Effect.PERMIT and verdict.token and not verdict.commands_only


def test_its_refusal_is_eperm_whatever_an_open_would_get(court):
    assert refuses(court.without_verdict(entry(), LATE), errno.EBUSY)
    assert refuses(court.without_verdict(command(), LATE), errno.EPERM)


@pytest.mark.parametrize(
    ("opcode", "nsid", "cdw10", "fna", "is_leased"),
    [
        (FORMAT, 2, 0, 0, True),
        (FORMAT, 1, 0, 0, False),
        (FORMAT, 1, 0, 1, True),  # the controller formats all namespaces at once
        (FORMAT, 1, 0, 2, False),  # it does so only for a secure erase
        (FORMAT, 1, SECURE_ERASE, 2, True),
        (FORMAT, 1, 0, None, True),  # it does not tell
        (DELETE, 1, 1, 3, False),
        (DELETE, 2, 1, 0, True),
    ],
)
def test_a_named_command_needs_the_lease_of_each_namespace_that_it_changes(court, opcode, nsid, cdw10, fna, is_leased):
    def controller(request, argument):
        if request == nvme.IOCTL_ID:
            return 2
        if fna is None or request != nvme.IOCTL_ADMIN:
            raise OSError(errno.ENOTTY, "no such command")
        ctypes.memset(argument.addr + 524, fna, 1)
        return 0

    disks = court.node.disks
    disks.targets[SECOND] = SimpleNamespace(ioctl=controller)
    (place := disks.root / f"sys/dev/block/{SECOND}").mkdir(parents=True, exist_ok=True)
    (place / "nsid").write_text("2\n")
    _, verdict = court.judge(command(flags=AskFlag.COMMAND | AskFlag.IF_NAMED, cmd=opcode, arg=cdw10 << 32 | nsid))
    assert (bool(verdict.token), verdict.commands_only) == (is_leased, not is_leased), verdict
