# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``veto-clear``: pass over the marks on a disk, because the machine that has left them is off."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from enforcer.model.errors import EnforcerError, UsageError
from enforcer.model.resource import ResourceId
from enforcer.storage.vetoes.marks import Mark
from enforcer.workflow.disks.clean_releases import CleanReleases
from enforcer.workflow.disks.veto_checks import Vetoes


class VetoVerb:
    """``notice(kind, sentence, facts)`` writes to the audit log."""

    def __init__(
        self,
        cleans: CleanReleases,
        notice: Callable[[str, str, Mapping[str, object]], None],
        vetoes: Vetoes | None = None,
    ) -> None:
        self._cleans, self._notice = cleans, notice
        self._vetoes = vetoes

    async def clear(self, request: Mapping[str, object]) -> dict[str, object]:
        """Delete the records of the resources that the request names, and excuse their marks.

        An answer with ``wait_s`` says that a mark must first stand still for so long. Then the client asks again.
        """
        names = request.get("resources")
        if not isinstance(names, list) or not names or not all(isinstance(name, str) and name for name in names):
            raise UsageError("a device with a lease is needed", hint="enforcer veto clear DEVICE")
        resources = [*map(ResourceId.parse, names)]
        cleared = await self._cleans.clear(resources)
        if cleared:
            sentence = f"the record of the last clean umount of {', '.join(names)} is cleared"
            self._notice("veto-clear", sentence, {"resources": names})
        marks, wait_s = list[Mark](), 0.0
        try:
            if self._vetoes is not None:
                marks, wait_s = await self._vetoes.clear(resources)
        except EnforcerError:
            if not cleared:  # a record needs no disk
                raise
        answer: dict[str, object] = {"resources": names, "cleared": cleared or bool(marks and not wait_s)}
        if not marks:
            return answer
        says = list(dict.fromkeys(mark.says for mark in marks))
        if wait_s:
            return answer | {"marks": says, "wait_s": wait_s}
        self._notice(
            "veto-clear", f"{', '.join(names)} may be used in spite of {'; '.join(says)}", {"resources": names}
        )
        return answer | {"marks": says}
