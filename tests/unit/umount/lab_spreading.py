# SPDX-License-Identifier: GPL-2.0-or-later
"""Scenes that compare a plan with what systemd stops, played under a systemd of their own (``lab_systemd``)."""

from __future__ import annotations

import contextlib
import json
import os
import time
from pathlib import Path
from typing import Any

from lab_umount import command, plan, start
from lab_uses import mount, run

from enforcer.linux.systemd import SystemdBus
from enforcer.umount import unit_facts

PREFIX = ("t-", r"t\x2d")


def _running() -> set[str]:
    """The test's units that are active, once systemd has nothing left to do. systemctl is the witness here."""
    last = None
    while True:
        found = {each["unit"] for each in json.loads(run("systemctl", "--output=json", "--state=active"))}
        if found == last and not run("systemctl", "list-jobs", "--no-legend").strip():
            return {name for name in found if name.startswith(PREFIX) or name.endswith(r"\x2dfs.mount")}
        last = found


def _begin(where: Path, names: list[str]) -> Path:
    """Mount the filesystem, and start these units."""
    db = where / "db"
    if not db.is_mount():
        mount(db)
    _until(_unit_of(db), "active")
    run("systemctl", "start", "--", *names)
    return db


def _unit_of(place: Path) -> str:
    return run("systemd-escape", "--path", "--suffix=mount", place).strip()


def _until(unit: str, state: str) -> None:
    while run("systemctl", "show", "--value", "--property=ActiveState", "--", unit).strip() != state:
        time.sleep(0.01)


def compared(where: Path) -> dict[str, Any]:
    """The plan, and what stops if only the user of the filesystem is stopped, and it is unmounted."""
    names = json.loads((where / "start").read_text())
    db = _begin(where, names)
    before, planned = _running(), plan(db)
    run("systemctl", "stop", "t-db.service")
    run("umount", db)
    _until(_unit_of(db), "inactive")
    stopped = before - _running()
    _begin(where, names)
    again = _running()
    done = command(f"--confirm={plan(db)['digest']}", db)
    return {"plan": planned, "by systemd": sorted(stopped), "done": done, "by the plan": sorted(again - _running())}


def blocked(where: Path) -> list[list[str]]:
    """Who is in the way, for each group of units in turn."""
    found = []
    for names in json.loads((where / "start").read_text()):
        found.append(plan(_begin(where, names))["in_the_way"])
        run("systemctl", "stop", "--", *names)
        _running()
    return found


def by_the_bus(where: Path) -> list[Any]:
    """What root and a user are told. Only the bus daemon lets the user in."""
    start("dbus.service", r"t\x2dodd.service")
    found = []
    for user in (0, 65534):
        os.seteuid(user)
        with contextlib.closing(SystemdBus(60)) as systemd:
            while True:
                with contextlib.suppress(OSError):  # systemd has not joined the bus yet
                    names = systemd.active_units([r"t*.service"])
                    break
                time.sleep(0.05)
            found.append([names, systemd.get(names[0], "RequiresMountsFor"), systemd.get(names[0], "NoSuchKey")])
        os.seteuid(0)
    return found


def only_planned(where: Path) -> list[Any]:
    """Who is in the way while nothing is stopped, and the state of the units that containers name in their labels."""
    in_the_way = plan(_begin(where, json.loads((where / "start").read_text())))["in_the_way"]
    with unit_facts.open_units(Path("/"), 60) as units:
        labels = ("t-db.service", "web", "web.app", "web@.service", "@.service", "web.service")
        return [in_the_way, [units.get(label, {}).get("ActiveState") for label in labels]]
