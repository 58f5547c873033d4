# SPDX-License-Identifier: GPL-2.0-or-later
"""Real uses of real filesystems, in mount, process and network namespaces of their own. All of it ends with the shell.

/run is empty there, so nothing that runs on this machine can be reached.
"""

from __future__ import annotations

import contextlib
import ctypes
import io
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lab_waiting import LONG_S

ROOT = Path(__file__).resolve().parents[4]
ALONE = ["unshare", "--mount", "--pid", "--net", "--fork", "--kill-child", "--mount-proc"]
_BEGIN = 'mount --make-rprivate / && mount -t tmpfs run /run && "$@"; exit $?'
_CLONE_NEWNS, _DETACH = 0x20000, 2
_libc = ctypes.CDLL(None, use_errno=True)


def possible() -> bool:
    """False without root, or where no filesystem may be mounted."""
    return subprocess.run([*ALONE, "sh", "-c", _BEGIN, "sh", "true"], capture_output=True, check=False).returncode == 0


def play(scene: str, where: Path) -> dict[str, Any]:
    """What a function of this module returns, called in namespaces of its own."""
    code = f"import sys; sys.path[:0] = {[str(ROOT), str(ROOT / 'tests/unit'), str(Path(__file__).parent)]!r}\n"
    code += f"import json, pathlib, lab_uses; print(json.dumps(lab_uses.{scene}(pathlib.Path({str(where)!r}))))"
    command = [*ALONE, "sh", "-c", _BEGIN, "sh", sys.executable, "-c", code]
    done = subprocess.run(command, capture_output=True, text=True, timeout=4 * LONG_S, check=False)
    assert done.returncode == 0, done.stderr
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def command(*arguments: str) -> str:
    """What ``enforcer uses`` prints."""
    from enforcer.cli.main import main

    said, wrong = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(said), contextlib.redirect_stderr(wrong):
        code = main(["uses", *arguments])
    return said.getvalue() if code == 0 else f"exit {code}: {wrong.getvalue()}{said.getvalue()}"


def as_nobody(subject: str) -> str:
    """What the command prints for somebody who is not root."""
    answer, theirs = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            os.setgid(65534)
            os.setuid(65534)
            os.write(theirs, command(subject).encode())
        finally:
            os._exit(0)
    os.close(theirs)
    with open(answer, encoding="utf-8") as said:
        return said.read()


def run(*words: str | Path) -> str:
    return subprocess.run([*map(str, words)], capture_output=True, text=True, check=True).stdout


def mount(place: Path, source: str = "scratch", fstype: str = "tmpfs", options: str = "rw") -> Path:
    place.mkdir(parents=True, exist_ok=True)
    run("mount", "-t", fstype, "-o", options, source, place)
    return place


def process(name: str, use: Callable[[], object]) -> int:
    """A process of that name that uses something until the end."""
    ready, done = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            Path("/proc/self/comm").write_text(name)
            kept = use()
            os.write(done, b"1")
            os.closerange(done, done + 1)
            signal.pause()
            del kept
        finally:
            os._exit(1)
    os.close(done)
    assert os.read(ready, 1), f"{name} could not begin"
    os.close(ready)
    return pid


def map_file(path: Path) -> None:
    """Python's own ``mmap`` would keep the file open too."""
    _libc.mmap.argtypes = [ctypes.c_void_p, *[ctypes.c_size_t] * 5]
    with path.open("rb") as file:
        _libc.mmap(None, 4096, 1, 1, file.fileno(), 0)  # PROT_READ, MAP_SHARED


