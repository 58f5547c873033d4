# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds out from the running system which services use a line, and which lines therefore must not wait."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from enforcer._next_boot import essential
from enforcer._next_boot.cycles import early_followers
from enforcer._next_boot.note import Note
from enforcer._next_boot.tables import Line
from enforcer.uses.mount_users import starters
from enforcer.uses.owners import Kind, Owner


class Manager(Protocol):
    """The part of ``linux.systemd.Systemd`` that is needed here."""

    def get(self, unit: str, key: str) -> Any: ...


class Services(NamedTuple):
    """The fields ``needed`` and ``users`` of a note, as far as services decide them."""

    needed: Mapping[str, str]
    users: Mapping[str, Sequence[str]]


def find(
    root: Path, lines: Sequence[Line], owners: Mapping[str, Iterable[Owner]], manager: Manager, before: Note
) -> Services:
    """``owners``: the present users of each mounted line. Raises OSError.

    A service may use a filesystem only now and then, and a shutdown stops it before the daemon. So it stays a user as
    long as it is installed. But a line stays needed only until its service is seen to run without it.
    """
    kubelet = essential.has_kubelet(root)

    @functools.cache
    def followers(unit: str) -> Sequence[str]:
        """A mount without a file was made at run time, and is in no boot."""
        is_in_boot = not unit.endswith(".mount") or manager.get(unit, "FragmentPath")
        return (manager.get(unit, "Before") or ()) if is_in_boot else ()

    @functools.cache
    def is_installed(unit: str) -> bool:
        return manager.get(unit, "LoadState") == "loaded" and not manager.get(unit, "Transient")

    @functools.cache
    def may_wait(unit: str) -> bool:
        return is_installed(unit) and not essential.is_essential(unit, followers, kubelet=kubelet)

    needed, users = {}, {}
    for line in (line for line in lines if line.target.startswith("/")):
        now = [*owners.get(line.target, ())]
        seen = {*before.users.get(line.target, ()), *(unit for owner in now for unit in starters(owner))}
        if waiting := sorted(filter(may_wait, seen)):
            users[line.target] = waiting
        units = [*(owner.name for owner in now if owner.kind is Kind.UNIT), *followers(line.unit)]
        if (old := before.needed.get(line.target, "")).endswith(".service") and is_installed(old):
            units += [old] * (line.target not in owners or manager.get(old, "ActiveState") != "active")
        if unit := next((each for each in units if essential.serves_store(each, kubelet=kubelet)), ""):
            needed[line.target] = unit
    for line in (line for line in lines if line.disk):  # one by one, because a line that stays early moves no others
        needed |= {each.target: unit for each, unit in early_followers([line], lines, followers).items()}
    return Services(needed, users)
