# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``veto-clear``: pass over the marks on a disk, because the machine that has left them is off."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from enforcer.daemon.checks.clean_releases import CleanReleases
from enforcer.daemon.checks.marks import MarkChecker
from enforcer.model.disks.resource import ResourceId
from enforcer.util.errors import EnforcerError, UsageError


class VetoVerb:
    """Handler of the verb ``veto-clear``.

    ``notice(kind, sentence, facts)`` writes to the audit log.
    """

    def __init__(
        self,
        cleans: CleanReleases,
        notice: Callable[[str, str, Mapping[str, object]], None],
        mark_checker: MarkChecker,
    ) -> None:
        self._clean_releases, self._notice = cleans, notice
        self._mark_checker = mark_checker

    async def clear(self, request: Mapping[str, object]) -> dict[str, object]:
        """Delete the records of the resources that the request names, and excuse their marks.

        An answer with ``wait_s`` says that a mark must first stand still for so long. Then the client asks again.
        """
        names = request.get("resources")
        if not isinstance(names, list) or not names or not all(isinstance(name, str) and name for name in names):
            raise UsageError("a device with a lease is needed", hint="enforcer veto clear DEVICE")
        resources = [*map(ResourceId.parse, names)]
        try:
            marks, wait_s = await self._mark_checker.clear(resources)
        except EnforcerError:
            if not await self._delete_records(names, resources):  # a record needs no disk
                raise
            return {"resources": names, "cleared": True}
        descriptions = list(dict.fromkeys(mark.description for mark in marks))
        if wait_s:  # the owner may be alive, so the records stay
            return {"resources": names, "cleared": False, "marks": descriptions, "wait_s": wait_s}
        if marks:
            message = f"{', '.join(names)} may be used in spite of {'; '.join(descriptions)}"
            self._notice("veto-clear", message, {"resources": names})
        deleted = await self._delete_records(names, resources)
        answer: dict[str, object] = {"resources": names, "cleared": deleted or bool(marks)}
        return answer | {"marks": descriptions} if marks else answer

    async def _delete_records(self, names: list[str], resources: list[ResourceId]) -> bool:
        """Delete the records of clean umounts. Returns False if there was none."""
        deleted = await self._clean_releases.clear(resources)
        if deleted:
            message = f"the record of the last clean umount of {', '.join(names)} is cleared"
            self._notice("veto-clear", message, {"resources": names})
        return deleted
