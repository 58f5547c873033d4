# SPDX-License-Identifier: GPL-2.0-or-later
"""Scenes for ``enforcer umount``, played under a systemd of their own (``lab_systemd``)."""

from __future__ import annotations

import contextlib
import ctypes
import io
import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from lab_uses import mount, process, run


def command(*arguments: str | Path) -> tuple[int, str, str]:
    """Exit code, output and errors of ``enforcer umount``."""
    from enforcer.cli.main import main

    said, wrong, here = io.StringIO(), io.StringIO(), Path.cwd()
    with contextlib.redirect_stdout(said), contextlib.redirect_stderr(wrong):
        code = main(["umount", *map(str, arguments)])
    os.chdir(here)  # the command leaves it
    return code, said.getvalue(), wrong.getvalue()


def plan(target: Path) -> dict[str, Any]:
    code, said, wrong = command("--plan", "--json", target)
    assert code == 0, wrong
    found: dict[str, Any] = json.loads(said)
    return found


def start(*units: str) -> None:
    run("systemctl", "start", "--", *units)


def runs(*units: str) -> dict[str, str]:
    """Active units, each with the id of its present run: another one after a restart."""
    said = run("systemctl", "show", "--property=Id,ActiveState,InvocationID", "--", *units)
    found = [dict(line.split("=", 1) for line in unit.splitlines()) for unit in said.split("\n\n")]
    return {unit["Id"]: unit["InvocationID"] for unit in found if unit["ActiveState"] == "active"}


def options(place: Path) -> str:
    """How it is mounted, "" if it is not."""
    return run("findmnt", "--noheadings", "--output=VFS-OPTIONS", place).strip() if place.is_mount() else ""


def end(pid: int) -> None:
    """One of our own processes."""
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def late(where: Path) -> int:
    """A program that begins to use the filesystem when a service that uses it has just stopped.

    The service's ExecStopPost makes the file ``stopped`` and waits for the file ``go``.
    """

    def use() -> object:
        while not (where / "stopped").exists():
            time.sleep(0.002)
        file = (where / "db/late").open("wb")
        (where / "go").touch()
        signal.pause()
        return file

    pid = os.fork()
    if not pid:
        try:
            Path("/proc/self/comm").write_text("late")
            use()
        finally:
            os._exit(1)
    return pid


ALL = ("db.socket", "db.service", "web.service", "needs.service", "bystander.service")


def everybody(where: Path) -> dict[str, Any]:
    """A service that uses it, its socket, one that depends on it, one that only needs the mount, and a bystander."""
    db = mount(where / "db")
    wal = mount(db / "wal", options="ro,nosuid")
    start(*ALL)
    first, before = runs(*ALL), plan(db)
    intruder = process("intruder", lambda: (db / "log").open("wb"))
    blocked = plan(db)
    refused = command("--confirm", blocked["digest"], db)
    stale = command("--confirm", before["digest"], db)
    still = runs(*ALL)
    end(intruder)
    done = command("--confirm", before["digest"], db)
    return {
        "first": first,
        "before": before,
        "blocked": blocked,
        "refused": refused,
        "stale": stale,
        "still": still,
        "done": done,
        "mounted": [options(wal), options(db)],
        "after": runs(*ALL),
    }


def busy(where: Path) -> dict[str, Any]:
    """Somebody begins to use it after everybody else has been stopped."""
    db = mount(where / "db")
    mount(db / "wal", options="ro,nosuid")
    start(*ALL)
    before, how = runs(*ALL), [options(db / "wal"), options(db)]
    pid = late(where)
    done = command(f"--confirm={plan(db)['digest']}", db)
    found = {"before": before, "done": done, "after": runs(*ALL), "pid": pid}
    return {**found, "mounted": [how, [options(db / "wal"), options(db)]]}


def interrupted(where: Path) -> dict[str, Any]:
    """Ctrl-C while a service stops."""
    db = mount(where / "db")
    start(*ALL)
    before = runs(*ALL)
    words = [sys.executable, "-m", "enforcer.cli.main", "umount", f"--confirm={plan(db)['digest']}", db]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    asked = subprocess.Popen(
        words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True, env=environment
    )
    while not (where / "stopped").exists():
        time.sleep(0.002)
    os.killpg(asked.pid, signal.SIGINT)  # as a terminal does
    (where / "go").touch()
    said, wrong = asked.communicate()
    return {"code": asked.returncode, "said": said, "wrong": wrong, "before": before, "after": runs(*ALL)}


def waiting(where: Path) -> dict[str, Any]:
    """Somebody has called umount(2) and waits for an answer."""
    found: dict[str, Any] = {}
    db = mount(where / "db")
    mount(db / "wal", options="ro,nosuid")
    start(*ALL)
    for what, then in (("report", ""), ("stop", "busy"), ("stop", "unmounted"), ("stop", ""), ("stop", "gone")):
        before, how = runs(*ALL), [options(db / "wal"), options(db)]
        caller = process("umount", lambda: None)
        number = next(
            line.split()[0] for line in Path("/proc/self/mountinfo").read_text().splitlines() if f" {db} " in line
        )
        words = [sys.executable, "-m", "enforcer.umount.for_caller", number, str(caller), what, "60"]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
        asked = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)
        assert asked.stdin is not None and asked.stdout is not None
        said, during = json.loads(asked.stdout.readline()), runs(*ALL)
        end(caller)
        if then in ("unmounted", "gone"):
            run("umount", db)
        with contextlib.suppress(BrokenPipeError):
            asked.stdin.write(f"{then}\n" if then in ("unmounted", "busy") else "")
            asked.stdin.close()
        asked.wait()
        after = [options(db / "wal"), options(db)]
        found[f"{what} {then}"] = {"said": said, "runs": [[*before], [*during], [*runs(*ALL)]], "mounted": [how, after]}
        if then == "unmounted":
            mount(db)
            mount(db / "wal", options="ro,nosuid")
            start(*ALL)
    return found


