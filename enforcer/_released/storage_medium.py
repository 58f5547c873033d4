# SPDX-License-Identifier: GPL-2.0-or-later
"""``storage.vetoes.medium`` of 0.5.0: SCSI commands whose caller reads the status itself."""

from __future__ import annotations

from typing import Final

from enforcer.storage._commands import answers, sending
from enforcer.storage.disk_access import OpenDisk

COMMAND_MS: Final = sending.COMMAND_MS
TRIES: Final = 3
TASK_ABORTED = 0x40
NO_SCSI = sending.NOT_PASSED_ON


def data_in(disk: OpenDisk, cdb: bytes, length: int, timeout_ms: int) -> tuple[int, int, bytes]:
    """Send a SCSI command that reads. Returns its status, its sense key and its data. Raises OSError."""
    return command(disk, cdb, bytes(length), timeout_ms, sends=False)


def command(disk: OpenDisk, cdb: bytes, data: bytes, timeout_ms: int, *, sends: bool) -> tuple[int, int, bytes]:
    """Send any command. It ``sends`` the data, or reads as many bytes. A read that was aborted is repeated."""
    for _ in range(TRIES):
        answer, read = sending.exchange(disk, cdb, data, timeout_ms, sends=sends)
        if sends or answer.status != TASK_ABORTED:
            break
    return answer.status or answer.host, sense_key(answer.sense), read


def sense_key(sense: bytes) -> int:
    """Read the sense key in fixed or descriptor format; 0 if there is none."""
    return answers.sense_codes(sense)[0]
