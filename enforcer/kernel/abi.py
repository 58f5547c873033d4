# SPDX-License-Identifier: GPL-2.0-or-later
"""Python mirror of ``bpf/enforcer.h``.

:func:`mismatches` compares every size and offset with the BTF of the object. So a change on one side alone is found by
a test that needs no privilege, and again before the object is loaded.
"""

from __future__ import annotations

import ctypes as C
from enum import IntEnum, IntFlag
from typing import Any

from enforcer.kernel.btf import BTF_KIND_ENUM, BTF_KIND_STRUCT, Btf, BtfEnum, BtfMember

ABI = 14
PATH_BYTES, FSTYPE_BYTES, COMM_BYTES, FRAMES, OPENS, SELVES, PARAMS, EARLY = 1024, 32, 16, 4, 4, 4, 8, 16
SHORT_TYPES = 1024
TOUCHING = 16
SOURCE_BYTES = 128
UNLOCK_S = 86400
REOPEN_MS = 1000
DAEMON, KEEPER, REVOKER, ANCHOR = range(SELVES)  # places in the table selves
ASK, PROBE = b"user.enforcer.ask", b"user.enforcer.probe"  # attributes of the anchor; the second is the keeper's
UPCALL, SERVED = "upcall", "served"  # in the run directory: a directory for root alone, and the mount in there

_u32, _s32, _u64, _s64 = C.c_uint32, C.c_int32, C.c_uint64, C.c_int64


class Op(IntEnum):
    SB_MOUNT = 1
    SB_ALLOC = 2
    FILE_OPEN = 3
    FILE_IOCTL = 4
    PARTITION = 5
    LOOP = 6
    UMOUNT = 7
    WRITABLE = 8
    POOL = 9


class GuardState(IntEnum):
    UNKNOWN = 0
    FREE = 1
    LIVE = 2
    CLOSING = 3
    ELSEWHERE = 4
    UNGUARDED = 5


class GuardFlag(IntFlag):
    AUDIT = 1
    DEADLINE = 2
    CLUSTER = 4
    MAP = 8
    LOOP = 16
    LOOP_REFUSE = 32
    BESIDE = 64
    READER = 128
    WAIVER = 256
    WRITTEN = 512
    POOL = 1024
    LOCAL = 2048
    UNSTARTED = 4096
    ASKS = 8192


class ReplyFlag(IntFlag):
    CARRIER = 1
    CLUSTER = 2
    NO_USE = 4
    READER = 8


class UseFlag(IntFlag):
    BY_PROGRAM = 1
    UNPERMITTED = 2
    WRITER = 4
    EARLY = 8
    HELD_BACK = 16
    COMMANDS = 32
    OWN_DISK = 64


class FsHandling(IntEnum):
    PASS = 1
    ASK = 2
    ASK_DENY_DEAD = 3


class AskFlag(IntFlag):
    SOURCE_CUT = 1
    READ_ONLY = 2
    REQUIRES_DEV = 4
    EXCLUSIVE = 8
    OPENED = 16
    OPTIONS_CUT = 32
    REFUSED_BEFORE = 64
    DENIED = 128
    LEASED = 256
    COMMAND = 512
    IF_NAMED = 1024


class EventKind(IntEnum):
    GUARD_REFUSED = 1
    GUARD_WOULD = 2
    USE_BEGIN = 3
    USE_END = 4
    DEVICE_ADDED = 5
    DEVICE_CHANGED = 6
    MOUNT_DONE = 7
    SB_GONE = 8
    UMOUNT = 9
    NO_ANSWER = 10
    ALARM = 11
    NO_DEVICE = 12
    PROTECTED = 13
    UNLOCKED = 14
    PASSED = 15


class PartKind(IntEnum):
    TABLE = 1
    LINK = 2
    PINS = 3
    MOUNT = 4
    PROCESSES = 5
    TRACING = 6


class Alarm(IntEnum):
    TASKS_FULL = 1
    UNLEASED_SUPERBLOCK = 3
    USES_FULL = 4
    REFUSED_BUT_MOUNTED = 5


class EventFlag(IntFlag):
    FAIL_MODE = 1
    IN_MOUNT = 2
    WRITE = 4
    HOLDER = 8
    JOINED = 16
    DENIED = 32
    POOL = 64
    PASSED = 128
    COMMAND = 256


class Reply(C.Structure):
    _fields_ = (
        ("nonce", _u64),
        ("intent", _u64),
        ("verdict", _s32),
        ("dev", _u32),
        ("flags", _u32),
        ("pad", _u32),
    )


class Ask(C.Structure):
    _fields_ = (
        *((n, _u64) for n in ("nonce", "intent", "asked_ns", "start_ns", "cgroup_id", "arg", "mount_flags")),
        *((n, _u32) for n in ("op", "tid", "tgid", "uid", "dev", "cmd")),
        ("syscall_nr", _s32),
        *((n, _u32) for n in ("mount_ns", "flags", "pad")),
        ("comm", C.c_ubyte * COMM_BYTES),
        ("fstype", C.c_ubyte * FSTYPE_BYTES),
        ("source", C.c_ubyte * PATH_BYTES),
        ("target", C.c_ubyte * PATH_BYTES),
        ("options", C.c_ubyte * PATH_BYTES),
        ("reply", Reply),
    )


