# SPDX-License-Identifier: GPL-2.0-or-later
"""Loads, attaches and pins the BPF object, either completely or not at all.

Links and tables are pinned, so a daemon that ends (or is killed) leaves the gate closed for guarded devices, and the
next one adopts what it finds instead of loading again: no live mount notices, no count is lost. What is pinned carries
the digest of the object that made it; another object takes over from it (``upgrade.py``).
"""

from __future__ import annotations

import contextlib
import ctypes as C
import errno
import hashlib
import logging
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.kernel import abi, hooks, upgrade
from enforcer.kernel import pins as pinned
from enforcer.kernel.libbpf import KernelError, library
from enforcer.kernel.tables import BpfTable, Tables, start_ticks
from enforcer.linux.presence import exists
from enforcer.model.versions import UPGRADE_FIRST
from enforcer.util.errors import EnforcerError, Exit

log = logging.getLogger(__name__)
CGROUP_ROOT = Path("/sys/fs/cgroup")
_ROOT_CGROUP_ID = 1  # cgroup_setup_root in kernel/cgroup/cgroup.c
REINSTALL_HINT = "install mount-enforcer again; in a checkout, run make build"
_OTHER_KERNEL_HINT = "boot a newer kernel, or upgrade mount-enforcer; enforcerd --verbose prints the whole log"
TRACING_PROGRAMS = (
    "note_get_tree",
    "note_got_tree",
    "note_lookup",
    "mark_open_by_dev",
    "unmark_open_by_dev",
    "forget_at_birth",
)

# The patterns follow src/libbpf.c of libbpf 1.1 to 1.7.
_LOAD_FAILURES = (
    (
        r"^failed to resolve CO-RE relocation <\w+> \[\d+\] (struct|union|typedef) (\w+?)(?:___\w+)?\.(\S+)",
        r"it lacks the field \3 of \1 \2",
    ),
    (r"extern \(func ksym\) '(\w+)': not found", r"it lacks the kfunc \1"),
    (r"extern \(func ksym\) '(\w+)': func_proto .* incompatible", r"its kfunc \1 has other arguments"),
    (r"prog '(\w+)': failed to find kernel BTF type ID of '(\w+)'", r"it lacks the hook or function \2 (for \1)"),
)
_VERIFIER_LOG = re.compile(r"prog '(\w+)': -- BEGIN PROG LOAD LOG --\n(.*?)-- END PROG LOAD LOG --", re.DOTALL)
_STATISTICS = ("processed ", "verification time ", "stack depth ")  # they follow the verifier's reason


def object_path() -> Path:
    """Return the path of the compiled object inside the package."""
    return Path(__file__).with_name("enforcer.bpf.o")


def object_digest(path: Path) -> str:
    """Return the SHA-256 of the object file, in hex."""
    return hashlib.sha256(path.read_bytes()).hexdigest()


class StalePins(EnforcerError):
    """Something is pinned that this version cannot take over."""

    exit_code = Exit.NOT_INSTALLED  # another start would end in the same way


@dataclass(slots=True)
class AttachedGate:
    """The gate in force: the descriptors of every table and program, by name."""

    maps: dict[str, int]
    programs: dict[str, int]
    pinned: Path | None
    adopted: bool
    _links: dict[str, int] = field(default_factory=dict)
    _object: int = 0

    def detach(self) -> None:
        """Detach all programs. Existing mounts stay, and nothing is refused any more."""
        if self.pinned is not None:
            shutil.rmtree(self.pinned, ignore_errors=True)
        lib = library()
        for link in reversed(self._links.values()):
            lib.call("bpf_link__destroy", link)
        self._links.clear()
        if self._object:
            lib.call("bpf_object__close", self._object)
            self._object = 0
        elif self.adopted:
            for descriptor in (*self.maps.values(), *self.programs.values()):
                os.close(descriptor)
        self.maps, self.programs = {}, {}

    def recursion_misses(self) -> dict[str, int]:
        """Count how often each tracing program was skipped.

        A program is skipped while a preempted one is active on the same CPU.

        It happens on preemptible kernels; nothing safe hangs on a single one (see bpf/enforcer.bpf.c).
        """
        found = {}
        for name in TRACING_PROGRAMS:
            count = _recursion_misses(self.programs[name])
            if count:
                found[name] = count
        return found


class _ProgInfo(C.Structure):
    """struct bpf_prog_info up to recursion_misses (include/uapi/linux/bpf.h)."""

    _fields_ = (
        ("head", C.c_ubyte * 192),
        ("run_time_ns", C.c_uint64),
        ("run_cnt", C.c_uint64),
        ("recursion_misses", C.c_uint64),
    )


def _recursion_misses(descriptor: int) -> int:
    info, size = _ProgInfo(), C.c_uint32(C.sizeof(_ProgInfo))
    library().call_checked("bpf_obj_get_info_by_fd", descriptor, C.byref(info), C.byref(size), what="program info")
    return int(info.recursion_misses)


