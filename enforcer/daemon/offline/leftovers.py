# SPDX-License-Identifier: GPL-2.0-or-later
"""Removes what this node has left at the storage, as far as that is safe, and names the rest."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from pathlib import Path

from enforcer.daemon.offline.lun_keys import LunKeys, is_foreign
from enforcer.model.disks.resource import Device
from enforcer.model.orphaned_reservations import all_keys, holds_reservation, outlasts_keys
from enforcer.model.reservations.left_keys import LeftoverKeys, describe_leftover_keys
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.node.removals import read_removals
from enforcer.policy.lun_masks import LunMasks
from enforcer.settings import Settings
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity.all_devices import all_devices
from enforcer.storage.multipathd import MultipathdSocket
from enforcer.storage.reservations.key_notes import KeyNote, KeyNotes, withheld_paths
from enforcer.storage.reservations.keys import is_kept, is_same_node, key_of_node
from enforcer.storage.usage.process_scans import SharedProcessScan

_MAX_PARALLEL = 32  # LUNs; a silent array delays all of them only once
_MULTIPATHD_S = 8.0


class StorageLeftovers:
    """The keys and paths that this node has left behind.

    No method raises. A node that has never reserved anything sends no command to any disk.
    """

    def __init__(
        self, settings: Settings, disks: DiskAccess | None = None, multipathd: MultipathdSocket | None = None
    ) -> None:
        self.node = settings.node.name or os.uname().nodename
        self._settings = settings
        self._disks = disks or DiskAccess()
        self._multipathd = multipathd or MultipathdSocket()
        self._run_dir = Path(settings.paths.run_dir)
        self._notes = KeyNotes(self._run_dir, Path(settings.paths.state_dir))

    @cached_property
    def devices(self) -> tuple[Device, ...]:
        return all_devices(self._disks.root, self._settings)

    def keys_of(self, lun: str) -> LunKeys:
        return LunKeys(lun, self.devices, self._disks, Path(self._settings.paths.bpffs))

    def own_keys(self, lun: str, report: ReservationReport) -> set[int]:
        """Pick this node's keys, of whichever boot. The note knows one even if the settings cannot be read."""
        note = self._notes.read(lun)
        names = [key_of_node(self.node), *([note.key] if note else [])]
        return {key for key in all_keys(report) if any(is_same_node(key, name) for name in names)}

    def is_of_this_boot(self, lun: str, key: int) -> bool:
        """Return True if a key is surely this machine's.

        Any other with its name may be a clone's.
        """
        note = self._notes.read(lun)
        return note is not None and note.key == key

    def remove_keys(self, *, dry_run: bool = False) -> list[LeftoverKeys]:
        """Remove the keys that nothing needs, and return the others.

        While enforcerd runs, use ``dry_run``.
        """
        self._notes.load()
        masks = LunMasks(self._settings.lost.reservation)
        named = masks.luns_among(self.devices) if masks else set()
        with ThreadPoolExecutor(_MAX_PARALLEL) as threads:
            luns = [self.keys_of(lun) for lun in sorted(named | self._notes.luns)]
            found = threads.map(
                partial(self._remove_lun_keys, SharedProcessScan(self._disks.scan_uses), dry_run=dry_run), luns
            )
            return [left for left in found if left is not None]

    def restore_paths(self, lun: str, *, reserved: bool = False) -> Iterator[str]:
        """Give multipathd the paths that the daemon has kept out of a LUN's map, and name those that stay out.

        While the LUN is ``reserved``, a path without a key would fail the next write.
        """
        for disk in sorted(disk for each, disk in withheld_paths(self._run_dir) if each == lun):
            if reserved or not self._add_path(disk):
                when = "once the keys have gone" if reserved else "to bring it back"
                yield f"{lun}: the path {disk} stays out of its map; {when}: multipathd add path {disk}"

    def restore_devices(self, left: Collection[LeftoverKeys]) -> Iterator[str]:
        """Restore the paths of all LUNs without ``left`` keys, and name what stays cut off.

        The gate must be gone.
        """
        for lun in sorted({lun for lun, _ in withheld_paths(self._run_dir)}):
            yield from self.restore_paths(lun, reserved=any(each.lun == lun for each in left))
        for name in dict.fromkeys(removal.name for removal in read_removals(self._run_dir)):
            yield f"{name} stays cut off from its storage; end its uses, then run enforcer on or reboot this node"
        for file in sorted((self._run_dir / "read-only").glob("[0-9]*")):
            yield f"{file.name} stays read-only for a pod; after that use: blockdev --setrw /dev/block/{file.name}"
        for file in sorted((self._run_dir / "replicas").glob("[0-9]*")):
            yield f"{file.name} stays read-only for a reader; after that use: blockdev --setrw /dev/block/{file.name}"

    def _remove_lun_keys(self, scan: SharedProcessScan, keys: LunKeys, *, dry_run: bool) -> LeftoverKeys | None:
        try:
            report = keys.report()
        except OSError as error:
            return None if error.errno == errno.ENOTSUP else describe_leftover_keys(keys.lun, None, ())
        if not (own := self.own_keys(keys.lun, report)):
            return None
        use = keys.use(scan)
        note = self._notes.read(keys.lun)
        if use or _may_fence_evicted(report, own, note):
            return describe_leftover_keys(keys.lun, report, own, evicted=note.evicted if note else (), use=use)
        if dry_run and not is_foreign(report):
            return None
        try:
            report = keys.remove(own, self.node, report)
            problem = "the storage keeps it"
        except OSError as error:
            problem = error.strerror or "the storage has not answered"
        own = self.own_keys(keys.lun, report) or ({report.holder} if outlasts_keys(report, own) else set())
        return describe_leftover_keys(keys.lun, report, own, problem=problem) if own else None

    def _add_path(self, disk: str) -> bool:
        if not (self._disks.root / "sys/block" / disk).exists():
            return True  # udev announces the disk of a new login
        with contextlib.suppress(OSError):
            return asyncio.run(self._multipathd.ask(f"add path {disk}", _MULTIPATHD_S)) == "ok"
        return False


def _may_fence_evicted(report: ReservationReport, own: Collection[int], note: KeyNote | None) -> bool:
    """Return True if these keys may be all that keeps an evicted boot from writing.

    Whoever evicts takes the reservation. So while the noted key holds it alone, the note is complete. Under WEAR,
    another node may have evicted somebody since, and have left in trust of our key.
    """
    if not any(holds_reservation(report, key) for key in own):
        return False
    if note is None or note.evicted or report.type == ReservationType.WEAR:
        return True
    return report.holder != note.key or any(map(is_kept, own))
