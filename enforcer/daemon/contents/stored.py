# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the verdicts on compared disks, so that a boot needs neither the store nor the other nodes to know them."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from enforcer.daemon.contents.compared_disk import Record
from enforcer.linux.files import atomic_file

log = logging.getLogger(__name__)


class RecordFile:
    """Not for the loop."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self) -> list[Record] | None:
        """Return None if there is no file. A damaged one holds no verdict, so each disk is compared anew."""
        try:
            return [*map(_record, json.loads(self._path.read_bytes())["disks"])]
        except FileNotFoundError:
            return None
        except (OSError, ValueError, LookupError, TypeError) as error:
            log.error("%s cannot be read (%s), so disks without an identity need the store once", self._path, error)
            return []

    def write(self, records: Iterable[Record]) -> None:
        """Raises OSError."""
        body = {"schema": 1, "disks": [*map(asdict, records)]}
        atomic_file.write(self._path, json.dumps(body, sort_keys=True) + "\n", durable=True)


def _record(fields: dict[str, Any]) -> Record:
    id_, lun, place, uuids, name = (str(fields[key]) for key in ("id", "lun", "place", "uuids", "name"))
    claimed, contested, followed, drbd = (fields[x] is True for x in ("claimed", "contested", "followed", "below_drbd"))
    sharers, copies = (tuple(map(str, fields[key])) for key in ("sharers", "copies"))
    labels, lines, former = (tuple(map(str, fields.get(key, ()))) for key in ("labels", "lines", "former"))
    signs = labels, lines, former, str(fields.get("boot", ""))
    return Record(id_, lun, place, uuids, name, claimed, contested, followed, drbd, sharers, copies, *signs)
