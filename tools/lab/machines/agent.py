# SPDX-License-Identifier: GPL-2.0-or-later
"""The guest's end of the lab: runs commands and snippets, moves files, answers over a virtio port.

The port is found by its name in /sys/class/virtio-ports; the console is for the kernel's last words only, for
other writers break into its lines. One request is one line of JSON with an ``id``; each has a thread and
answers come in the order in which they are ready. Nothing that a request does may stop the others: output
goes to files and not to pipes (a daemon that keeps its standard output open would hold a pipe open too),
waiting is done on a pidfd with a limit, and a child that no signal ends (state D) is left behind and reported
as such.

An interpreter starts slowly on an emulated CPU, so: as little as
possible is imported here; children are made by a plain fork; and ``py`` runs a snippet in a fork of this very
process. (Never vfork: that holds the interpreter's lock while execve() sleeps in the kernel, and sleeping
there is what the gate does.)
"""

# pathlib, contextlib and typing would cost their import at every boot.
# ruff: noqa: PTH101, PTH103, PTH108, PTH110, PTH112, PTH120, PTH207, PTH208

from __future__ import annotations

import _thread
import binascii
import json
import os
import select
import socket
import sys
from time import CLOCK_BOOTTIME, clock_gettime_ns, monotonic

TYPE_CHECKING = False  # what type checkers take for typing.TYPE_CHECKING
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, TypeAlias

    Request: TypeAlias = "dict[str, Any]"
    Body: TypeAlias = "Callable[[], None]"

RUN = "/run/lab"
_write_lock = _thread.allocate_lock()
_exits: dict[int, int] = {}  # of what was spawned
_ends: dict[int, tuple[int, int]] = {}  # request -> a pipe that tells it that its time is over
_ends_lock = _thread.allocate_lock()


def find_port(name: str) -> str:
    """Path of the device of the virtio port ``name``."""
    base = "/sys/class/virtio-ports"
    while True:
        for entry in os.listdir(base) if os.path.isdir(base) else ():
            with open(f"{base}/{entry}/name") as file:
                if file.read().strip() == name and os.path.exists(f"/dev/{entry}"):
                    return f"/dev/{entry}"
        select.select([], [], [], 0.05)


def send(port: int, answer: Request) -> None:
    """Write one line; a write blocks while no host is connected, and that is right."""
    data = json.dumps(answer).encode() + b"\n"
    with _write_lock:
        while data:
            data = data[os.write(port, data) :]


def wait(pid: int, timeout_s: float | None, over: int = -1) -> int | None:
    """Exit status of a child as a shell tells it, or None if it still runs after the time, or when ``over`` says so."""
    handle = os.pidfd_open(pid)  # noqa: TID251, a guest has Debian's Python
    try:
        poll = select.poll()
        poll.register(handle, select.POLLIN)
        if over >= 0:
            poll.register(over, select.POLLIN)
        ready = poll.poll(None if timeout_s is None else max(0, timeout_s) * 1000)
        if not any(descriptor == handle for descriptor, _ in ready):
            return None
    finally:
        os.close(handle)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return code if code >= 0 else 128 - code


def finish(pid: int, number: int) -> tuple[int, bool, bool]:
    """(rc, timed_out, left_behind): wait until the host says that the time is over, then kill the whole session's
    process group. The host counts, for it knows how long this machine did not get a CPU."""
    code = wait(pid, None, _ends[number][0])
    with _ends_lock:
        for end in _ends.pop(number):
            os.close(end)
    if code is not None:
        return code, False, False
    try:
        os.killpg(pid, 9)
    except ProcessLookupError:
        os.kill(pid, 9)  # it has not come to a session of its own yet, and has started nothing
    if wait(pid, 5) is None:
        _thread.start_new_thread(os.waitpid, (pid, 0))
        return 124, True, True
    return 124, True, False


