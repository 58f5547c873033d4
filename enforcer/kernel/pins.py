# SPDX-License-Identifier: GPL-2.0-or-later
"""The directory in bpffs that keeps the gate in force while no daemon runs.

It holds ``maps/``, ``programs/``, ``links/``, and an empty directory ``object-DIGEST`` that names the object. It is
built beside its place and put there in one step.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from enforcer.kernel.libbpf import KernelError, id_of, library
from enforcer.linux.presence import exists

DETACH_HINT = "end enforcement first: enforcerd --detach"
UNLOAD_TIMEOUT_S = 20.0
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2


def staging_path(pins: Path) -> Path:
    """Return the directory in which the next gate is built, and the last one is torn down."""
    return pins.with_name(pins.name + "_new")  # bpffs allows no dot in a name (kernel/bpf/inode.c, bpf_lookup)


def digest_marker(pins: Path, digest: str) -> Path:
    """Return the directory whose name identifies the pinned object."""
    return pins / f"object-{digest[:32]}"


def open_all(directory: Path) -> dict[str, int]:
    """Open each pin and return the descriptors by name. Raises KernelError."""
    return {
        pin.name: library().call_checked("bpf_obj_get", os.fsencode(pin), what=f"open {pin}", hint=DETACH_HINT)
        for pin in sorted(directory.glob("*"))
    }


@contextmanager
def opened(directory: Path) -> Iterator[dict[str, int]]:
    """Open each pin for the duration of the block, and yield the descriptors by name."""
    found = open_all(directory)
    try:
        yield found
    finally:
        for descriptor in found.values():
            os.close(descriptor)


def ids(directory: Path) -> dict[str, int]:
    """Return the kernel's id of each pinned object, by name. Raises KernelError."""
    with opened(directory) as found:
        return {name: id_of(descriptor) for name, descriptor in found.items()}


def pin_all(pins: Path, digest: str, kinds: Mapping[str, Mapping[str, int]]) -> None:
    """Pin descriptors by kind and name.

    The former content of ``pins`` moves to :func:`staging_path`. Raises KernelError, OSError.
    """
    draft = staging_path(pins)
    try:
        digest_marker(draft, digest).mkdir(parents=True, mode=0o700)
        for kind, descriptors in kinds.items():
            (draft / kind).mkdir(mode=0o700)
            for name, descriptor in descriptors.items():
                if "." not in name:  # else a data section: the programs hold it, and nobody else wants it
                    library().call_checked(
                        "bpf_obj_pin", descriptor, os.fsencode(draft / kind / name), what=f"pin {name}"
                    )
        flags = _RENAME_EXCHANGE if exists(pins) else 0
        if ctypes.CDLL(None, use_errno=True).renameat2(_AT_FDCWD, bytes(draft), _AT_FDCWD, bytes(pins), flags):
            raise KernelError(f"cannot put the pins at {pins}", errno=ctypes.get_errno())
    except BaseException:
        shutil.rmtree(draft, ignore_errors=True)
        raise


def tear_down(pins: Path) -> bool:
    """Detach a gate that another one has replaced.

    Returns False if a program outlives its pins. Raises KernelError, OSError.

    The programs that decide go first, because they would refuse without the notes of the others. The kernel frees an
    unpinned link some time later.
    """
    if not exists(pins):
        return True
    deciding = {
        name: at for name, at in ids(pins / "programs").items() if name.startswith(("gate_", "guard_", "check_"))
    }
    for name in deciding:
        (pins / "links" / name).unlink(missing_ok=True)
        (pins / "programs" / name).unlink()
    end_s = time.monotonic() + UNLOAD_TIMEOUT_S
    while (still_loaded := any(map(_is_loaded, deciding.values()))) and time.monotonic() < end_s:
        time.sleep(0.02)
    shutil.rmtree(pins)
    return not still_loaded


def _is_loaded(program: int) -> bool:
    following = ctypes.c_uint32()
    library().call("bpf_prog_get_next_id", program - 1, ctypes.byref(following))
    return following.value == program