class Param(C.Structure):
    _fields_ = (("key", C.c_ubyte * 16), ("value", C.c_ubyte * 240))


class Params(C.Structure):
    _fields_ = (("used", _u32), ("pad", _u32), ("slots", Param * PARAMS))


class RawEvent(C.Structure):
    _fields_ = (
        *((n, _u64) for n in ("at_ns", "intent", "start_ns", "cgroup_id", "object")),
        *((n, _u32) for n in ("kind", "tid", "tgid", "uid", "dev", "mode")),
        ("error", _s32),
        *((n, _u32) for n in ("state", "flags")),
        ("syscall_nr", _s32),
        *((n, _u32) for n in ("mount_ns", "pad")),
        ("comm", C.c_ubyte * COMM_BYTES),
        ("fstype", C.c_ubyte * FSTYPE_BYTES),
    )


class MissingDeviceEvent(C.Structure):
    _fields_ = (("event", RawEvent), ("source", C.c_ubyte * PATH_BYTES))


class PassedMountEvent(C.Structure):
    _fields_ = (
        ("event", RawEvent),
        *((n, _u64) for n in ("exe_ino", "exe_bytes")),
        *((n, C.c_ubyte * size) for n, size in (("source", SOURCE_BYTES), ("target", 512), ("exe", 256))),
        ("cgroup", C.c_ubyte * 512),
    )


class ChangeCounts(C.Structure):
    _fields_ = (("count", _u32), ("programs", _s32))


class LocalDiskEntry(C.Structure):
    _fields_ = (("single", _u32), ("changes", _u32), ("touching", _u32 * TOUCHING))


class GuardTableEntry(C.Structure):
    _fields_ = (
        ("state", _u32),
        ("flags", _u32),
        ("error", _s32),
        ("generation", _u32),
        ("token", _u64),
        ("resource", _u64),
    )


class LedgerEntry(C.Structure):
    _fields_ = (
        ("uses", _s64),
        ("inflight", _s64),
        ("opened", _u32),
        ("unpermitted", _s32),
        ("openers", _u32),
        ("looks", _u32),
    )


class Reader(C.Structure):
    _fields_ = (("token", _u64), ("disk", _u32), ("pad", _u32))


class Close(C.Structure):
    _fields_ = (("at_ns", _u64), ("tgid", _u32), ("pad", _u32))


class UseEntry(C.Structure):
    _fields_ = (
        ("dev", _u32),
        ("mode", _u32),
        ("since_ns", _u64),
        ("tgid", _u32),
        ("has_holder", _u32),
        ("flags", _u32),
        ("pad", _u32),
    )


class Writers(C.Structure):
    _fields_ = (
        ("files", _s64),
        *((name, _u64) for name in ("mount_file", "super", "bdev", "holder")),
        *((name, _u32) for name in ("mounter", "member_before", "first_member", "last_member")),
    )


class CountHandover(C.Structure):
    _fields_ = (("file", _u64), ("n", _s64), ("use", UseEntry))


class ProtectedPart(C.Structure):
    _fields_ = (("kind", _u32), ("dev", _u32), ("id", _u64))


class Super(C.Structure):
    _fields_ = (("dev", _u32), ("flags", _u32), ("since_ns", _u64), ("fstype", C.c_ubyte * FSTYPE_BYTES))


class Frame(C.Structure):
    _fields_ = (
        ("fc", _u64),
        ("intent", _u64),
        ("dev", _u32),
        ("fs_flags", _u32),
        ("flags", _u32),
        ("refused", _s32),
        ("fstype", C.c_ubyte * FSTYPE_BYTES),
        ("early", _u32 * EARLY),
        ("early_used", _u32),
        ("pad", _u32),
        ("last_member", _u64),
    )


class Open(C.Structure):
    _fields_ = (("claim", _u32), ("dev", _u32))


class Task(C.Structure):
    _fields_ = (
        ("start_ns", _u64),
        ("call", _u64),
        ("depth", _u32),
        ("open_depth", _u32),
        ("frames", Frame * FRAMES),
        ("opens", Open * OPENS),
        ("permit_intent", _u64),
        ("permit_ns", _u64),
        ("permit_dev", _u32),
        ("permit_flags", _u32),
        ("permit_fstype", C.c_ubyte * FSTYPE_BYTES),
        ("carrier_arg", _u64),
        ("gate_intent", _u64),
        ("late_refusal", _s32),
        ("gate_no_answer", _u32),
        ("heartbeat_dev", _u32),
        ("pad", _u32),
    )


class OwnProcessEntry(C.Structure):
    _fields_ = (("start_ticks", _u64), ("tgid", _u32), ("pad", _u32))


class GateConfig(C.Structure):
    _fields_ = (
        ("abi", _u32),
        ("anchor_pid", _u32),
        ("anchor_ino", _u64),
        ("anchor_dev", _u32),
        ("strict", _u32),
        ("unknown_allow", _u32),
        ("enforce", _u32),
        ("types_asked", _u32),
        ("umounts_asked", _u32),
    )


