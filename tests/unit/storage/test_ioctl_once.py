# SPDX-License-Identifier: GPL-2.0-or-later
"""An ioctl of a disk is called once, on every Python."""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import shutil
import struct
import subprocess
import sys
import termios
from pathlib import Path

import pytest

import enforcer
from enforcer.storage.disk_access import OpenDisk

# The child has the kernel end each of its ioctls with EINTR, by a filter of seccomp(2).
INTERRUPTED = """
import ctypes, errno, os, struct, sys
from enforcer.model.reservations.reservation import ReservationType
from enforcer.storage.commands import nvme as nvme_commands
from enforcer.storage.reservations import commands as ports
from enforcer.storage.disk_access import OpenDisk

disk = OpenDisk(os.open(os.devnull, os.O_RDONLY))
load_number, if_equal, give, interrupt, allow = 0x20, 0x15, 0x06, 0x50000 | errno.EINTR, 0x7FFF0000
lines = (load_number, 0, 0, 0), (if_equal, 0, 1, int(sys.argv[1])), (give, 0, 0, interrupt), (give, 0, 0, allow)
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in lines))
prctl, no_new_privileges, seccomp, zero = ctypes.CDLL(None).prctl, 38, 22, ctypes.c_long(0)
assert prctl(no_new_privileges, ctypes.c_long(1), zero, zero, zero) == 0
assert prctl(seccomp, ctypes.c_long(2), struct.pack("HP", len(lines), ctypes.addressof(code)), zero, zero) == 0
for port in ports.NvmePort(nvme_commands.NvmeNamespace(disk, 1)), ports.ScsiPort(disk):
    try:
        port.preempt(1, 2, ReservationType.WE, abort=True)
    except OSError as error:
        print(error.strerror)
"""
SYS_IOCTL = {"x86_64": 16, "aarch64": 29}
NEWEST = next(filter(None, map(shutil.which, ("python3.15", "python3.14", sys.executable))))


@pytest.mark.parametrize("python", [sys.executable, NEWEST], ids=["this", "newest"])
def test_an_interrupted_preemption_is_not_sent_again(python):
    command = [python, "-B", "-c", INTERRUPTED, str(SYS_IOCTL[platform.machine()])]
    done = subprocess.run(
        command, cwd=Path(enforcer.__file__).parent.parent, capture_output=True, text=True, timeout=60
    )
    assert done.stdout.splitlines() == ["the command was interrupted, and its answer is lost"] * 2, done.stderr


def test_each_kind_of_argument_gets_its_answer():
    reading, writing = os.pipe()
    with open(reading, "rb"), open(writing, "wb", buffering=0) as pipe:
        pipe.write(b"seven b")
        disk, mutable, number = OpenDisk(reading), bytearray(4), ctypes.c_int()
        assert disk.ioctl(termios.FIONREAD, bytes(4)) == struct.pack("i", 7)
        assert disk.ioctl(termios.FIONREAD, mutable) == 0 and mutable == struct.pack("i", 7)
        assert disk.ioctl(termios.FIONREAD, number) == 0 and number.value == 7
        assert disk.ioctl(termios.FIONCLEX) == 0 and os.get_inheritable(reading)
        with pytest.raises(OSError) as raised:
            disk.ioctl(0xC0484E43, bytearray(72))
        assert raised.value.errno == errno.ENOTTY
