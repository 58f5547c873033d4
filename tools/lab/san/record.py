# SPDX-License-Identifier: GPL-2.0-or-later
"""The array's record of writes: kprobes in its kernel, and the reader of their lines.

The probes sit where LIO and nvmet hand a command to the volume. There a command names both the host and the volume,
whatever was behind its LUN number a moment ago, and a command that a reservation refuses never gets there. The
tracepoints of the two targets fire before those things are known, or after the write has ended.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

SECTOR = 512
_SCSI = "host=cmd->se_sess->se_node_acl->initiatorname:string volume=cmd->se_dev->udev_path:string"
_NVME = "host=req->sq->ctrl->hostnqn:string volume=req->ns->device_path:string"
_NVME_RANGE = "lba=req->cmd->rw.slba:u64 last=req->cmd->rw.length:u16"  # Write Zeroes has them at the same places
PROBES = [  # name, place and arguments (Documentation/trace/kprobetrace.rst), filter
    (
        "scsi_write",
        f"iblock_execute_rw {_SCSI} lba=cmd->t_task_lba:u64 nents=sgl_nents:u32 bytes=cmd->data_length:u32"
        " way=data_direction:u32",
        "way == 1 && nents > 0",  # DMA_TO_DEVICE
    ),
    ("scsi_zero", f"iblock_execute_write_same {_SCSI} lba=cmd->t_task_lba:u64 cdb=cmd->__t_task_cdb:u8[16]", ""),
    ("scsi_trim", f"iblock_execute_unmap {_SCSI} lba=lba:u64 sectors=nolb:u64", ""),
    ("nvme_write", f"nvmet_bdev_execute_rw {_NVME} {_NVME_RANGE} opcode=req->cmd->rw.opcode:u8", "opcode == 1"),
    ("nvme_zero", f"nvmet_bdev_execute_write_zeroes {_NVME} {_NVME_RANGE}", ""),
    ("nvme_dsm", f"nvmet_bdev_execute_dsm {_NVME}", ""),  # its ranges are in the data, so the next probe has them
    ("range_trim", "__blkdev_issue_discard lba=sector:u64 sectors=nr_sects:u64", ""),
]
WRITE_SAME_10 = 0x41
_LINE = re.compile(r".*-(?P<task>\d+) +\[\d+\] \S+ +(?P<at>\d+\.\d+): (?P<probe>\w+): \(.*?\) (?P<fields>.*)")
_FIELD = re.compile(r'(\w+)=(?:"([^"]*)"|(\S+))')


class RecordError(Exception):
    """The record is not whole, so it proves nothing."""


@dataclass(frozen=True, slots=True)
class Write:
    """One command that changed a volume."""

    number: int  # position among all writes of the array; marks are such numbers
    node: str
    volume: str
    kind: str  # write, zero (WRITE SAME, Write Zeroes), trim
    offset: int  # in bytes, as is count
    count: int
    at_s: float  # when the array began it, by the host's clock


@dataclass(slots=True)
class Record:
    """All writes, in the order in which the array began them."""

    writes: list[Write] = field(default_factory=list)
    _trimming: dict[str, dict[str, str]] = field(default_factory=dict)  # task -> its Dataset Management command
    _gap: str | None = None

    def feed(self, text: str, booted_s: float) -> None:
        """Add whole lines of trace_pipe. ``booted_s``: the host's time at the array's boot. Raises RecordError."""
        for line in text.splitlines():
            match = _LINE.fullmatch(line)
            if match is None or "(fault)" in line or 'host=""' in line:  # such as "CPU:0 [LOST 12 EVENTS]"
                self._gap = line
                continue
            task, probe = match["task"], match["probe"]
            fields = {name: quoted or bare for name, quoted, bare in _FIELD.findall(match["fields"])}
            if probe == "nvme_dsm":
                self._trimming[task] = fields
                continue
            if probe != "range_trim":
                self._trimming.pop(task, None)
            elif task in self._trimming:
                fields |= self._trimming[task]
            else:
                continue  # part of a SCSI command that is recorded already
            node, volume = fields["host"].rpartition(":")[2], fields["volume"].rpartition("/")[2]
            place = int(fields["lba"]) * SECTOR, _bytes(fields)
            at_s = booted_s + float(match["at"])
            self.writes.append(Write(len(self.writes), node, volume, probe.partition("_")[2], *place, at_s))
        if self._gap is not None:
            raise RecordError(f"the array's record of writes has a gap: {self._gap}")


def _bytes(fields: dict[str, str]) -> int:
    """The length of a command, which each probe tells in its own way."""
    if "bytes" in fields:
        return int(fields["bytes"])
    if "last" in fields:
        return (int(fields["last"]) + 1) * SECTOR
    if "cdb" in fields:
        cdb = bytes(map(int, fields["cdb"].strip("{}").split(",")))
        return int.from_bytes(cdb[7:9] if cdb[0] == WRITE_SAME_10 else cdb[10:14]) * SECTOR
    return int(fields["sectors"]) * SECTOR
