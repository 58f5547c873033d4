# SPDX-License-Identifier: GPL-2.0-or-later
"""Infers from a caller's program and command line whether it uses a disk, or only inspects it.

Monitoring must not take a disk from a holder that has only lost the lease store: afterwards nobody would have it. Any
caller can choose its name and arguments. So they can hold a takeover or a wait back, but they get no lease.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import NamedTuple

from enforcer.daemon.requests.request import Request
from enforcer.kernel.abi import AskFlag, Op
from enforcer.storage.guests import qemu


class Purpose(Enum):
    """The purpose of an open. Only a use starts a takeover."""

    USE = auto()
    PROBE = auto()  # an exclusive read, by which a tool asks whether the disk is in use. It may write afterwards
    INSPECT = auto()  # a command that is known to write nothing


class _CommandLine(NamedTuple):
    """A command line, as getopt(3) splits it."""

    options: frozenset[str]  # "-n" or "--name", without their values
    operands: tuple[str, ...]

    @classmethod
    def parse(cls, argv: Sequence[str], with_value: str = "") -> _CommandLine:
        """Parse a command line. ``with_value`` lists the options that take a value, as in "-a --align"."""
        takes = with_value.split()
        options = set[str]()
        operands = list[str]()
        rest = iter(argv[1:])
        for word in rest:
            if word == "--":
                operands += rest
            elif word.startswith("--"):
                options.add(word.partition("=")[0])
                if word in takes:
                    next(rest, None)
            elif word.startswith("-") and word != "-":
                for place, letter in enumerate(word[1:], 2):
                    options.add(f"-{letter}")
                    if f"-{letter}" in takes:
                        if place == len(word):
                            next(rest, None)
                        break
            else:
                operands.append(word)
        return cls(frozenset(options), tuple(operands))

    def has(self, options: str) -> bool:
        return not self.options.isdisjoint(options.split())


_PurposeRule = Callable[[Sequence[str]], Purpose | None]  # None: the kind of the open decides

_PARTED = "print unit align-check help quit version free all list devices minimal optimal compact cyl chs %"
_UNITS = "s b kb mb gb tb kib mib gib tib"
_SGDISK = (
    "-p --print -i --info -v --verify -O --print-mbr -b --backup -D --display-alignment -E --end-of-largest "
    "-f --first-in-largest -F --first-aligned-in-largest"
)


def _always(purpose: Purpose) -> _PurposeRule:
    return lambda _: purpose


def _by_argument(purpose: Purpose, *keywords: str) -> _PurposeRule:
    return lambda argv: None if set(keywords).isdisjoint(" ".join(argv[1:]).split()) else purpose


def _inspects_with(options: str, with_value: str = "", otherwise: Purpose | None = None) -> _PurposeRule:
    return lambda argv: Purpose.INSPECT if _CommandLine.parse(argv, with_value).has(options) else otherwise


def _mdadm(argv: Sequence[str]) -> Purpose | None:
    line = _CommandLine.parse(argv, "-c -e -u -N -m -U -l -n -x -z")
    if line.has("-E --examine -D --detail -Q --query -X --examine-bitmap"):
        return Purpose.INSPECT
    if line.has("-I --incremental") and line.has("--export -Y"):
        return Purpose.PROBE  # the form in udev's rule, for a udev outside its unit
    assembles = any(len(option) > 3 and "--assemble".startswith(option) for option in line.options)
    return Purpose.USE if assembles or line.has("-A -I --incremental") else None


def _zpool(argv: Sequence[str]) -> Purpose | None:
    line = _CommandLine.parse(argv, "-c -d -o -R -T")
    if line.operands[:1] != ("import",):
        return None
    return Purpose.USE if (line.operands[1:] or line.has("-a")) and not line.has("-n") else Purpose.INSPECT


def _cryptsetup(argv: Sequence[str]) -> Purpose | None:
    if "--test-passphrase" in argv:
        return Purpose.INSPECT
    opens = any(word in ("open", "create", "attach") or word.endswith("Open") for word in argv[1:])
    return Purpose.USE if opens else None


def _parted(argv: Sequence[str]) -> Purpose | None:
    """Classify parted, which takes several commands in one line, each also by its first letters."""
    line = _CommandLine.parse(argv, "-a --align")
    commands = " ".join(line.operands[1:]).lower().split()
    known = f"{_PARTED} {_UNITS}".split()
    harmless = (word.isdigit() or any(each.startswith(word) for each in known) for word in commands)
    return Purpose.INSPECT if line.has("-l --list") or (commands and all(harmless)) else None


def _sgdisk(argv: Sequence[str]) -> Purpose | None:
    line = _CommandLine.parse(argv, "-i --info -b --backup")
    return Purpose.INSPECT if line.options <= set(_SGDISK.split()) or line.has("-P --pretend") else None


def _xfs_db(argv: Sequence[str]) -> Purpose | None:
    """Classify xfs_db, which xfs_info runs. Only its expert mode can write."""
    return None if _CommandLine.parse(argv, "-c -p -l -R").has("-x") else Purpose.INSPECT


_E2FSCK = _inspects_with("-n", "-b -B -C -E -j -l -L -z", Purpose.USE)
_RULES: dict[str, _PurposeRule] = {
    # A failover begins with these, and they read exclusively first.
    **dict.fromkeys(("e2fsck", "fsck.ext2", "fsck.ext3", "fsck.ext4"), _E2FSCK),
    "xfs_repair": _inspects_with("-n", "-c -l -m -o -r -t", Purpose.USE),
    **dict.fromkeys(("btrfs", "btrfsck"), _by_argument(Purpose.USE, "--repair")),
    **dict.fromkeys(("targetcli", "targetctl"), _by_argument(Purpose.USE, "create", "restore", "restoreconfig")),
    "mdadm": _mdadm,
    "zpool": _zpool,
    **dict.fromkeys(("cryptsetup", "integritysetup", "systemd-cryptsetup", "systemd-integritysetup"), _cryptsetup),
    # These only inspect. Most of them open the disk for writing all the same.
    **dict.fromkeys(("partprobe", "smartctl", "smartd", "e2freefrag", "xfs_logprint"), _always(Purpose.INSPECT)),
    "tune2fs": lambda argv: Purpose.INSPECT if _CommandLine.parse(argv).options == {"-l"} else None,
    "e2label": lambda argv: Purpose.INSPECT if len(argv) == 2 else None,
    "resize2fs": _inspects_with("-P", "-d -S -z"),
    "wipefs": _inspects_with("-n --no-act", "-o -O -t"),
    "parted": _parted,
    "gdisk": _inspects_with("-l"),
    "sgdisk": _sgdisk,
    "xfs_db": _xfs_db,
    "ceph-volume": _by_argument(Purpose.INSPECT, "inventory", "list"),
}
_OTHER_FSCK = _inspects_with("-n --dry-run --repair-no --check", otherwise=Purpose.USE)
# All other programs of sg3_utils write no data.
_SG3_WRITERS = ("sg_dd", "sg_write", "sg_format", "sg_sanitize", "sg_unmap", "sg_xcopy", "sg_compare", "sg_raw")


def _rule_for(name: str) -> _PurposeRule | None:
    if name.startswith("sg_") and not name.startswith(_SG3_WRITERS):
        return _always(Purpose.INSPECT)
    return _RULES.get(name, _OTHER_FSCK if name.startswith("fsck.") else None)


async def purpose_of(request: Request) -> Purpose:
    """Return the purpose of a request. The command line is read only for a program with a rule."""
    entry = request.entry
    caller = request.caller
    if entry.op not in (Op.FILE_OPEN, Op.POOL):
        return Purpose.USE
    reads = entry.op is Op.FILE_OPEN and AskFlag.READ_ONLY in entry.flags
    if reads and caller.unit == "systemd-udevd.service":
        return Purpose.PROBE  # its rules run mdadm for each disk that appears or changes, on the standby too
    # A thread may have a name of its own, and a script has its interpreter as its program.
    rule = _rule_for(caller.comm) or _rule_for(caller.exe.removesuffix(" (deleted)").rpartition("/")[2])
    argv = await asyncio.to_thread(qemu.command_line, entry.tgid) if rule else []
    if rule and argv and (purpose := rule(argv)):
        return purpose
    return Purpose.PROBE if reads else Purpose.USE