def child(path: str, request: Request, body: Body) -> int:
    """Fork a child in a session of its own and let it run ``body``; the files for its output are there at once."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND
    outputs = [os.open(path + ".out", flags)]
    outputs.append(outputs[0] if request.get("merge") else os.open(path + ".err", flags))
    pid = os.fork()
    if pid:
        for descriptor in set(outputs):
            os.close(descriptor)
        return pid
    try:
        os.setsid()
        source = os.open("/dev/null", os.O_RDONLY)
        if request.get("stdin"):
            source = os.memfd_create("stdin")  # noqa: TID251, a guest has Debian's Python
            os.write(source, binascii.a2b_base64(request["stdin"]))
            os.lseek(source, 0, os.SEEK_SET)
        os.dup2(source, 0)
        os.dup2(outputs[0], 1)
        os.dup2(outputs[1], 2)
        os.environ.update(request.get("env") or {})
        os.chdir("/")
        body()
    except SystemExit as error:
        os._exit(error.code if isinstance(error.code, int) else int(error.code is not None))
    except BaseException as error:
        os.write(2, f"{type(error).__name__}: {error}\n".encode())
        os._exit(127)
    os._exit(0)


def shell(command: str) -> Body:
    """A body that becomes a shell."""

    def body() -> None:
        os.execve("/bin/bash", ["bash", "-c", command], os.environ)

    return body


def snippet(path: str, source: str) -> Body:
    """A body that runs Python source; what it leaves in ``result`` is the answer."""

    def body() -> None:
        sys.path[:0] = ["/usr/lib/python3/dist-packages"]
        space: dict[str, Any] = {"__name__": "__lab__", "__builtins__": __builtins__}
        answer: Request = {}
        try:
            exec(compile(source, "<snippet>", "exec"), space)
        except BaseException as error:
            answer = failure(error)
        if not answer:
            answer = {"result": space.get("result")}
        try:
            text = json.dumps(answer)
        except (TypeError, ValueError):
            text = json.dumps({"result": repr(space.get("result"))})
        sys.stdout.flush()
        sys.stderr.flush()
        with open(path + ".result", "w") as file:
            file.write(text)

    return body


def failure(error: BaseException) -> Request:
    """An exception as data, with errno for those that have one."""
    import traceback

    text = "".join(traceback.format_exception(error))
    return {"error": type(error).__name__, "errno": getattr(error, "errno", None), "trace": text}


def slurp(path: str) -> str:
    """Contents as base64, and the file is gone; empty if it never was."""
    try:
        with open(path, "rb") as file:
            data = file.read()
        os.unlink(path)
    except FileNotFoundError:
        return ""
    return binascii.b2a_base64(data, newline=False).decode()


def run(request: Request, path: str) -> Request:
    """``run`` and ``py``: to the end, or to the limit."""
    body = shell(request["run"]) if "run" in request else snippet(path, request["py"])
    pid = child(path, request, body)
    rc, timed_out, left = finish(pid, request["id"])
    answer: Request = {"rc": rc, "timed_out": timed_out, "left_behind": left, "pid": pid}
    answer |= {"out": slurp(path + ".out"), "err": slurp(path + ".err")}
    if "py" in request and not timed_out:
        answer["answer"] = slurp(path + ".result")
    return answer


def collect(pid: int) -> None:
    """Wait for one spawned child and remember how it ended."""
    code = wait(pid, 1e9 / 1000)
    _exits[pid] = 124 if code is None else code


def await_exit(pid: int, timeout_s: float) -> int | None:
    """Exit status of a spawned child, or None if it still runs after the time."""
    end = monotonic() + timeout_s
    while pid not in _exits and monotonic() < end:
        select.select([], [], [], 0.02)
    return _exits.get(pid)


def call(path: str, line: str, timeout_s: float) -> str:
    """One line to a unix socket, and its answer; empty if there is none.

    Tests poll the daemon. A fork each time would take much of the CPU that the daemon needs.
    """
    try:
        with socket.socket(socket.AF_UNIX) as peer:
            peer.settimeout(timeout_s)
            peer.connect(path)
            peer.sendall(line.encode() + b"\n")
            with peer.makefile("rb") as answers:
                answer = answers.readline()
            return answer.decode() if answer.endswith(b"\n") else ""  # else the peer has died meanwhile
    except OSError:
        return ""


def multipathd(command: str) -> str:
    """The answer of multipathd, or nothing. Each message is its length and a C string (libmpathcmd/mpath_cmd.c)."""
    data = command.encode() + b"\0"
    try:
        with socket.socket(socket.AF_UNIX) as peer:
            peer.settimeout(20)
            peer.connect("\0/org/kernel/linux/storage/multipathd")
            peer.sendall(len(data).to_bytes(8, "little") + data)
            with peer.makefile("rb") as answers:
                return answers.read(int.from_bytes(answers.read(8), "little"))[:-1].decode()
    except OSError:
        return ""


def texts(pattern: str) -> dict[str, str]:
    """The contents of the files that match, by their paths."""
    import glob

    found = {}
    for path in glob.glob(pattern):
        try:
            with open(path) as file:
                found[path] = file.read().strip()
        except OSError:  # it has just gone
            continue
    return found


def disks(wwid: str) -> list[str]:
    """The devices that have this identity."""
    found = []
    for name in sorted(os.listdir("/sys/block")):
        try:
            with open(f"/sys/block/{name}/device/wwid", "rb") as file:
                if file.read().strip() == wwid.encode():
                    found.append("/dev/" + name)
        except OSError:  # it is no SCSI disk, or has just gone
            continue
    return found


def work(rounds: int) -> float:
    """Seconds that a fixed piece of work takes here and now: how fast this machine gets on."""
    began = monotonic()
    total = 0
    for number in range(rounds):
        total += number * number % 7
    return monotonic() - began


def look(request: Request) -> Request:
    """The answer to a request that needs no process of its own."""
    if "call" in request:
        return {"line": call(request["call"], request["line"], request["within_s"])}
    if "disks" in request:
        return {"devices": disks(request["disks"])}
    if "multipathd" in request:
        return {"text": multipathd(request["multipathd"])}
    if "texts" in request:
        return {"texts": texts(request["texts"])}
    if "import" in request:  # once here, instead of in each snippet
        sys.path.insert(0, request["from"])
        __import__(request["import"])
    if "work" in request:
        return {"seconds": work(request["work"])}
    if "ping" in request:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return {"boot_id": file.read().strip(), "boot_ns": clock_gettime_ns(CLOCK_BOOTTIME)}
    return {}


def accept(port: int, request: Request) -> None:
    """Start a thread for it. What ends it may be the very next line, so there is something to tell before that."""
    if "run" in request or "py" in request:
        _ends[request["id"]] = os.pipe()
    _thread.start_new_thread(handle, (port, request))


def handle(port: int, request: Request) -> None:
    """One request in its own thread."""
    answer: Request = {}
    path = f"{RUN}/{request['id']}"
    try:
        if "run" in request or "py" in request:
            answer = run(request, path)
        elif "spawn" in request:
            pid = child(path, request | {"merge": True}, shell(request["spawn"]))
            _thread.start_new_thread(collect, (pid,))
            answer = {"pid": pid, "path": path + ".out"}
        elif "wait" in request:
            answer = {"rc": await_exit(request["wait"], request.get("timeout_s", 60))}
        elif "over" in request:
            with _ends_lock:
                if request["over"] in _ends:
                    os.write(_ends[request["over"]][1], b".")
        elif "put" in request:
            os.makedirs(os.path.dirname(request["put"]) or "/", exist_ok=True)
            with open(request["put"], "ab" if request.get("append") else "wb") as file:
                file.write(binascii.a2b_base64(request["data"]))
            os.chmod(request["put"], request.get("mode", 0o644))
        elif "get" in request:
            with open(request["get"], "rb") as file:
                file.seek(request.get("offset", 0))
                data = file.read(request.get("count", -1))
            answer = {"data": binascii.b2a_base64(data, newline=False).decode()}
        else:
            answer = look(request)
    except BaseException as error:
        answer = failure(error)
    send(port, {"id": request["id"]} | answer)


def main() -> None:
    """Read lines for ever. End of file only says that no host is connected now."""
    os.makedirs(RUN, exist_ok=True)
    port = os.open(find_port("lab"), os.O_RDWR | os.O_CLOEXEC)
    send(port, {"id": 0, "up": monotonic()})
    buffer = b""
    while True:
        try:
            data = os.read(port, 65536)
        except OSError:
            data = b""
        if not data:
            buffer = b""
            select.select([], [], [], 0.05)
            continue
        *lines, buffer = (buffer + data).split(b"\n")
        for line in lines:
            if line.strip():
                try:
                    accept(port, json.loads(line))
                except ValueError as error:
                    os.write(2, f"lab: not a request: {error}\n".encode())


if __name__ == "__main__":
    main()
