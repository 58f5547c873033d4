# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds out from the running system which services use a line, and which lines therefore must not wait."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from enforcer.boot.fstab import essential, tables
from enforcer.boot.fstab.note import BootNote
from enforcer.boot.fstab.tables import EARLY_TARGET, BootLine, Dependency
from enforcer.umount.users.mount_users import starters
from enforcer.umount.users.owners import Owner, OwnerKind

_PACEMAKER = "pacemaker.service"

# The generator moves these with their lines, and takes their order before the local targets away.
_HELPERS = ("systemd-cryptsetup@", "systemd-growfs@", "systemd-pcrfs@", "systemd-quotacheck@", "quotaon@", "blockdev@")
_LOCAL_TARGETS = ("local-fs.target", "cryptsetup.target")


class UnitPropertyReader(Protocol):
    """The part of ``linux.systemd.SystemdBus`` that is needed here."""

    def get(self, unit: str, key: str, interface: str = "Unit") -> Any: ...


class ServiceUsage(NamedTuple):
    """The fields of a boot note that depend on the running services."""

    needed: Mapping[str, str]
    users: Mapping[str, Sequence[str]]
    used_early: Mapping[str, str]


def find_service_usage(
    root: Path,
    lines: Sequence[BootLine],
    owners: Mapping[str, Iterable[Owner]],
    manager: UnitPropertyReader,
    before: BootNote,
) -> ServiceUsage:
    """Find the services that use each line.

    ``owners``: the present users of each mounted line. ``before``: the last note. Raises OSError.

    A service may use a filesystem only now and then, and a shutdown stops it before the daemon. So it stays a user as
    long as it is installed. But a line stays needed only until its service is seen to run without it.
    """
    kubelet = essential.has_kubelet(root)

    @functools.cache
    def followers(unit: str) -> Sequence[str]:
        """Return the units that are ordered after this one in a boot.

        No boot has a mount without a file, or the order that Pacemaker gives its own services while they run.
        """
        is_in_boot = not unit.endswith(".mount") or manager.get(unit, "FragmentPath")
        later = (manager.get(unit, "Before") or ()) if is_in_boot else ()
        if _PACEMAKER in later and any(
            x.endswith("/50-pacemaker.conf") for x in manager.get(unit, "DropInPaths") or ()
        ):
            return [each for each in later if each != _PACEMAKER]
        return [*later]

    @functools.cache
    def is_installed(unit: str) -> bool:
        return manager.get(unit, "LoadState") == "loaded" and not manager.get(unit, "Transient")

    @functools.cache
    def may_wait(unit: str) -> bool:
        return is_installed(unit) and not essential.is_essential(unit, followers, kubelet=kubelet)

    @functools.cache
    def precedes_store(unit: str) -> bool:
        return any(essential.serves_store(x, kubelet=kubelet) for x in essential.with_followers(unit, followers))

    @functools.cache
    def precedes_network(unit: str) -> bool:
        return any(map(EARLY_TARGET.fullmatch, essential.with_followers(unit, followers)))

    @functools.cache
    def precedes_pacemaker(unit: str) -> bool:
        return before.pacemaker and _PACEMAKER in essential.with_followers(unit, followers)

    needed, users, used_early = {}, {}, {}
    for line in (line for line in lines if line.target.startswith("/")):
        now = [*owners.get(line.target, ())]
        seen = {*before.users.get(line.target, ()), *(unit for owner in now for unit in starters(owner))}
        if waiting := sorted(filter(may_wait, seen)):
            users[line.target] = waiting
        using = [owner.name for owner in now if owner.kind is OwnerKind.UNIT and owner.name.endswith(".service")]
        old = before.needed.get(line.target) or before.used_early.get(line.target, "")
        if old.endswith(".service") and is_installed(old):
            is_judged = line.target in owners and manager.get(old, "ActiveState") == "active"
            using += [old] * (not is_judged and manager.get(old, "Type", "Service") != "oneshot")
        ordered = followers(line.unit)
        if unit := next(filter(precedes_store, (*using, *ordered)), ""):
            needed[line.target] = unit
        elif unit := next(itertools.chain(filter(precedes_network, using), filter(precedes_pacemaker, ordered)), ""):
            used_early[line.target] = unit
    for line in (line for line in lines if line.disk):  # one by one, because a line that stays early moves no others
        needed |= {each.target: unit for each, unit in _early_followers([line], lines, followers).items()}
    return ServiceUsage(needed, users, {target: unit for target, unit in used_early.items() if target not in needed})


def _early_followers(
    moving: Iterable[BootLine], lines: Sequence[BootLine], before: Callable[[str], Iterable[str]]
) -> dict[BootLine, str]:
    """Name for each moving line a unit that follows it, and comes before the network.

    Such a line cannot move behind the network without an ordering cycle.
    ``before(unit)`` returns the unit's ``Before=``.
    """
    late = tables.dependents(moving, lines, Dependency.FOLLOWS)
    moved = {line.unit for line in late}
    moved |= {f"{tables.unit_name(x.target)}.automount" for x in late if "x-systemd.automount" in x.options}
    harmless: set[str] = set()

    def followers(unit: str) -> list[str]:
        return [each for each in before(unit) if each not in moved and not each.startswith(_HELPERS)]

    @functools.cache
    def is_early(unit: str) -> bool:
        found, queue = {unit}, [unit]
        for each in queue:
            if EARLY_TARGET.fullmatch(each):
                return True
            new = {*followers(each)} - found - harmless
            found |= new
            queue += new
        harmless.update(found)
        return False

    blocked = {
        line: unit for line in late for unit in followers(line.unit) if unit not in _LOCAL_TARGETS and is_early(unit)
    }
    return {line: blocked[first] for line, first in tables.dependencies(blocked, lines, Dependency.FOLLOWS).items()}
