# SPDX-License-Identifier: GPL-2.0-or-later
"""Chooses the services that get one more start after a late mount."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol
from xml.etree import ElementTree

from enforcer.boot.fstab.tables import EARLY_TARGET
from enforcer.linux.systemd import IDLE, PULLS_IN

_CIB = "var/lib/pacemaker/cib/cib.xml"
_CLUSTER_SERVICES = re.compile(r"(pacemaker|corosync|sbd)([-_@].*)?\.service")
_BOOT_TARGETS = frozenset({"multi-user.target", "graphical.target", "default.target"})
_REQUIRES = ("Requires", "BindsTo")


class UnitReader(Protocol):
    """The queries of ``linux.systemd.SystemdBus`` that are needed here."""

    def failed_units(self, masks: Sequence[str]) -> list[str]: ...

    def get(self, unit: str, key: str) -> Any: ...


class FailedServices:
    """A snapshot of the failed services.

    Methods raise OSError.
    """

    def __init__(self, units: UnitReader, root: Path) -> None:
        self._units, self._root = units, root
        self._get = functools.cache(units.get)

    def since(self, microseconds: int) -> list[str]:
        """List the enabled services that have failed since then, and those that never started because of them."""
        failed = self._units.failed_units(["*.service"])
        found = [unit for unit in failed if self._get(unit, "InactiveEnterTimestampMonotonic") >= microseconds]
        for unit in found:
            for user in self._all(unit, ("RequiredBy", "BoundBy")):
                if user not in found and self._is_idle(user) and not self._get(user, "ConditionTimestampMonotonic"):
                    found.append(user)
        # Ours do not use a mount point, and have their own rules for another try.
        return [x for x in found if x.endswith(".service") and not x.startswith("enforcer") and self._is_enabled(x)]

    def obstacle(self, service: str) -> str:
        """Return why a service must not be started, or "" if it may."""
        for unit in self._started_with(service, PULLS_IN):
            if _CLUSTER_SERVICES.fullmatch(unit) or self._is_resource(unit):
                return f"{unit} belongs to the cluster manager"
        # The start drops each stop that only a wanted unit asks for (--job-mode=fail).
        for unit in self._started_with(service, _REQUIRES):
            for other in self._all(unit, ("Conflicts", "ConflictedBy")):
                if not self._is_idle(other):
                    return f"that would stop {other}"
        return ""

    def _all(self, unit: str, keys: Sequence[str]) -> list[str]:
        return [each for key in keys for each in self._get(unit, key) or ()]

    def _is_idle(self, unit: str) -> bool:
        return self._get(unit, "ActiveState") in IDLE

    def _is_enabled(self, unit: str) -> bool:
        """Return True if a unit is enabled.

        A generator enables its units without a link in /etc, as for Podman and the scripts of SysV.
        """
        state = self._get(unit, "UnitFileState")
        if state == "generated":
            return not _BOOT_TARGETS.isdisjoint(self._all(unit, ("WantedBy", "RequiredBy")))
        return state in ("enabled", "enabled-runtime")

    def _started_with(self, service: str, keys: Sequence[str]) -> Iterator[str]:
        """Yield the idle units that a start pulls in. systemd also follows the dependencies of active ones.

        The early targets are left out. Every start pulls them in, and their units would cost a thousand questions.
        """
        found = [service]
        for unit in found:
            found += sorted(x for x in {*self._all(unit, keys)} if x not in found and not EARLY_TARGET.fullmatch(x))
        return filter(self._is_idle, found)

    def _is_resource(self, unit: str) -> bool:
        """Return True if a unit is a resource of Pacemaker.

        A remote node has no CIB, but Pacemaker leaves a drop-in beside each unit that it has started.
        """
        if (self._root / f"run/systemd/system/{unit}.d/50-pacemaker.conf").exists():
            return True
        return not self._resources.isdisjoint((unit, *self._all(unit, ("Names",))))

    @functools.cached_property
    def _resources(self) -> set[str]:
        """The units that the CIB names.

        It reads the copy on the disk, because Pacemaker may not run yet.
        """
        try:
            elements = ElementTree.parse(self._root / _CIB).iterfind("configuration/resources//*[@class]")
        except FileNotFoundError:
            return set()
        except ElementTree.ParseError as error:
            raise OSError(f"cannot tell Pacemaker's resources: /{_CIB}: {error}") from None
        names = (each.get("type", "") for each in elements if each.get("class") in ("systemd", "service", "lsb"))
        return {name + ending for name in names for ending in ("", ".service")}
