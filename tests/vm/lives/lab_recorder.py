# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs in a guest. ``daemon`` is enforcerd with a log of all that it hears. ``calls`` does the calls of a story."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import json
import os
import pickle
import signal
import socket
import struct
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

from enforcer.kernel import abi
from enforcer.kernel.tables import open_pinned

HEARD = "/run/heard"
SOCKET = "/run/calls"
_SET_ARRAY_INFO = 0x40480923
_ADD_NEW_DISK = 0x40140921


def _ledger(tables):
    return {
        str(int.from_bytes(key, sys.byteorder)): bytes(tables.ledger.get(key)).hex()
        for key in tables.ledger.iter_keys()
    }


def _daemon():
    from enforcer.daemon.judging.gate import Gate
    from enforcer.daemon.main import main

    serve = Gate.serve
    log = os.open(HEARD, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def note(*heard):
        os.write(log, pickle.dumps(heard).hex().encode() + b"\n")

    async def overhear(gate, answers, handle, *, lost):
        def asked(tid, unique):
            if ask := gate.tables.asks.get(tid):
                note(ask.asked_ns, bytes(ask), _ledger(gate.tables))
            answers.on_ask(tid, unique)

        def told(event):
            note(event.at_ns, event, None)
            handle(event)

        await serve(gate, SimpleNamespace(on_ask=asked, on_interrupt=answers.on_interrupt), told, lost=lost)

    Gate.serve = overhear
    sys.argv.pop()
    main()


def _run(*command):
    """Raises OSError with the errno that the program names."""
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        raise OSError(next((n for n in errno.errorcode if os.strerror(n) in done.stdout), errno.EPROTO), done.stdout)


class _Calls:
    """A method for each verb. They raise OSError."""

    def __init__(self):
        self.tables = open_pinned(Path("/sys/fs/bpf/enforcer"))
        self._mounts = 0
        self._programs = {}

    def _program(self, name, call):
        """Call it in a new process, which stays if it succeeds."""
        hears, tells = os.pipe()
        if not (pid := os.fork()):
            error = 0
            ctypes.CDLL(None).prctl(15, name.encode())  # PR_SET_NAME
            try:
                call()
            except OSError as failed:
                error = failed.errno
            os.write(tells, bytes([error]))
            signal.pause()
        os.close(tells)
        (error,) = os.read(hears, 1)
        os.close(hears)
        if error:
            self._end(pid)
            raise OSError(error, name)
        return pid

    def _end(self, pid):
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)

    def mount(self, device, *others, way="mount"):
        target = Path(f"/run/m{self._mounts}")
        target.mkdir(exist_ok=True)
        _run("/run/attempt", way, device, target, "btrfs" if others else "ext4")
        self._mounts += 1

    def fsconfig(self, *devices):
        self.mount(*devices, way="fsconfig")

    def umount(self):
        supers = set(self.tables.supers.iter_keys())
        _run("umount", f"/run/m{self._mounts - 1}")
        self._mounts -= 1
        while not self._mounts and supers == set(self.tables.supers.iter_keys()):  # a worker frees the superblock
            time.sleep(0.05)

    def open(self, device, flags=0):
        self._programs[device] = self._program("dd", lambda: os.open(device, os.O_RDWR | flags))

    def claim(self, device):
        self.open(device, os.O_EXCL)

    def close(self, device):
        self._end(self._programs.pop(device))

    def retry(self, device):
        def twice():
            with contextlib.suppress(OSError):
                os.open(device, os.O_RDWR)
            os.open(device, os.O_RDWR)

        self._end(self._program("dd", twice))

    def probe(self, device):
        self._end(self._program("mdadm", lambda: os.open(device, os.O_RDONLY | os.O_EXCL)))

    def add(self, device):
        if not Path("/sys/block/md5").exists():
            Path("/sys/module/md_mod/parameters/new_array").write_text("md5")
            self._array = os.open("/dev/md5", os.O_RDONLY)
            fcntl.ioctl(self._array, _SET_ARRAY_INFO, struct.pack("2i64x", 1, 2))  # the version of the superblocks
        number = Path(device).stat().st_rdev
        disk = struct.pack("4x2i8x", os.major(number), os.minor(number))
        self._end(self._program("mdadm", lambda: fcntl.ioctl(self._array, _ADD_NEW_DISK, disk)))

    def remove(self, device):
        Path(f"/sys/block/md5/md/dev-{Path(device).name}/state").write_text("remove")

    def load(self, *paths):
        size = int(Path(f"/sys/block/{Path(paths[0]).name}/size").read_text())
        table = f"0 {size} multipath 0 0 1 1 round-robin 0 {len(paths)} 0 {' '.join(paths)}"
        _run("dmsetup", "load", "mpatha", "--table", table)
        _run("dmsetup", "resume", "--noudevsync", "mpatha")

    def answer(self, verb, *words):
        if verb == "states":
            return [abi.GuardState((self.tables.guard.get(dev) or abi.GuardTableEntry()).state).name for dev in words]
        done = {"before": _ledger(self.tables), "error": 0, "began_ns": time.clock_gettime_ns(time.CLOCK_BOOTTIME)}
        try:
            getattr(self, verb)(*words)
        except OSError as error:
            done["error"] = error.errno
        return done | {"after": _ledger(self.tables), "ended_ns": time.clock_gettime_ns(time.CLOCK_BOOTTIME)}


def _serve():
    calls = _Calls()
    server = socket.create_server(SOCKET, family=socket.AF_UNIX)
    while True:
        with server.accept()[0] as client:
            client.sendall(json.dumps(calls.answer(*json.loads(client.recv(4096)))).encode() + b"\n")


if __name__ == "__main__":
    {"daemon": _daemon, "calls": _serve}[sys.argv[1]]()
