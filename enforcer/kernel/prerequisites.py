# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks the prerequisites of enforcement. Each has one sentence and one remedy.

``enforcer doctor`` prints them on any machine, and they are checked before anything is loaded. Features are probed;
kernel versions are not compared.
"""

from __future__ import annotations

import contextlib
import ctypes as C
import os
from dataclasses import dataclass
from pathlib import Path

from enforcer.kernel import hooks, program
from enforcer.linux import boot_loader, distribution
from enforcer.util.errors import EnforcerError, PermissionRefused, PrerequisiteMissing

_HOOK = "bpf_lsm_file_open"
_CAPABILITIES = {"CAP_SYS_ADMIN": 21, "CAP_SYS_PTRACE": 19, "CAP_BPF": 39, "CAP_PERFMON": 38}
# The host's namespaces have fixed numbers (include/linux/proc_ns.h). Process 1 may be that of a container.
_HOST_NAMESPACES = {
    "user": (0xEFFFFFFD, "has no rights over the host"),
    "pid": (0xEFFFFFFC, "cannot see the host's processes"),
}
_RUN_ON_HOST_HINT = "run enforcerd on the host"


@dataclass(frozen=True, slots=True)
class Prerequisite:
    """One condition for enforcement.

    ``privilege`` marks those that concern the caller, not the machine.

    ``commands`` carry the remedy out in a shell of root.
    """

    name: str
    ok: bool
    sentence: str
    remedy: str = ""
    privilege: bool = False
    commands: tuple[str, ...] = ()


def _read_text(path: str) -> str:
    try:
        return Path(path).read_bytes().decode("utf-8", "replace").strip()
    except OSError:
        return ""


def _check_privileges() -> Prerequisite:
    held = 0
    for line in _read_text("/proc/self/status").split("\n"):
        if line.startswith("CapEff:"):
            held = int(line.split()[1], 16)
    missing = [name for name, bit in _CAPABILITIES.items() if not held >> bit & 1]
    return Prerequisite(
        "privileges",
        not missing,
        "all capabilities are held" if not missing else f"this process lacks {', '.join(missing)}",
        "run it as root",
        privilege=True,
    )


def _check_namespaces() -> list[Prerequisite]:
    """Name the namespaces of this process in which a daemon would misjudge the host."""
    harms = {}
    for kind, (number, harm) in _HOST_NAMESPACES.items():
        with contextlib.suppress(FileNotFoundError):  # the kernel has no such namespaces
            if Path(f"/proc/self/ns/{kind}").readlink().name != f"{kind}:[{number}]":
                harms[kind] = harm
    offsets = map(str.split, _read_text("/proc/self/timens_offsets").splitlines())
    if any(clock == "boottime" and offset != ["0", "0"] for clock, *offset in offsets):
        harms["time"] = "its clock differs from that of the kernel's deadlines"
    return [
        Prerequisite(
            f"{kind} namespace",
            False,
            f"this process is not in the host's {kind} namespace, and {harm}",
            f"{_RUN_ON_HOST_HINT}, or give its container the host's {kind} namespace",
        )
        for kind, harm in harms.items()
    ]


def _check_cgroup() -> Prerequisite:
    """Check the control group to which the guard is attached.

    The guard sees only the processes of that group, and of those below.
    """
    root = program.CGROUP_ROOT
    if (root / "cgroup.type").exists():  # every group has it but the true root (admin-guide/cgroup-v2.rst)
        sentence = f"{root} is not the host's root control group, so processes outside it would not be guarded"
        return Prerequisite(
            "cgroup2", False, sentence, f"{_RUN_ON_HOST_HINT}, or bind the host's {root} into its container"
        )
    remedy = f"mount -t cgroup2 none {root}"
    if (root / "cgroup.controllers").exists():
        return Prerequisite("cgroup2", True, f"{root} is the unified hierarchy", remedy)
    if (root / "unified").exists() or (root / "memory").exists():
        remedy = "boot with systemd.unified_cgroup_hierarchy=1: version 1 is mounted there"
    return Prerequisite("cgroup2", False, f"{root} is not a cgroup2 mount", remedy)


def _check_lsm() -> Prerequisite:
    """Check that bpf is an active security module. The remedy is for this machine's boot loader."""
    active = _read_text("/sys/kernel/security/lsm")
    if not active and not os.path.ismount("/sys/kernel/security"):
        return Prerequisite(
            "bpf in the LSM list",
            False,
            "securityfs is not mounted, so the list of security modules cannot be read",
            "mount -t securityfs securityfs /sys/kernel/security",
        )
    name, sentence = "bpf in the LSM list", f"the active security modules are {active or 'none'}"
    if "bpf" in active.split(","):
        return Prerequisite(name, True, sentence)
    if not active:  # a list with bpf alone would switch the others off
        return Prerequisite(name, False, "the list of security modules cannot be read", "run it as root on the host")
    change = boot_loader.plan_change(active, Path("/"))
    return Prerequisite(name, False, sentence, change.remedy, commands=change.commands)