def each_way(where: Path) -> dict[str, Any]:
    """A filesystem that is used in each way in which a process can."""
    import socket

    db = mount(where / "db")
    (db / "below").mkdir()
    (db / "data").write_bytes(bytes(8192))
    run("cp", "/bin/sleep", db / "program")
    bystander = mount(where / "bystander")

    def bound() -> object:
        server = socket.socket(socket.AF_UNIX)
        server.bind(str(db / "socket"))
        return server

    def elsewhere() -> object:
        assert not _libc.unshare(_CLONE_NEWNS)
        return (db / "data").open("rb")

    def detached() -> object:
        run("mount", "--bind", db, where / "spare")
        file = os.open(where / "spare/data", os.O_RDONLY)
        assert not _libc.umount2(os.fsencode(where / "spare"), _DETACH)
        return file

    (where / "spare").mkdir()
    pids = {
        "writes": process("writes", lambda: (db / "log").open("wb")),
        "reads": process("reads", lambda: (db / "data").open("rb")),
        "directory": process("directory", lambda: os.chdir(db / "below")),
        "root": process("root", lambda: os.chroot(db)),
        "maps": process("maps", lambda: map_file(db / "data")),
        "binds": process("binds", bound),
        "elsewhere": process("elsewhere", elsewhere),
        "detached": process("detached", detached),
        "program": subprocess.Popen([db / "program", "1000"]).pid,
        "bystander": process("bystander", lambda: (bystander / "log").open("wb")),
    }
    mount(db / "wal", "server:/export")
    (where / "kept").touch()
    # Only a namespace with a higher id can be bound, and Linux 6.18 gives each CPU its own range of ids.
    binds = (["taskset", "-c", str(cpu), "unshare", f"--mount={where}/kept", "true"] for cpu in os.sched_getaffinity(0))
    assert any(subprocess.run(command, capture_output=True, check=False).returncode == 0 for command in binds)
    (where / "link").symlink_to("db")
    spellings = [f"{db}/", f"{where}/link", f"{db}/below", f"{db}/data"]
    return {
        "pids": pids,
        "json": json.loads(command("--json", str(db))),
        "text": command(str(db)),
        "nowhere": command(str(db / "no\nthing")),
        "served": json.loads(command("--json", "server:/export")),
        "nobody": as_nobody("/"),
        "spelt": [json.loads(command("--json", each))["filesystems"] for each in spellings],
        "fuser": subprocess.run(["fuser", "-m", db], capture_output=True, text=True, check=False).stdout.split(),
        "lsof": subprocess.run(["lsof", "-t", db], capture_output=True, text=True, check=False).stdout.split(),
    }


def stacked(where: Path) -> dict[str, Any]:
    """An image file with a filesystem that is mounted and used, and an overlay with a layer in the same place."""
    db = mount(where / "db")
    with (db / "image").open("wb") as image:
        image.truncate(8 << 20)
    run("mkfs.ext4", "-q", db / "image")
    loop = run("losetup", "--find", "--show", db / "image").strip()
    try:
        inner = mount(where / "inner", loop, "ext4")
        user = process("writes", lambda: (inner / "log").open("wb"))
        raw = process("raw", lambda: os.open(loop, os.O_RDONLY))
        (db / "lower").mkdir()
        mount(where / "over", "over", "overlay", f"lowerdir={db / 'lower'}:{where}")
        found = {
            "json": json.loads(command("--json", str(db))),
            "device": json.loads(command("--json", loop)),
            "short": json.loads(command("--json", loop.removeprefix("/dev/"))),
            "loop": loop.removeprefix("/dev/"),
        }
        os.kill(raw, signal.SIGKILL)
        os.waitpid(raw, 0)
        run("umount", "--lazy", inner)
        found["lazy"] = json.loads(command("--json", loop))
        os.kill(user, signal.SIGKILL)
        os.waitpid(user, 0)
        return found
    finally:
        subprocess.run(["umount", where / "inner"], capture_output=True, check=False)
        run("losetup", "--detach", loop)


def on_btrfs(where: Path) -> dict[str, Any]:
    """btrfs gives files another device number than its superblock has."""
    outer, loops = mount(where / "outer"), []

    def loop_on(image: Path, fstype: str) -> str:
        with image.open("wb") as file:
            file.truncate(128 << 20)
        run(f"mkfs.{fstype}", "-q", image)
        loops.append(run("losetup", "--find", "--show", image).strip())
        return loops[-1]

    try:
        data = mount(where / "data", loop_on(outer / "image", "btrfs"), "btrfs")
        (data / "file").write_bytes(bytes(4096))
        users = [process("writes", lambda: (data / "log").open("wb")), process("maps", lambda: map_file(data / "file"))]
        inner = loop_on(data / "image", "ext4")
        found = {"json": json.loads(command("--json", str(data))), "inner": inner.removeprefix("/dev/")}
        for user in users:
            os.kill(user, signal.SIGKILL)
            os.waitpid(user, 0)
        return found
    finally:
        for loop in reversed(loops):
            run("losetup", "--detach", loop)
            subprocess.run(["umount", where / "data"], capture_output=True, check=False)


def hostile(where: Path) -> dict[str, Any]:
    """Names that would do harm on a terminal, or in a list."""
    names = [b"a\nb", b"\x1b[31m'\"", b"\xff\xfe", b"08:11 rw", b"x" * 255, b"/".join([b"d" * 250] * 15)]
    found = []
    for name in names:
        place = mount(Path(os.fsdecode(os.fsencode(where) + b"/" + name)))
        process("evil\nname", lambda place=place: (place / "f\n").open("wb"))
        found.append([command(str(place)), json.loads(command("--json", str(place)))["owners"][0]["name"]])
    return {"found": found}
