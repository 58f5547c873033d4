# SPDX-License-Identifier: GPL-2.0-or-later
"""The same behaviour with every version and build of Python."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
from pathlib import Path

import pytest

from enforcer.audit.read import reader
from enforcer.linux import descriptors
from enforcer.linux.presence import exists
from enforcer.policy import parse
from enforcer.util.errors import EnforcerError

TOO_LONG = "x" * 300  # stat(2) fails for root too


@pytest.fixture
def built_for_an_old_libc(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((os, "memfd_create"), (os, "pidfd_open"), (signal, "pidfd_send_signal")):
        monkeypatch.delattr(module, name, raising=False)


def test_a_process_is_killed_without_pythons_own_calls(built_for_an_old_libc: None) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, open(descriptors.pidfd_open(child.pid)) as opened:
        descriptors.pidfd_send_signal(opened.fileno(), signal.SIGKILL)
        assert child.wait() == -signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            descriptors.pidfd_send_signal(opened.fileno(), signal.SIGKILL)


def test_no_child_inherits_a_file_in_memory(built_for_an_old_libc: None) -> None:
    with open(descriptors.memfd_create("ours"), "w+b") as file:
        assert not os.get_inheritable(file.fileno())
        assert "memfd:ours" in str(Path(f"/proc/self/fd/{file.fileno()}").readlink())


def test_an_error_is_not_taken_for_absence(tmp_path: Path) -> None:
    assert exists(tmp_path) and not any(map(exists, (tmp_path / "none", Path(os.devnull, "below"), Path("\0"))))
    with pytest.raises(OSError, match=os.strerror(errno.ENAMETOOLONG)):
        exists(tmp_path / TOO_LONG)


def test_a_policy_directory_that_cannot_be_examined_is_not_passed_over(tmp_path: Path) -> None:
    with pytest.raises(EnforcerError, match="cannot be listed"):
        parse.load([str(Path(__file__).parents[3] / "policy"), str(tmp_path / TOO_LONG)])


def test_nobody_waits_for_a_log_that_cannot_be_examined(tmp_path: Path) -> None:
    with pytest.raises(OSError, match=os.strerror(errno.ENAMETOOLONG)):
        next(reader.new_lines(tmp_path / TOO_LONG))
