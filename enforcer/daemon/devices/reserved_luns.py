# SPDX-License-Identifier: GPL-2.0-or-later
"""The LUNs that this node reserves, and those on which this boot may have registered.

The storage keeps a registration forever, even that of a dead boot. The store forgets such a boot's lease without asking
the storage, which may not even be there yet. That boot's writes died with it, so nothing is lost with its registration.

This boot is different: a restarted daemon may find that its leases went to another node, and its late writes are still
held back by what that node finds registered here. So each LUN that was once checked in this boot is recorded, in a
directory that survives a daemon but not a boot.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from pathlib import Path

from enforcer.linux.files import reserve
from enforcer.policy.lun_masks import LunMasks
from enforcer.settings.eviction import Eviction
from enforcer.storage.reservations.key_notes import KeyNotes
from enforcer.storage.reservations.missed_keys import MissedKeys

log = logging.getLogger(__name__)
FILE = "reserved-luns"  # a line each: boot id, name of the LUN
RETRY_S = 60.0  # until a storage is asked again that did not answer


class ReservedLuns:
    """The LUNs to reserve, and this boot's record of them.

    ``patterns`` are names of LUNs in the settings, such as ``wwn-0x5000c5*``. ``directory`` holds the record.
    """

    def __init__(
        self,
        patterns: Sequence[str],
        directory: Path,
        boot_id: str,
        *,
        volatile: bool = False,
        state_dir: Path | None = None,
        eviction: Eviction = Eviction.AUTO,
    ) -> None:
        """Set up the record.

        With ``volatile``, a storage may be reserved although it forgets that when it loses power.
        """
        self.keys = KeyNotes(directory, state_dir)
        self.missed = MissedKeys(state_dir or directory)
        self.directory, self.volatile = directory, volatile
        self.eviction = eviction
        self.masks = LunMasks(patterns)
        self._file, self._boot_id = directory / FILE, boot_id
        self._recorded: set[str] | None = None
        self._readable = True
        self._not_before: dict[str, float] = {}

    @property
    def is_empty(self) -> bool:
        """True if the settings want no LUN to be reserved."""
        return not self.masks

    @property
    def may_have_registered(self) -> bool:
        """True if this node may have registered something somewhere."""
        return bool(self._load() or self.keys.luns)

    def is_configured(self, lun: str) -> bool:
        """True if the settings want the LUN with this name reserved. It may have others: ``lun_names``."""
        return self.masks.matches(lun)

    def is_cleanup_due(self, lun: str) -> bool:
        """True if what is registered there by this node is of earlier boots, and should be ended now."""
        return lun not in self._load() and self._readable and time.monotonic() >= self._not_before.get(lun, 0.0)

    def may_be_ours(self, lun: str) -> bool:
        """True if this boot has registered something there, as far as is known."""
        return lun in self._load() or not self._readable

    def postpone_cleanup(self, lun: str) -> None:
        """Postpone the cleanup of a LUN whose storage did not answer."""
        self._not_before[lun] = time.monotonic() + RETRY_S

    def record_in_this_boot(self, lun: str) -> None:
        """Record that registrations on this LUN may be of this boot from now on.

        It raises OSError, and then nothing may be registered.
        """
        if lun in self._load():
            return

        def append() -> None:
            with self._file.open("a") as file:
                file.write(f"\n{self._boot_id} {lun}\n")  # whatever was left of a line that did not fit

        try:
            reserve.call_with_reserve(self._file, append)
        except OSError as error:
            message = f"cannot record its reservation in {self._file}: {error.strerror}"
            raise OSError(error.errno, message) from None
        self._load().add(lun)

    def _load(self) -> set[str]:
        if self._recorded is None:
            try:
                lines = self._file.read_text().splitlines()
            except FileNotFoundError:
                lines = []
            except OSError as error:
                log.error("what earlier boots have reserved is left alone: %s", error)
                lines, self._readable = [], False
            words = (line.partition(" ") for line in lines)
            self._recorded = {lun for boot_id, _, lun in words if boot_id == self._boot_id}
        return self._recorded