def load(path: Path, pins: Path | None, last_event_id: int = 0) -> AttachedGate:
    """Adopt the object at ``path`` if it is completely pinned, or else load, attach and pin it.

    What was pinned stays in force until the new programs are. With ``pins=None`` nothing is pinned, so the gate ends
    with this process. A new gate numbers its events after ``last_event_id``.

    Raises KernelError with the verifier's log, StalePins, OSError.
    """
    if pins is None:
        return _load_and_attach(_require_matching_abi(path), {}, last_event_id)
    digest = object_digest(path)
    _register_daemon(pins)
    _tear_down(pinned.staging_path(pins))  # of a daemon that was killed in the middle of this
    if pinned.digest_marker(pins, digest).is_dir() and not missing_programs(pins):
        return AttachedGate(pinned.open_all(pins / "maps"), pinned.open_all(pins / "programs"), pins, True)
    with pinned.opened(pins / "maps") as old:
        if pins.exists() and not upgrade.is_supported_layout(old):
            if 0 < upgrade.read_abi(old) < upgrade.OLDEST_ABI:
                raise StalePins(f"{pins} holds the gate of a version before 0.6.0, which stays", hint=UPGRADE_FIRST)
            raise StalePins(
                f"{pins} holds the tables of a newer version, or only a part of them", hint=pinned.DETACH_HINT
            )
        shared = {name: old[name] for name in upgrade.SHARED_TABLES if name in old}
        attached = _load_and_attach(_require_matching_abi(path), shared, 0 if old else last_event_id)
        try:
            if old:
                if missing := [hook.program for hook in hooks.plan().attach if hook.program not in attached.programs]:
                    raise StalePins(
                        f"{path} lacks {', '.join(missing)}, so the pinned programs stay", hint=REINSTALL_HINT
                    )
                upgrade.hand_over_counts(old, attached.programs["take_over_count"])
            else:
                Tables(attached.maps).configure()  # it says which ABI this is
            links = {name: library().call("bpf_link__fd", link) for name, link in attached._links.items()}
            pinned.pin_all(pins, digest, {"maps": attached.maps, "programs": attached.programs, "links": links})
        except BaseException:
            attached.detach()
            raise
    attached.pinned, attached.adopted = pins, bool(old)
    _tear_down(pinned.staging_path(pins))
    if old:
        log.info("the programs of this version have taken over from those that were pinned")
    return attached


def try_load(path: Path) -> None:
    """Load the object with its own tables, and drop it.

    Nothing is attached or pinned. Raises KernelError.
    """
    with _loaded(_require_matching_abi(path), {}) as (loaded, _):
        loaded.detach()


def missing_programs(pins: Path) -> list[str]:
    """List the programs that this kernel needs, and that are not pinned with their links.

    It includes :func:`misplaced_programs`.
    """
    wanted = [(kind, hook.program) for hook in hooks.plan().attach for kind in ("links", "programs")]
    wanted += [("programs", name) for name in hooks.HOOKLESS_PROGRAMS]
    return sorted({name for kind, name in wanted if not (pins / kind / name).exists()}.union(misplaced_programs(pins)))


def misplaced_programs(pins: Path) -> list[str]:
    """List the pinned programs that belong on the root control group, but are elsewhere.

    Raises KernelError, OSError.

    An older daemon in a container has attached them to that container's group.
    """
    links = (pins / "links" / hook.program for hook in hooks.HOOKS if not hook.function)
    return [link.name for link in links if link.exists() and _cgroup_of(link) != _ROOT_CGROUP_ID]


def _cgroup_of(link: Path) -> int:
    """Read the id of a pinned link's control group; 0 if that was removed, or the link was detached."""
    descriptor = library().call_checked("bpf_obj_get", os.fsencode(link), what=f"open {link}", hint=pinned.DETACH_HINT)
    try:
        info = (C.c_uint64 * 3)()  # struct bpf_link_info up to cgroup.cgroup_id (include/uapi/linux/bpf.h)
        size = C.c_uint32(C.sizeof(info))
        library().call_checked("bpf_obj_get_info_by_fd", descriptor, info, C.byref(size), what="link info")
        return int(info[2])
    finally:
        os.close(descriptor)


def _require_matching_abi(path: Path) -> Path:
    if problems := abi.mismatches(str(path)):
        raise KernelError(
            "the compiled object and this package do not fit: " + "; ".join(problems), hint=REINSTALL_HINT
        )
    return path


def _register_daemon(pins: Path) -> None:
    """Register this process as the daemon. Pinned programs let only our processes change them."""
    with pinned.opened(pins / "maps") as maps:
        if "selves" in maps:
            BpfTable(maps["selves"], abi.OwnProcessEntry, "selves").put(
                abi.DAEMON, abi.OwnProcessEntry(start_ticks(os.getpid()), os.getpid())
            )