def _check_tracing() -> Prerequisite:
    on = _read_text("/proc/sys/kernel/ftrace_enabled") != "0"
    sentence = "it is not switched off" if on else "ftrace is switched off, so the kernel would not call the programs"
    return Prerequisite("ftrace", on, sentence, "sysctl kernel.ftrace_enabled=1")


def _newer_kernel_hint() -> str:
    return f"boot Linux 6.12 or newer ({distribution.read(Path('/')).newer_kernel_hint()})"


def _check_kernel_functions() -> list[Prerequisite]:
    if not os.access(hooks.BTF, os.R_OK):
        return [
            Prerequisite("BTF", False, f"{hooks.BTF} is not there", "boot a kernel built with CONFIG_DEBUG_INFO_BTF")
        ]
    available, unhooked = hooks.functions(), hooks.plan().missing
    kfuncs = [name for name in hooks.KFUNCS if name not in available]
    traced = sorted(
        {hook.function for hook in hooks.HOOKS if not hook.function.startswith(hooks.LSM)} - {"", *available}
    )
    remedy = _newer_kernel_hint()
    return [
        Prerequisite("BTF", True, "the kernel describes its types"),
        Prerequisite(
            "kfuncs",
            not kfuncs,
            "every kfunc is there" if not kfuncs else f"the kernel lacks {', '.join(kfuncs)}",
            remedy,
        ),
        Prerequisite(
            "traced functions",
            not traced,
            "every traced function is there" if not traced else f"the kernel lacks {', '.join(traced)}",
            remedy,
        ),
        Prerequisite(
            "hooks",
            not unhooked,
            "every way into use has a hook" if not unhooked else f"the kernel lacks {', '.join(unhooked)}",
            f"{remedy}; if it is newer, upgrade mount-enforcer",
        ),
    ]


class _LoadAttr(C.Structure):
    """union bpf_attr for BPF_PROG_LOAD (include/uapi/linux/bpf.h)."""

    _fields_ = (
        ("prog_type", C.c_uint32),
        ("insn_cnt", C.c_uint32),
        ("insns", C.c_uint64),
        ("license", C.c_uint64),
        ("log_level", C.c_uint32),
        ("log_size", C.c_uint32),
        ("log_buf", C.c_uint64),
        ("kern_version", C.c_uint32),
        ("prog_flags", C.c_uint32),
        ("prog_name", C.c_char * 16),
        ("prog_ifindex", C.c_uint32),
        ("expected_attach_type", C.c_uint32),
        ("prog_btf_fd", C.c_uint32),
        ("func_info_rec_size", C.c_uint32),
        ("func_info", C.c_uint64),
        ("func_info_cnt", C.c_uint32),
        ("line_info_rec_size", C.c_uint32),
        ("line_info", C.c_uint64),
        ("line_info_cnt", C.c_uint32),
        ("attach_btf_id", C.c_uint32),
    )


_BPF_PROG_LOAD, _TYPE_LSM, _ATTACH_LSM_MAC, _SYS_BPF = 5, 29, 27, {"x86_64": 321, "aarch64": 280}