class DeadlineEntry(C.Structure):
    _fields_ = (("deadline_ns", _u64), ("renewed_ns", _u64))


class GateStats(C.Structure):
    _fields_ = tuple(
        (n, _u64)
        for n in (
            "next_intent",
            "asks",
            "no_answer",
            "events_lost",
            "guard_refused",
            "alarms",
            "notes_skipped",
            "passed_types",
        )
    )


class DecideArguments(C.Structure):
    """Input of ``enf_decide()`` in ``bpf/decide.h``."""

    _fields_ = (
        ("state", _u32),
        ("guard_flags", _u32),
        ("now_ns", _u64),
        ("deadline_ns", _u64),
        ("claim", _u32),
        ("in_mount", _u32),
        ("asked", _u32),
        ("refused", _u32),
        ("unknown_allow", _u32),
        ("early", _u32),
        ("cluster", _u32),
        ("reader", _u32),
        ("pad", _u64),
        ("pool", _u32),
        ("reopen", _u32),
        ("will_ask", _u32),
        ("pad2", _u32),
    )


MIRRORS: dict[str, type[C.Structure]] = {
    "enf_reply": Reply,
    "enf_ask": Ask,
    "enf_param": Param,
    "enf_params": Params,
    "enf_event": RawEvent,
    "enf_missing": MissingDeviceEvent,
    "enf_passed": PassedMountEvent,
    "enf_changes": ChangeCounts,
    "enf_local": LocalDiskEntry,
    "enf_guard": GuardTableEntry,
    "enf_ledger": LedgerEntry,
    "enf_close": Close,
    "enf_reader": Reader,
    "enf_use": UseEntry,
    "enf_handover": CountHandover,
    "enf_part": ProtectedPart,
    "enf_writers": Writers,
    "enf_super": Super,
    "enf_self": OwnProcessEntry,
    "enf_frame": Frame,
    "enf_open": Open,
    "enf_task": Task,
    "enf_config": GateConfig,
    "enf_deadline": DeadlineEntry,
    "enf_stats": GateStats,
}
ENUMS: dict[str, tuple[type[IntEnum] | type[IntFlag], str]] = {
    "enf_op": (Op, "ENF_OP_"),
    "enf_state": (GuardState, "ENF_"),
    "enf_reply_flag": (ReplyFlag, "ENF_REPLY_"),
    "enf_guard_flag": (GuardFlag, "ENF_GUARD_"),
    "enf_fs_handling": (FsHandling, "ENF_FS_"),
    "enf_ask_flag": (AskFlag, "ENF_ASK_"),
    "enf_event_kind": (EventKind, "ENF_EV_"),
    "enf_part_kind": (PartKind, "ENF_PART_"),
    "enf_alarm": (Alarm, "ENF_ALARM_"),
    "enf_event_flag": (EventFlag, "ENF_EVENT_"),
}


def c_text(raw: Any) -> bytes:
    """Return the bytes of a C string field up to its NUL."""
    return bytes(raw).split(b"\0", 1)[0]


def field_names(path: str, struct: str) -> set[str]:
    """Return the field names of a struct in an object or a kernel.

    The set is empty if there is no such struct. Raises KernelError.
    """
    btf = Btf(path)
    try:
        found = btf.find(struct, BTF_KIND_STRUCT, BtfMember)
        return set(found[1]) if found else set()
    finally:
        btf.close()


def _differences(prefix: str, in_object: dict[str, int], in_python: dict[str, int]) -> list[str]:
    return [
        f"{prefix}{name}: {in_object.get(name)} in the object, {in_python.get(name)} here"
        for name in sorted(in_object.keys() | in_python.keys())
        if in_object.get(name) != in_python.get(name)
    ]


def mismatches(object_path: str) -> list[str]:
    """List all differences between the mirrors and the object's BTF.

    It compares sizes, field names, offsets, and the values of those enums that the object uses as types. Raises
    KernelError if the file holds no BTF.
    """
    btf = Btf(object_path)
    problems: list[str] = []
    try:
        for name, mirror in MIRRORS.items():
            struct = btf.find(name, BTF_KIND_STRUCT, BtfMember)
            if struct is None:
                problems.append(f"struct {name} is not in the object")
                continue
            size, members = struct
            if size != C.sizeof(mirror):
                problems.append(f"struct {name}: {size} bytes in the object, {C.sizeof(mirror)} here")
            offsets = {field: (member.offset & 0xFFFFFF) // 8 for field, member in members.items()}
            mine = {field[0]: getattr(mirror, field[0]).offset for field in mirror._fields_}
            problems += _differences(f"struct {name}.", offsets, mine)
        for name, (numbers, prefix) in ENUMS.items():
            enum = btf.find(name, BTF_KIND_ENUM, BtfEnum)
            if enum is not None:  # clang describes an enum only where a type or a variable has it
                values = {constant: int(member.value) for constant, member in enum[1].items()}
                known = {prefix + key: int(number) for key, number in numbers.__members__.items()}
                problems += _differences(f"enum {name}: ", values, known)
    finally:
        btf.close()
    return problems
