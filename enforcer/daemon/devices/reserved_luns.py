# SPDX-License-Identifier: GPL-2.0-or-later
"""Which LUNs this node reserves, and on which of them this boot may have done so: what is older there is not ours.

The storage keeps a registration for ever, also that of a boot that died with it; the store forgets such a boot's lease
without asking the storage, which may not even be there yet. What such a boot had under way died with it, so nothing is
lost with its registration. Of this boot that cannot be said: a daemon that starts anew may find that its leases went to
another node, and its late writes are still held back by what that node finds registered here. So what was once looked
at in this boot is written down, in a directory that no boot survives and a daemon does.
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
AGAIN_S = 60.0  # until a storage is asked again that did not answer


class ReservedLuns:
    """``patterns``: names of LUNs in the settings, as ``wwn-0x5000c5*``; ``place``: a directory for what is noted."""

    def __init__(
        self,
        patterns: Sequence[str],
        place: Path,
        boot_id: str,
        *,
        volatile: bool = False,
        state_dir: Path | None = None,
        eviction: Eviction = Eviction.AUTO,
    ) -> None:
        """``volatile``: a storage may be reserved although it forgets that when it loses power."""
        self.keys = KeyNotes(place, state_dir)
        self.missed = MissedKeys(state_dir or place)
        self.place, self.volatile = place, volatile
        self.eviction = eviction
        self.masks = LunMasks(patterns)
        self._file, self._boot_id = place / FILE, boot_id
        self._over: set[str] | None = None
        self._readable = True
        self._not_before: dict[str, float] = {}

    @property
    def none(self) -> bool:
        """True if the settings want no LUN to be reserved."""
        return not self.masks

    @property
    def noted(self) -> bool:
        """True if this node may have registered something somewhere."""
        return bool(self._known() or self.keys.luns)

    def named(self, lun: str) -> bool:
        """True if the settings want the LUN with this name to be reserved. It may have others: ``lun_names``."""
        return self.masks.fit(lun)

    def due(self, lun: str) -> bool:
        """True if what is registered there by this node is of earlier boots, and should be ended now."""
        return lun not in self._known() and self._readable and time.monotonic() >= self._not_before.get(lun, 0.0)

    def may_be_ours(self, lun: str) -> bool:
        """True if this boot has registered something there, as far as is known."""
        return lun in self._known() or not self._readable

    def later(self, lun: str) -> None:
        """The storage did not answer."""
        self._not_before[lun] = time.monotonic() + AGAIN_S

    def over(self, lun: str) -> None:
        """From now on what is registered there may be ours. Raises OSError: then nothing may be registered."""
        if lun in self._known():
            return

        def append() -> None:
            with self._file.open("a") as file:
                file.write(f"\n{self._boot_id} {lun}\n")  # whatever was left of a line that did not fit

        try:
            reserve.draw_on(self._file, append)
        except OSError as error:
            what = f"cannot record its reservation in {self._file}: {error.strerror}"
            raise OSError(error.errno, what) from None
        self._known().add(lun)

    def _known(self) -> set[str]:
        if self._over is None:
            try:
                lines = self._file.read_text().splitlines()
            except FileNotFoundError:
                lines = []
            except OSError as error:
                log.error("what earlier boots have reserved is left alone: %s", error)
                lines, self._readable = [], False
            words = (line.partition(" ") for line in lines)
            self._over = {lun for boot_id, _, lun in words if boot_id == self._boot_id}
        return self._over