def _check_can_load() -> Prerequisite:
    """Ask the kernel to load, but not attach, an LSM program of two instructions."""
    name = "LSM programs can be loaded"
    hook = hooks.functions().get(_HOOK)
    if hook is None:
        return Prerequisite(name, False, "the kernel has no BPF LSM hooks", "boot a kernel built with CONFIG_BPF_LSM")
    code = C.create_string_buffer(bytes.fromhex("b7000000000000009500000000000000"), 16)  # r0 = 0; exit
    attributes = _LoadAttr(prog_type=_TYPE_LSM, insn_cnt=2, expected_attach_type=_ATTACH_LSM_MAC, attach_btf_id=hook.id)
    attributes.insns = C.addressof(code)
    license_text = C.create_string_buffer(b"GPL")
    attributes.license = C.addressof(license_text)
    C.set_errno(0)
    descriptor = C.CDLL(None, use_errno=True).syscall(
        _SYS_BPF[os.uname().machine], _BPF_PROG_LOAD, C.byref(attributes), C.sizeof(attributes)
    )
    if descriptor >= 0:
        os.close(descriptor)
        return Prerequisite(name, True, "the kernel accepts one")
    reason = os.strerror(C.get_errno())
    return Prerequisite(
        name,
        False,
        f"this kernel refuses LSM programs ({reason})",
        "use a kernel that allows them, e.g. your distribution's own; in a checkout, make run starts a lab",
    )


def check() -> list[Prerequisite]:
    """Check all prerequisites, in the order in which they should be fixed.

    Raises PrerequisiteMissing without libbpf.so.1.
    """
    lockdown = _read_text("/sys/kernel/security/lockdown")
    found = [_check_privileges(), *_check_namespaces(), *_check_kernel_functions()]
    if all(p.ok for p in found):  # without these its answer would be about them
        found.append(_check_can_load())
    found += [_check_lsm(), _check_tracing()]
    found.append(
        Prerequisite(
            "lockdown",
            "[confidentiality]" not in lockdown,
            f"lockdown is {lockdown or 'not active'}",
            "boot without lockdown=confidentiality: it hides kernel memory from BPF programs",
        )
    )
    found.append(_check_cgroup())
    found.append(
        Prerequisite(
            "fuse",
            Path("/dev/fuse").exists(),
            "/dev/fuse is there" if Path("/dev/fuse").exists() else "/dev/fuse is not there",
            "modprobe fuse",
        )
    )
    bpffs = _read_text("/proc/self/mounts")
    is_mounted = any(line.split(" ")[1:3] == ["/sys/fs/bpf", "bpf"] for line in bpffs.split("\n"))
    found.append(
        Prerequisite(
            "bpffs",
            is_mounted,
            "/sys/fs/bpf is mounted" if is_mounted else "/sys/fs/bpf is not a bpf file system",
            "mount -t bpf bpf /sys/fs/bpf",
        )
    )
    compiled = program.object_path()
    found.append(
        Prerequisite(
            "compiled programs",
            compiled.exists(),
            f"{compiled.name} is installed" if compiled.exists() else f"{compiled} is missing",
            program.REINSTALL_HINT,
        )
    )
    return found


def needing_reboot() -> list[Prerequisite]:
    """Return the unmet prerequisites that need a reboot.

    It loads nothing. Raises PrerequisiteMissing.
    """
    if not _read_text("/sys/kernel/security/lsm"):  # a container, or an image that is being built
        return []
    return [
        item
        for item in (*_check_kernel_functions(), _check_lsm())
        if not item.ok and item.name not in ("traced functions", "hooks")
    ]


def require() -> None:
    """Raise for the first unmet prerequisite.

    The error is PermissionRefused for privileges, and PrerequisiteMissing for the rest.
    """
    for item in check():
        if not item.ok:
            error: type[EnforcerError] = PermissionRefused if item.privilege else PrerequisiteMissing
            raise error(f"cannot enforce: {item.sentence}", hint=item.remedy)
