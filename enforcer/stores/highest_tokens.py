# SPDX-License-Identifier: GPL-2.0-or-later
"""The highest token ever seen, by LUN, in a file that outlives the daemon and the boot.

An external store may be restored from a backup or recreated. Its tokens then begin again below those that storage
and nodes know already, and a holder of one of them is nobody's exclusive holder. So what was seen is put on disk
before a grant is reported to anybody, and a store that falls behind it is not trusted. That does not end when
it has caught up by counting on, but only when somebody who knows what happened removes the file.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from shlex import quote

from enforcer.linux.files import atomic_file
from enforcer.util.errors import StoreUnavailable

VERSION = 1


class HighestTokens:
    """The file of the highest tokens. It is not for two processes; only one enforcerd runs."""

    def __init__(self, path: Path, cluster: str) -> None:
        self.path = path
        self.known: Mapping[str, int] = {}  # replaced, never changed: who holds it has what was known then
        self.rollback_reason = ""  # the message that reported that the store has forgotten grants
        self._cluster = cluster
        self._saved: tuple[Mapping[str, int], str] = ({}, "")
        self._saving = asyncio.Lock()

    def load(self) -> None:
        """Read the file.

        Raises StoreUnavailable for one that exists and cannot be used: nothing is forgotten silently.
        """
        try:
            body = json.loads(self.path.read_bytes())
            if body["version"] != VERSION:
                raise ValueError(f"version {body['version']}")
            same = body["cluster"] == self._cluster  # tokens of another cluster say nothing
            known, set_back = (body["highest"], body["set_back"]) if same else ({}, "")
            if not isinstance(set_back, str) or not all(type(token) is int and token > 0 for token in known.values()):
                raise ValueError("an invalid token")
        except FileNotFoundError:
            known, set_back = {}, ""
        except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise StoreUnavailable(
                f"cannot read the highest tokens seen from {self.path}: {error}", hint=self.remedy
            ) from None
        self.known, self.rollback_reason = self._saved = known, set_back

    @property
    def remedy(self) -> str:
        """The remedy for an administrator who knows that the tokens did start again."""
        return f"end all guarded uses of this node, rm {quote(str(self.path))}, restart enforcerd"

    async def raise_to(self, seen: Mapping[str, int]) -> None:
        """Record the tokens that are higher than before, and return when they are on disk.

        Raises StoreUnavailable.
        """
        higher = {lun: token for lun, token in seen.items() if token > self.known.get(lun, 0)}
        if higher:
            self.known = {**self.known, **higher}
        async with self._saving:
            now = (self.known, self.rollback_reason)
            if now == self._saved:
                return
            try:
                await asyncio.to_thread(self._save, *now)
            except OSError as error:
                message = f"cannot write the highest tokens seen to {self.path}: {error.strerror}"
                raise StoreUnavailable(
                    message, hint="free space on its filesystem, or check that root may write"
                ) from None
            self._saved = now

    async def record_rollback(self, reason: str) -> None:
        """Record that the store has lost grants, so that it is not trusted any more.

        Raises StoreUnavailable.
        """
        self.rollback_reason = self.rollback_reason or reason
        await self.raise_to({})

    def _save(self, known: Mapping[str, int], set_back: str) -> None:
        about = {"version": VERSION, "cluster": self._cluster, "set_back": set_back}
        body = json.dumps({**about, "highest": known}, sort_keys=True)
        atomic_file.write(self.path, body + "\n", mode=0o600, durable=True)
