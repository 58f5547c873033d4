# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the verdicts on compared disks, so that a boot needs neither the store nor the other nodes to know them."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from enforcer.daemon.contents.compared_disk import DiskRecord
from enforcer.linux.files import atomic_file

log = logging.getLogger(__name__)


class ComparisonFile:
    """The file with the records of compared disks. It blocks, so do not use it on the event loop."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self) -> list[DiskRecord] | None:
        """Read the records, or return None if there is no file.

        A damaged file holds no verdict, so each disk is compared again.
        """
        try:
            return [*map(_parse_record, json.loads(self._path.read_bytes())["disks"])]
        except FileNotFoundError:
            return None
        except (OSError, ValueError, LookupError, TypeError) as error:
            log.error("%s cannot be read (%s), so disks without an identity need the store once", self._path, error)
            return []

    def write(self, records: Iterable[DiskRecord]) -> None:
        """Replace the file. Raises OSError."""
        body = {"schema": 1, "disks": [*map(asdict, records)]}
        atomic_file.write(self._path, json.dumps(body, sort_keys=True) + "\n", durable=True)


def _parse_record(fields: dict[str, Any]) -> DiskRecord:
    id_, lun, place, uuids, name = (str(fields[key]) for key in ("id", "lun", "place", "uuids", "name"))
    claimed, contested, followed, drbd = (fields[x] is True for x in ("claimed", "contested", "followed", "below_drbd"))
    sharers, copies = (tuple(map(str, fields[key])) for key in ("sharers", "copies"))
    labels, lines, former = (tuple(map(str, fields.get(key, ()))) for key in ("labels", "lines", "former"))
    signs = labels, lines, former, str(fields.get("boot", "")), tuple(map(str, fields.get("blocked_by", ())))
    return DiskRecord(id_, lun, place, uuids, name, claimed, contested, followed, drbd, sharers, copies, *signs)
