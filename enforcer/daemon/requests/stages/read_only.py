# SPDX-License-Identifier: GPL-2.0-or-later
"""Programs that open a disk for writing although they may only want to read from it.

The gate cannot know what they want, so it refuses them if another node has the disk. Opened for reading, no disk is
refused. Each of these programs has an option for that.
"""

from __future__ import annotations

from typing import Final

_SG3_UTILS: Final = (  # their manual pages, version 1.46
    "sg_get_lba_status",
    "sg_logs",
    "sg_luns",
    "sg_persist",
    "sg_read_attr",
    "sg_read_buffer",
    "sg_readcap",
    "sg_rep_zones",
    "sg_rtpg",
    "sg_sat_identify",
)
_OPTIONS: Final = {
    "losetup": "--read-only",
    "qemu-nbd": "--read-only",
    "xfs_io": "-r",
    **dict.fromkeys(_SG3_UTILS, "--readonly"),
}
_COMM_LEN: Final = 15  # the kernel keeps so many characters of a program's name (TASK_COMM_LEN, include/linux/sched.h)
_COMMANDS: Final = {program[:_COMM_LEN]: f"{program} {option}" for program, option in _OPTIONS.items()}


def read_only_command(comm: str) -> str:
    """Return the command that makes the program open a disk read-only, or "" if none is known."""
    return _COMMANDS.get(comm, "")
