# SPDX-License-Identifier: GPL-2.0-or-later
"""Chooses the programs to attach on a kernel, and their order.

Kernels differ in their hooks. A patch series of 2026 ("lsm: Replace security_sb_mount with granular mount hooks") puts
one hook for each mount operation in place of ``sb_mount`` and ``move_mount``. The object has programs for both
generations. The kernel's BTF says which hooks it has.
"""

from __future__ import annotations

import ctypes as C
import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from enforcer.kernel.libbpf import library

BTF = Path("/sys/kernel/btf/vmlinux")
KFUNCS = ("bpf_get_file_xattr", "bpf_task_from_pid", "bpf_get_task_exe_file", "bpf_put_file", "bpf_task_release")
LSM = "bpf_lsm_"
_BTF_KIND_FUNC = 12


@dataclass(frozen=True, slots=True)
class Hook:
    """A program and its place in the kernel."""

    program: str
    function: str = ""  # "": the root control group
    arguments: int = 0  # stated if the hook is in no released kernel yet, and so may still change


@dataclass(frozen=True, slots=True)
class KernelFunction:
    """A kernel function as the BTF describes it."""

    id: int
    arguments: int


#: Each duty needs one of its hooks. They are attached in this order while others go on opening devices: what ends a
#: count before what begins it, and what takes notes before what decides by them.
DUTIES: dict[str, tuple[Hook, ...]] = {
    "the end of a file": (Hook("uncount_file", LSM + "file_free_security"),),
    "the end of a superblock": (Hook("note_super_gone", LSM + "sb_free_security"),),
    "the end of a task": (Hook("note_task_gone", LSM + "task_free"),),
    "the end of a filesystem context": (Hook("forget_params", "put_fs_context"),),
    "the end of an open by the kernel": (Hook("unmark_open_by_dev", "bdev_file_open_by_dev"),),
    "the result of a mount": (Hook("note_got_tree", "vfs_get_tree"),),
    "the source of a mount": (Hook("note_lookup", "lookup_bdev"),),
    "mount options": (Hook("note_param", LSM + "fs_context_parse_param"),),
    "the beginning of a mount": (Hook("note_get_tree", "vfs_get_tree"),),
    "the beginning of an open by the kernel": (Hook("mark_open_by_dev", "bdev_file_open_by_dev"),),
    "new devices": (Hook("forget_at_birth", "bdev_add"),),
    "opens by the kernel": (Hook("guard_device"),),
    "opens by programs": (Hook("gate_file_open", LSM + "file_open"),),
    "ioctl(2)": (Hook("gate_file_ioctl", LSM + "file_ioctl"),),
    "32-bit ioctl(2)": (Hook("gate_file_ioctl_compat", LSM + "file_ioctl_compat"),),
    "commands through io_uring": (Hook("gate_uring_cmd", LSM + "uring_cmd"),),
    "mount(2)": (Hook("gate_sb_mount", LSM + "sb_mount"), Hook("gate_mount_new", LSM + "mount_new", 5)),
    "new superblocks": (Hook("gate_sb_alloc", LSM + "sb_alloc_security"),),
    "live superblocks": (Hook("check_kern_mount", LSM + "sb_kern_mount"),),
    "move_mount(2)": (Hook("check_move_mount", LSM + "move_mount"), Hook("check_mount_move", LSM + "mount_move", 2)),
    "remounts": (Hook("check_remount", LSM + "sb_remount"),),
    "umounts": (Hook("note_umount", LSM + "sb_umount"),),
    "keeping users from the upcall mount": (Hook("keep_to_root", LSM + "sb_statfs"),),
    "protecting tables and links": (Hook("protect_objects", LSM + "bpf"),),
    "protecting pins": (Hook("protect_pin", LSM + "inode_unlink"),),
    "protecting the names of pins": (Hook("protect_pin_name", LSM + "inode_rename"),),
    "protecting mounts": (Hook("protect_mount", LSM + "sb_umount"),),
    "protecting processes from signals": (Hook("protect_process", LSM + "task_kill"),),
    "protecting processes from debuggers": (Hook("protect_from_tracer", LSM + "ptrace_access_check"),),
    "protecting the tracing switch": (Hook("protect_tracing"),),
}
OPTIONAL = ("commands through io_uring",)  # a kernel that is built without io_uring has no such hook, and needs none
HOOKS = tuple(hook for choices in DUTIES.values() for hook in choices)
HOOKLESS_PROGRAMS = ("take_over_count", "unlock")  # programs without a hook


@dataclass(frozen=True, slots=True)
class AttachPlan:
    """The hooks to attach, in order. ``missing`` names each duty for which the kernel has no hook."""

    attach: tuple[Hook, ...]
    missing: tuple[str, ...]


def plan(btf: Path = BTF) -> AttachPlan:
    """Return the plan for the kernel that this BTF file describes."""
    available = functions(btf)
    attach, missing = list[Hook](), list[str]()
    for duty, choices in DUTIES.items():
        if supported := [hook for hook in choices if _is_supported(hook, available)]:
            attach.append(supported[0])
        elif duty not in OPTIONAL:
            missing.append(f"{' or '.join(hook.function.removeprefix(LSM) for hook in choices)} (for {duty})")
    return AttachPlan(tuple(attach), tuple(missing))


def _is_supported(hook: Hook, available: Mapping[str, KernelFunction]) -> bool:
    return not hook.function or (
        hook.function in available and hook.arguments in (0, available[hook.function].arguments)
    )


def functions(btf: Path = BTF) -> dict[str, KernelFunction]:
    """Return those of our hooks and kfuncs that a kernel has; none if its BTF is unreadable."""
    return _functions(btf)  # a cache would take a call without the argument for another one


@cache
def _functions(btf: Path) -> dict[str, KernelFunction]:
    lib = library()
    parsed = lib.call("btf__parse", os.fsencode(btf), None)
    if not parsed:
        return {}

    def fields(number: int) -> list[int]:
        """Read name_off, info and type of struct btf_type (include/uapi/linux/btf.h)."""
        return list((C.c_uint32 * 3).from_address(lib.call("btf__type_by_id", parsed, number)))

    try:
        names = {*KFUNCS, *(hook.function for hook in HOOKS if hook.function)}
        found = {name: lib.call("btf__find_by_name_kind", parsed, name.encode(), _BTF_KIND_FUNC) for name in names}
        return {name: KernelFunction(at, fields(fields(at)[2])[1] & 0xFFFF) for name, at in found.items() if at >= 0}
    finally:
        lib.call("btf__free", parsed)
