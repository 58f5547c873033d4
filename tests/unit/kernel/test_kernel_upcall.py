# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon's own FUSE filesystem, mounted in namespaces of the test: root and the keeper reach it, users do not.

What the gate in the kernel asks comes by another way, and is tested in virtual machines.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from lab_waiting import LONG_S

ROOT = Path(__file__).resolve().parents[3]
ALONE = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
SERVE = f"""
import asyncio, errno, os, shutil, sys
from pathlib import Path
sys.path.insert(0, {str(ROOT)!r})
from enforcer.kernel import upcall
from enforcer.kernel.abi import ASK, PROBE

where = Path({{where!r}}, "upcall")
served, answered = [], []
real = upcall.UpcallServer._serve
upcall.UpcallServer._serve = lambda self, request: (served.append(request.opcode), real(self, request))

def as_user(*looks):
    child = os.fork()
    if not child:
        os.setgid(1000), os.setuid(1000)
        refused = 0
        for look in looks:
            try:
                look()
            except PermissionError:
                refused += 1
        os._exit(refused)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

async def scenario():
    server = upcall.UpcallServer(where, lambda _tid: False)
    await server.start(lambda tid, unique: server.send_verdict(unique, b"an answer"), lambda unique: None, lambda: None)
    anchor = where / "anchor"
    print(await asyncio.to_thread(os.getxattr, anchor, ASK))
    print(len(await asyncio.to_thread(os.getxattr, anchor, PROBE)))
    print((await asyncio.to_thread(os.statvfs, where / "served")).f_blocks)
    served.clear()
    looks = [lambda: os.getxattr(anchor, ASK), lambda: os.getxattr(anchor, PROBE), lambda: os.stat(anchor),
             lambda: os.statvfs(where / "served"), lambda: os.listdir(where), lambda: os.stat(where / "served/x")]
    print(await asyncio.to_thread(as_user, *looks), served)
    server.close()
    print(os.path.ismount(where / "served"))

asyncio.run(scenario())
"""


WATCH = f"""
import asyncio, struct, sys
from pathlib import Path
sys.path.insert(0, {str(ROOT)!r})
from enforcer.daemon.judging import gate
from enforcer.kernel import fuse, upcall

fuse.attr_reply = lambda node, size: bytes(16) + fuse.encode_attributes(node, size)  # valid for no time
gate.WATCH_S = 1e-6

async def scenario():
    server = upcall.UpcallServer(Path({{where!r}}, "upcall"), lambda _tid: False)
    await server.start(lambda tid, unique: None, lambda unique: None, lambda: None)
    await asyncio.to_thread(server.anchor_identity)
    attached = gate.AttachedGate(dict(parts=-1, unlocked=-1), dict(), None, False)
    watching = asyncio.create_task(gate.Gate(attached, None, server, None, Path({{where!r}}), protect=False).watch())
    for _ in range(100):
        await asyncio.sleep(0)
    print("goes on", flush=True)
    watching.cancel()
    server.close()

asyncio.run(scenario())
"""


UNLABELLED = f"""
import asyncio, logging, os, sys
from pathlib import Path
sys.path.insert(0, {str(ROOT)!r})
from enforcer.kernel import upcall
from enforcer.kernel.abi import ASK
from enforcer.linux import mountinfo

logging.basicConfig(stream=sys.stdout, format="%(message)s")
where = Path({{where!r}}, "upcall")
upcall._selinux_options = lambda: ["context=no_such_context", "max_read=4096"]
upcall.START_TIMEOUT_NS *= 1000  # nobody waits for an anchor that has ended
run = os.execv  # the second mount works, but its file may not be run
os.execv = lambda *how: b"max_read" in list(mountinfo.read())[-1].options or run(*how)

async def scenario():
    server = upcall.UpcallServer(where, lambda _tid: False)
    await server.start(lambda tid, unique: server.send_verdict(unique, b"an answer"), lambda unique: None, lambda: None)
    print(await asyncio.to_thread(os.getxattr, where / "anchor", ASK))
    server.close()
    print(os.path.ismount(where / "served"))

asyncio.run(scenario())
"""


def alone(code: str, where: Path) -> list[str]:
    """What Python code says that has mount and process namespaces of its own."""
    command = [*ALONE, sys.executable, "-c", code.format(where=str(where))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LONG_S, check=False)
    if done.returncode and "unshare failed" in done.stderr:
        pytest.skip("namespaces are not allowed here")
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be two users")
def test_root_and_the_keeper_are_answered_and_what_users_ask_never_arrives(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    for above in tmp_path.parents[:2]:
        above.chmod(0o755)
    assert alone(SERVE, tmp_path) == ["b'an answer'", "8", "0", "6 []", "False"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount it")
def test_the_daemon_does_not_ask_itself_whether_the_anchor_is_there(tmp_path: Path) -> None:
    """What the kernel knows of the file is valid for an hour. Then it asks the daemon again."""
    assert alone(WATCH, tmp_path) == ["goes on"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount it")
def test_a_label_that_cannot_be_mounted_or_run_is_left_out_with_a_warning(tmp_path: Path) -> None:
    first, *_, second, last, answer, left = alone(UNLABELLED, tmp_path)
    assert "label failed" in first and "cannot mount" in first
    assert "label failed" in second and "anchor did not start" in second
    assert "gets no SELinux label" in last and (answer, left) == ("b'an answer'", "False")
