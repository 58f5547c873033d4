# SPDX-License-Identifier: GPL-2.0-or-later
"""Proof that an earlier boot ran on this very machine, and so is over.

A name proves nothing, because a clone or a replacement has the same. The state directory alone proves nothing either,
because a clone carries a copy of it. So each boot is written down with the identity of its hardware.

The restored backup of a virtual machine has that identity too. Only a count can detect it (``etcd/boot_counts.py``).
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.linux.files.late_writes import LateWrites
from enforcer.linux.hardware import hardware_identity
from enforcer.model.lease import Holder

log = logging.getLogger(__name__)
FILE = "boots.json"  # in state_dir
COUNTS_FILE = "boot-counts.json"  # beside it, because older versions drop what they do not know from that file
MAX_BOOTS = 100


@dataclass(frozen=True, slots=True)
class BootRecord:
    """One boot under one name. ``hardware``: the identity of its machine, "" if that has none."""

    boot_id: str
    node: str
    hardware: str


def on_this_machine(known: Iterable[BootRecord], now: BootRecord) -> list[BootRecord]:
    """Select the boots that are proven to have run where ``now`` runs."""
    return [boot for boot in known if boot.boot_id == now.boot_id or (now.hardware and boot.hardware == now.hardware)]


class Machine:
    """This machine, and the boots that its state directory knows."""

    def __init__(self, me: Holder, state_dir: Path, root: Path = Path("/")) -> None:
        """Read the known boots. Raises nothing: a file that cannot be read proves nothing."""
        hardware = ""
        with contextlib.suppress(PermissionError):
            hardware = hardware_identity(root)
        self._path, self._current = state_dir / FILE, BootRecord(me.boot_id, me.node, hardware)
        self._known, self._late = self._read(), LateWrites()
        ours = on_this_machine(self._known, self._current)
        after = tuple(dict.fromkeys(b.boot_id for b in ours if b.boot_id != me.boot_id))
        counts: dict[str, int] = {}
        try:
            counts = _read_counts(state_dir) if after else {}
        except OSError as error:
            log.error("leases of earlier boots may stay stranded: %s", error)
        #: This node, with the earlier boots that it proves to be over.
        self.holder = replace(me, after=after, counts=tuple(counts.items()))
        #: (name, boot id) of each boot of this machine under another name.
        self.former_names = frozenset((boot.node, boot.boot_id) for boot in ours if boot.node != me.node)

    def record_boot(self) -> None:
        """Save this boot, so that a power cut does not lose it. After a failure, that is done later."""
        if self._known[:1] == [self._current]:
            return
        boots = list(dict.fromkeys([self._current, *self._known]))[:MAX_BOOTS]
        text = json.dumps({"version": 1, "boots": [*map(asdict, boots)]}) + "\n"
        try:
            self._late.attempt(self._path, lambda: atomic_file.write(self._path, text, durable=True))
        except OSError as error:
            log.error("%s cannot be written yet (%s): a crash would strand this boot's leases", self._path, error)

    def _read(self) -> list[BootRecord]:
        """Read the known boots, the newest first."""
        try:
            boots = json.loads(self._path.read_bytes())["boots"]
            return [BootRecord(str(each["boot_id"]), str(each["node"]), str(each["hardware"])) for each in boots]
        except (FileNotFoundError, NotADirectoryError):
            return []
        except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
            log.error("%s cannot be read (%s): leases of earlier boots stay stranded", self._path, error)
            return []


def write_count(state_dir: Path, boot_id: str, count: int) -> None:
    """Write a boot's count so that it survives a power cut. Raises OSError.

    Those of earlier boots stay, because a restored etcd may have their records again.
    """
    earlier = [each for each in _read_counts(state_dir).items() if each[0] != boot_id]
    counts = dict([(boot_id, count), *earlier][:MAX_BOOTS])
    atomic_file.write(state_dir / COUNTS_FILE, json.dumps({"version": 1, "counts": counts}) + "\n", durable=True)


def _read_counts(state_dir: Path) -> dict[str, int]:
    """Read the counts by boot id, the newest first. A damaged file has none. Raises OSError."""
    path = state_dir / COUNTS_FILE
    try:
        return {boot_id: int(count) for boot_id, count in json.loads(path.read_bytes())["counts"].items()}
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        log.error("%s is damaged (%s): leases of earlier boots may stay stranded", path, error)
        return {}
