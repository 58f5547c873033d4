# SPDX-License-Identifier: GPL-2.0-or-later
"""A file server that does not answer any more, while a file of it is open for writing.

It belongs to an ordinary user, and lives in user, mount and process namespaces of its own. So nobody else on this
machine can come to wait for it, and it ends with them.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
from pathlib import Path

from lab_waiting import LONG_S

from enforcer.kernel import fuse
from enforcer.kernel.fuse import Opcode

ROOT = Path(__file__).resolve().parents[2]
ALONE = ["unshare", "--user", "--map-root-user", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
_NOSUID_NODEV, _BIND, _DETACH = 6, 4096, 2
_CODE = """
import sys
sys.path[:0] = {paths!r}
import lab_dead_server
server, dead, file = lab_dead_server.begin({where!r})
{code}
sys.stdout.flush()
server.close()  # so that nothing waits for it at the end
"""


def possible() -> bool:
    """False where users may not make namespaces, or not serve files."""
    return subprocess.run([*ALONE, "test", "-w", "/dev/fuse"], capture_output=True, check=False).returncode == 0


def run_beside(where: Path, code: str, *, timeout_s: float = LONG_S) -> str:
    """What Python code prints that runs in the server's namespaces. Raises TimeoutExpired if it waits for the server.

    The code finds the server's mount as ``dead``. ``file`` is a descriptor of the open file. It was opened by another
    mount of the server, which is in no table any more.
    """
    code = _CODE.format(paths=[str(ROOT), str(ROOT / "tests/unit")], where=str(where), code=code)
    # the shell is the first process: if it is killed, all others are, and nobody waits for the server any more
    command = [*ALONE, "sh", "-c", '"$@"; exit $?', "sh", sys.executable, "-c", code]
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


class Server:
    """A process that answers until a file is opened, then never again. Whoever waits for it is let go when it ends."""

    def __init__(self, fd: int) -> None:
        self._pid = os.fork()
        if not self._pid:
            try:
                _serve(fd)
            finally:
                os._exit(1)

    def close(self) -> None:
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)


def _serve(fd: int) -> None:
    opened = False
    while not opened:
        request = fuse.parse(os.read(fd, fuse.READ_BUFFER_BYTES))
        opened = request.opcode == Opcode.OPEN
        os.write(fd, fuse.encode_reply(request.unique, _answer(request)))
    signal.pause()


def begin(where: str) -> tuple[Server, Path, int]:
    """Mount the server, open its file and let it fall silent."""
    libc, fd = ctypes.CDLL(None, use_errno=True), os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)

    def mount(source: str, target: str, fstype: bytes | None, flags: int, options: bytes | None) -> None:
        Path(target).mkdir()
        if libc.mount(os.fsencode(source), os.fsencode(target), fstype, flags, options):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), target)

    seen, unseen = f"{where}/seen", f"{where}/unseen"
    mount("dead", seen, b"fuse", _NOSUID_NODEV, f"fd={fd},rootmode=40000,user_id=0,group_id=0".encode())
    server = Server(fd)
    os.close(fd)  # the server alone has it, so that its end is the end of the connection
    mount(seen, unseen, None, _BIND, None)
    file = os.open(f"{unseen}/file", os.O_WRONLY)
    libc.umount2(os.fsencode(unseen), _DETACH)
    return server, Path(seen), file


def _answer(request: fuse.FuseRequest) -> bytes:
    """Nothing of it may be kept in a cache."""
    match request.opcode:
        case Opcode.INIT:
            return fuse.init_reply(request)
        case Opcode.LOOKUP:  # struct fuse_entry_out
            return fuse.FILE_NODE.to_bytes(8, "little") + bytes(32) + fuse.encode_attributes(fuse.FILE_NODE, 1)
        case Opcode.GETATTR:  # struct fuse_attr_out
            return bytes(16) + fuse.encode_attributes(request.node, 1)
        case Opcode.OPEN:
            return fuse.open_reply()
    return b""