def on_terminal(where: Path) -> dict[str, Any]:
    """What is asked, and what comes of two answers."""
    db, found = mount(where / "db"), {}
    for answer in ("n", "y"):
        pid, terminal = os.forkpty()
        if not pid:
            from enforcer.cli.main import main

            os._exit(main(["umount", str(db)]))
        os.write(terminal, f"{answer}\n".encode())
        said = b""
        with contextlib.suppress(OSError):  # EIO at its end
            while more := os.read(terminal, 4096):
                said += more
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        found[answer] = [code, said.decode(), options(db)]
    return found


def not_to_be_stopped(where: Path) -> dict[str, Any]:
    """Who is in the way, for each unit that uses it alone."""
    db, found = mount(where / "db"), {}
    pairs = {"corosync": "web", "cron": "web", "under-sbd": "sbd", "by-hand": "starter", "upheld": "keeper"}
    for unit, besides in pairs.items():
        start(f"{besides}.service")  # it starts the other, if that may not be done by hand
        run("systemctl", "start", f"{unit}.service") if unit != "by-hand" else None
        found[unit] = plan(db)["in_the_way"]
        run("systemctl", "stop", "--", f"{besides}.service", f"{unit}.service")
    there = f"cd {db} && exec sleep 1000"
    run("systemd-run", "--unit=made", "--property=DefaultDependencies=no", "--", "/bin/sh", "-c", there)
    while not found.get("made"):
        found["made"] = plan(db)["in_the_way"]
    run("systemctl", "stop", "--", "made.service")
    start("spreads.service")  # whoever stops it stops this very program
    found["spreads"] = plan(db)["in_the_way"]
    return found


def hostile(where: Path) -> list[Any]:
    """Names that would be options, other commands, or other lines."""
    found = []
    os.chdir(where)
    for name in (b"-l", b"a\nb", b"$(touch bad)'\"", b"\xff\xfe", b" ", b"%s", b"x" * 255):
        place = mount(where / os.fsdecode(name))
        code, said, wrong = command("--plan", "--json", "--", os.fsdecode(name))
        assert not wrong, (name, wrong)
        assert not json.loads(said)["unseen"]
        digest = json.loads(said)["digest"]
        found.append([code, *command(f"--confirm={digest}", "--", os.fsdecode(name)), place.is_mount()])
    return [found, sorted(each.name for each in where.iterdir() if each.name == "bad")]


def wrong_targets(where: Path) -> dict[str, Any]:
    """What cannot be unmounted."""
    (mount(where / "db") / "below").mkdir()
    run("mount", "--bind", "/usr", where / "db/below")
    targets = ("/", "/run", "/proc", str(where / "db/below"), str(where), str(where / "no"))
    return {target: command("--plan", target) for target in targets}


def elsewhere(where: Path) -> list[Any]:
    """Another mount namespace has a copy of the mount, and nobody uses it there."""
    db = mount(where / "db")
    process("container", run_alone)
    found = plan(db)
    return [found["in_the_way"], *command(f"--confirm={found['digest']}", db)]


def run_alone() -> None:
    """This process goes into a mount namespace of its own."""
    assert not ctypes.CDLL(None).unshare(0x20000)  # CLONE_NEWNS


def in_chroot(where: Path) -> dict[str, Any]:
    """Below it are mounts of filesystems that are in use everywhere else."""
    db = mount(where / "db")
    for name in ("proc", "dev"):
        (db / name).mkdir()
        run("mount", "--bind", f"/{name}", db / name)
    reader = process("reader", lambda: (db / "proc/version").open("rb"))
    blocked = plan(db)["in_the_way"]
    end(reader)
    found = plan(db)
    return {"blocked": blocked, "found": found, "done": command(f"--confirm={found['digest']}", db), "is": options(db)}


def at_random(where: Path) -> list[Any]:
    """Services that use it, depend on one another, or do neither. In every other round the umount fails."""
    chance, db, found = random.Random(0), where / "db", []
    waits = f"ExecStopPost=/bin/sh -c 'touch {where}/stopped; until [ -e {where}/go ]; do sleep 0.01; done'\n"
    for number in range(int((where / "rounds").read_text())):
        if not db.is_mount():
            mount(db)
        names = [f"r{number}-{index}.service" for index in range(8)]
        uses = sorted(chance.sample(names, chance.randint(1, 3)))
        needs = {name: chance.sample(names[:at], chance.randint(0, min(at, 1))) for at, name in enumerate(names)}
        fails = number % 2 == 0
        for name in names:
            unit = "".join(f"Requires={each}\nAfter={each}\n" for each in needs[name])
            place, more = (db, waits if fails else "") if name in uses else (where, "")
            text = f"[Unit]\nDefaultDependencies=no\n{unit}[Service]\nType=exec\nWorkingDirectory={place}\n{more}"
            (where / "units" / name).write_text(f"{text}ExecStart=/bin/sleep 1000\n")
        run("systemctl", "daemon-reload")
        start(*names)
        before, pid = runs(*names), late(where) if fails else 0
        code, _, wrong = command(f"--confirm={plan(db)['digest']}", db)
        found.append([uses, needs, before, code, wrong, runs(*names), db.is_mount()])
        if pid:
            end(pid)
            run("systemctl", "stop", "--", *names)
            (where / "stopped").unlink()
            (where / "go").unlink()
    return found
