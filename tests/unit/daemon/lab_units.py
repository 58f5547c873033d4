# SPDX-License-Identifier: GPL-2.0-or-later
"""Scenes for a real systemd with the shipped units and the real programs. Only the gate is no kernel's."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from lab_waiting import wait_for

ROOT = Path(__file__).resolve().parents[3]
SHIPPED = ROOT / "tools/shipped/systemd"
DAEMON, KEEPER, REVOKER = ALL = "enforcerd", "enforcer-keeper", "enforcer-revoker"
RUN, VAR = Path("/run/small/run"), Path("/run/small/var")
_KEPT = re.compile(r"\[Unit|\[Service|Default|Ignore|StartLimit|Type|Notify|Exec|Restart|Timeout|Watchdog|KillMode")
_SETTINGS = f"""
[node]
name = "node-1"
[keeper]
progress_timeout = "1s"
[paths]
run_dir = "{RUN}/enforcer"
state_dir = "{VAR}/state"
log_dir = "{VAR}/log"
bpffs = "/run/no-gate"
policy_dirs = ["{ROOT}/policy", "{RUN}/policy.d"]
"""
# Stands for the interpreter, and can be held before it begins.
_PYTHON = """#!/bin/sh
touch {where}/begun
while [ -e {where}/hold ]; do sleep 0.02; done
[ "$2" = -m ] || exit 0
[ "$3" != enforcer.install.reloading ] || PYTHONPATH={path} exec {python} -m "$3" --config {where}/enforcer.toml $4 $5
PYTHONPATH={path} exec {python} -c 'import lab_units; lab_units.program()' "$3" {where}
"""


def units(where: Path, more: str = "") -> dict[str, str]:
    """The lines of the shipped units that decide on a start, and their files. ``more``: for the daemon's."""
    (where / "bin").mkdir()
    (where / "root/sys/dev/block").mkdir(parents=True)
    path = ":".join(map(str, (ROOT, ROOT / "tests/unit", Path(__file__).parent)))
    (where / "bin/python3").write_text(_PYTHON.format(where=where, path=path, python=sys.executable))
    (where / "bin/python3").chmod(0o755)
    start = (SHIPPED / "start").read_text().replace("@PREFIX@", str(where))
    (where / "start").write_text(start.replace("/etc/enforcer", str(where)))
    (where / "enforcer.toml").write_text(_SETTINGS)
    made = {}
    for name in ALL:
        lines = filter(_KEPT.match, (SHIPPED / f"{name}.service").read_text().splitlines())
        text = "\n".join(lines).replace("/usr/lib/enforcer", str(where))
        made[f"{name}.service"] = f"{text}\nStandardError=append:{where}/{name}.log\n{more if name == DAEMON else ''}\n"
    made["never-ready.service"] = (
        f"[Unit]\nDefaultDependencies=no\n[Service]\nType=notify\nExecStart=sleep infinity\n{more}\n"
    )
    return made


def program() -> None:
    """Run one of the programs, which then reaches neither the disks nor the reset of this machine."""
    name, where = sys.argv[1], Path(sys.argv[2])
    main: Any = importlib.import_module(name)
    main.SYSRQ = main.KMSG = os.devnull
    if "daemon" in name:
        main._start = functools.partial(_start_without_kernel, where, main._start)
        if (where / "impatient").exists():
            importlib.import_module("enforcer.daemon.starting").EXTEND_S = 1
    if (where / "hup").exists():
        _hang_up_when_read(where / "enforcer.toml")
    sys.exit(main.main(["--config", str(where / "enforcer.toml")]))


def _hang_up_when_read(file: Path) -> None:
    once = [signal.SIGHUP]

    def hear(event: str, about: tuple[object, ...]) -> None:
        if event == "open" and str(about[0]) == str(file) and once:
            signal.raise_signal(once.pop())

    sys.addaudithook(hear)


def _start_without_kernel(where: Path, start: Callable[..., int], *arguments: object) -> int:
    """Replace the gate while the start is watched: these imports take most of its time, as the daemon's own do."""
    from enforcer.daemon import signals
    from enforcer.kernel import prerequisites
    from tools.rig.gate import FakeGate

    @contextlib.asynccontextmanager
    async def in_force(*_: object, **__: object) -> AsyncIterator[object]:
        await asyncio.to_thread(wait_for, lambda: not (where / "loading").exists())
        async with FakeGate().in_force() as gate:
            yield gate

    prerequisites.require = lambda: None
    signals.open_gate, signals.StartOptions = in_force, functools.partial(signals.StartOptions, root=where / "root")
    if (where / "impatient").exists():
        signals.HUNG_S = 1
    return start(*arguments)