def _tear_down(pins: Path) -> None:
    if not pinned.tear_down(pins):
        log.warning("some process still holds programs of the gate before this one; bpftool link show names it")


def _load_and_attach(path: Path, shared: Mapping[str, int] | None = None, last_event_id: int = 0) -> AttachedGate:
    """Load the object and attach its programs. ``shared`` has the existing tables, by name."""
    with _loaded(path, shared or {}) as (attached, programs):
        if last_event_id:
            BpfTable(attached.maps["stats"], abi.GateStats, "stats").put(0, abi.GateStats(next_intent=last_event_id))
        for hook in hooks.plan().attach:
            if hook.program in programs:  # if not, the self-test keeps the daemon from getting ready
                attached._links[hook.program] = _attach(programs[hook.program], hook)
    return attached


@contextlib.contextmanager
def _loaded(path: Path, shared: Mapping[str, int]) -> Iterator[tuple[AttachedGate, dict[str, int]]]:
    """Load the programs that this kernel needs, and yield libbpf's handles with them.

    An error drops everything.
    """
    lib, plan = library(), hooks.plan()
    lib.take_log()
    obj = lib.call_pointer("bpf_object__open_file", str(path).encode(), None, what=f"cannot open {path}")
    attached = AttachedGate({}, {}, None, False, {}, obj)
    try:
        maps = {lib.call("bpf_map__name", item).decode(): item for item in lib.list_items("bpf_object__next_map", obj)}
        every = lib.list_items("bpf_object__next_program", obj)
        programs = {lib.call("bpf_program__name", item).decode(): item for item in every}
        for name in programs.keys() - {hook.program for hook in plan.attach} - {*hooks.HOOKLESS_PROGRAMS}:
            lib.call_checked("bpf_program__set_autoload", programs.pop(name), False, what=f"cannot leave out {name}")
        for name, descriptor in shared.items():
            lib.call_checked("bpf_map__reuse_fd", maps[name], descriptor, what=f"cannot take over the table {name}")
        _verify(obj)
        attached.maps = {name: lib.call("bpf_map__fd", item) for name, item in maps.items()}
        attached.programs = {name: lib.call("bpf_program__fd", item) for name, item in programs.items()}
        yield attached, programs
    except BaseException:
        attached.detach()
        raise


def _verify(obj: int) -> None:
    """Load the object into the kernel.

    Raises KernelError, which names what the kernel lacks if the log does.
    """
    what = "the kernel refused the programs"
    try:
        library().call_checked("bpf_object__load", obj, what=what, hint="enforcerd --verbose")
    except KernelError as error:
        if error.errno not in (errno.ENOMEM, errno.EAGAIN):
            error.exit_code = Exit.NOT_INSTALLED  # another start would end in the same way
            if reason := reason_in_load_log(error.log):
                error.args, error.hint = (f"{what}: {reason}",), _OTHER_KERNEL_HINT
        raise


def _attach(program: int, hook: hooks.Hook) -> int:
    what = f"cannot attach {hook.program} to {hook.function or CGROUP_ROOT}"
    if hook.function:
        return library().call_pointer("bpf_program__attach", program, what=what, hint="enforcer doctor")
    root = os.open(CGROUP_ROOT, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        return library().call_pointer("bpf_program__attach_cgroup", program, root, what=what)
    finally:
        os.close(root)


def _switch_off(pins: Path) -> None:
    """Turn enforcement off in the configuration, because an unpinned link is freed only later."""
    with contextlib.suppress(KernelError), pinned.opened(pins / "maps") as maps:  # damaged pins go all the same
        _register_daemon(pins)
        table = BpfTable(maps.get("config", -1), abi.GateConfig, "config")
        if (config := table.get(0)) is not None:
            config.enforce = 0
            table.put(0, config)


def remove_pins(pins: Path) -> bool:
    """Switch off and remove the pinned gate. Returns True if there was one. Raises OSError."""
    existing = [place for place in (pins, pinned.staging_path(pins)) if exists(place)]
    for place in existing:
        _switch_off(place)
        shutil.rmtree(place)
    return bool(existing)


def reason_in_load_log(log: str) -> str:
    """Return one line on why the load failed, or "".

    It names the field, kfunc or hook that the kernel lacks, or else quotes the verifier.
    """
    for pattern, sentence in _LOAD_FAILURES:
        if found := re.search(pattern, log, re.MULTILINE):
            return found.expand(sentence)
    if found := _VERIFIER_LOG.search(log):
        for line in reversed(found[2].splitlines()):
            if line.strip() and not line.startswith(_STATISTICS):
                return f"its verifier says of {found[1]}: {line.strip()}"
    return ""