def systemctl(*words: str) -> str:
    return subprocess.run(["systemctl", *words], capture_output=True, text=True, check=False).stdout.strip()


def show(unit: str, key: str) -> str:
    return systemctl("show", "--value", "-p", key, unit)


def said(where: Path, unit: str) -> str:
    file = where / f"{unit}.log"
    return file.read_text() if file.exists() else ""


def status(*more: str) -> str:
    words = [sys.executable, "-m", "enforcer.cli.main", "--socket", f"{RUN}/enforcer/control.sock", "status", *more]
    return subprocess.run(words, capture_output=True, text=True, cwd=ROOT, check=False).stdout


def _mount() -> None:
    for place in RUN, VAR:
        place.mkdir(parents=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2M,nr_inodes=200", "small", place], check=True)


def _take_room(place: Path, how: str) -> None:
    if how == "read-only":
        subprocess.run(["mount", "-o", "remount,ro", place], check=True)
        return
    with contextlib.suppress(OSError):
        for number in itertools.count():
            (place / f"filler{number}").write_bytes(bytes(4 << 20 if how == "full" else 0))


def _make_room(place: Path) -> None:
    subprocess.run(["mount", "-o", "remount,rw", place], check=True)
    for file in place.glob("filler*"):
        file.unlink()


def _beat_ns() -> int:
    with contextlib.suppress(FileNotFoundError):
        return int(json.loads((RUN / "enforcer/revoker.json").read_text())["beat_ns"])
    return 0


def _beats(count: int) -> None:
    for _ in range(count):
        last_ns = _beat_ns()
        wait_for(lambda before_ns=last_ns: _beat_ns() > before_ns)


def _serve() -> bool:
    return show(DAEMON, "SubState") == "running" and (RUN / "enforcer/keeper.lock").exists() and _beat_ns() > 0


def slow_start(where: Path) -> list[str]:
    _mount()
    (where / "loading").touch()
    systemctl("start", "--no-block", DAEMON)
    wait_for((RUN / "enforcer/starting.json").exists)
    systemctl("start", "never-ready")  # it has the same limit, and has begun later
    (where / "loading").unlink()
    systemctl("start", DAEMON)
    return [show("never-ready", "Result"), show(DAEMON, "SubState"), show(DAEMON, "NRestarts")]


def hung_start(where: Path) -> str:
    _mount()
    (where / "loading").touch()
    (where / "impatient").touch()
    systemctl("start", DAEMON)
    return show(DAEMON, "Result")


def hung_daemon(where: Path) -> str:
    _mount()
    (where / "impatient").touch()
    systemctl("start", DAEMON)
    if pid := int(show(DAEMON, "MainPID")):
        wait_for(lambda: show(DAEMON, "WatchdogUSec") == "2s")
        os.kill(pid, signal.SIGSTOP)
    wait_for(lambda: show(DAEMON, "SubState") == "failed")
    return f"{show(DAEMON, 'Result')} {show(DAEMON, 'ExecMainStatus')}"


def ready_daemons(where: Path) -> dict[str, int]:
    """The nice value of each, once it has locked its memory."""
    _mount()
    systemctl("start", *ALL)
    wait_for(_serve)
    pids = {unit: int(show(unit, "MainPID")) for unit in ALL}
    for pid in pids.values():
        wait_for(lambda pid=pid: re.search(r"VmLck:\s+[1-9]", Path(f"/proc/{pid}/status").read_text()))
    return {unit: os.getpriority(os.PRIO_PROCESS, pid) for unit, pid in pids.items()}


def reloads(where: Path) -> dict[str, object]:
    _mount()
    (where / "hup").touch()
    for unit in ALL:
        (where / "hold").touch()
        (where / "begun").unlink(missing_ok=True)
        systemctl("start", *(["--no-block"] if unit == DAEMON else []), unit)
        if unit == KEEPER:
            systemctl("reload", unit)
        wait_for((where / "begun").exists)
        systemctl("kill", "--kill-who=main", "--signal=HUP", unit)
        (where / "hold").unlink()
        wait_for(
            {DAEMON: lambda: "ready" in said(where, DAEMON), KEEPER: lambda: said(where, KEEPER)}.get(unit, _beat_ns)
        )
    systemctl("reload", KEEPER)
    wait_for(lambda: said(where, KEEPER).count("reload: ") == 2)
    return {"restarts": [show(unit, "NRestarts") for unit in ALL], "status": status("-v")}


def wrong_reloads(where: Path) -> dict[str, object]:
    """For each edit: whether the reloads of daemon and keeper succeed, and what ``status`` says of the files."""

    def reload() -> list[object]:
        codes = [subprocess.run(["systemctl", "reload", unit], check=False).returncode for unit in (DAEMON, KEEPER)]
        return [*(not code for code in codes), json.loads(status("--json"))["files"]["mistakes"]]

    _mount()
    systemctl("start", *ALL)
    wait_for(_serve)
    pids = [show(unit, "MainPID") for unit in ALL]
    policy = RUN / "policy.d/20-site.toml"
    policy.parent.mkdir()
    policy.write_text('[defaults]\nimplicit = "private-word"\n')
    policy.chmod(0o600)
    seen: dict[str, object] = {"policy": reload()}
    policy.unlink()
    (where / "enforcer.toml").write_text("[store\n")
    seen["settings"] = reload()
    (where / "enforcer.toml").write_text(_SETTINGS)
    seen["mended"] = reload()
    seen["go on"] = pids == [show(unit, "MainPID") for unit in ALL] and show(DAEMON, "SubState") == "running"
    return seen


def no_room(where: Path) -> dict[str, object]:
    """All three start without room, and serve once there is some."""
    name, how = (where / "case").read_text().split()
    place = RUN if name == "run" else VAR
    _mount()
    _take_room(place, how)
    systemctl("start", "--no-block", *ALL)
    if place == RUN:
        wait_for(lambda: all(said(where, unit) for unit in ALL))
        time.sleep(1.5)  # a unit that restarts has then said it again
    else:
        wait_for(_serve)
        _beats(12)
    meanwhile = {"said": {unit: said(where, unit) for unit in ALL}, "status": status("--json")}
    _make_room(place)
    wait_for(_serve)
    wait_for(lambda: json.loads(status("--json"))["store"]["reachable"])
    return meanwhile


def room_runs_out(where: Path) -> dict[str, object]:
    """The revoker goes on giving signs of life, so the keeper does not end it."""
    how = (where / "case").read_text()
    _mount()
    systemctl("start", *ALL)
    wait_for(_serve)
    _beats(1)
    for place in RUN, VAR:
        _take_room(place, how)
    for _ in range(12):  # their records are more than the last page of the audit log holds
        systemctl("reload", DAEMON)
        _beats(1)
    restarts = [show(unit, "NRestarts") for unit in ALL]
    systemctl("stop", *ALL)
    return {"said": {unit: said(where, unit) for unit in ALL}, "restarts": restarts}


def cut_set_later(where: Path) -> dict[str, object]:
    """Nobody starts the revoker by its name. The programs are held before they read the settings."""
    _mount()
    (where / "hold").touch()
    systemctl("start", "--no-block", DAEMON)
    wait_for(lambda: show(KEEPER, "SubState") == "running" and show(DAEMON, "SubState") == "start")
    without_cut = show(REVOKER, "ActiveState")
    (where / "enforcer.toml").write_text('[lost]\ncut = "3s"\n')
    systemctl("restart", KEEPER)
    wait_for(lambda: show(REVOKER, "SubState") == "running")
    pids = [show(unit, "MainPID") for unit in (KEEPER, REVOKER)]
    systemctl("stop", DAEMON)
    spared = pids == [show(unit, "MainPID") for unit in (KEEPER, REVOKER)]
    systemctl("stop", REVOKER)
    systemctl("start", "--no-block", DAEMON)
    wait_for(lambda: show(REVOKER, "SubState") == "running")
    (where / "units/other.target").write_text("[Unit]\nAllowIsolate=yes\nDefaultDependencies=no\nWants=scene.service\n")
    systemctl("isolate", "other.target")
    wait_for(lambda: show(KEEPER, "ActiveState") == "inactive")
    return {"without cut": without_cut, "spared": spared, "after isolate": show(REVOKER, "ActiveState")}
