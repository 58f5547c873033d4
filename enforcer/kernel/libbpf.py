# SPDX-License-Identifier: GPL-2.0-or-later
"""libbpf.so.1 through ctypes: only functions that libbpf 1.1 (Debian 12) has.

No binding on PyPI loads a precompiled object with sleepable LSM programs, and a compiler at run time (BCC) cannot
use kfuncs. ctypes needs no compiler and no ABI wheel; the price is that every signature is written down here, or
64-bit pointers would be cut.
"""

from __future__ import annotations

import ctypes as C
import os
import sys
from collections.abc import Callable
from functools import cache
from typing import Any

from enforcer.linux import distribution
from enforcer.util.errors import EnforcerError, PrerequisiteMissing

_SEARCH_PATHS = (
    f"{sys.base_prefix}/lib/carried/libbpf.so.1",  # a tree of the Helm chart, whose glibc may not fit the host's
    "/lib/x86_64-linux-gnu/libbpf.so.1",
    "/usr/lib/x86_64-linux-gnu/libbpf.so.1",
    "/usr/lib/aarch64-linux-gnu/libbpf.so.1",
    "/usr/lib64/libbpf.so.1",
    "libbpf.so.1",
)

RING_CALLBACK = C.CFUNCTYPE(C.c_int, C.c_void_p, C.c_void_p, C.c_size_t)
_PRINT = C.CFUNCTYPE(C.c_int, C.c_int, C.c_char_p, C.c_void_p)
_DEBUG = 2  # enum libbpf_print_level

_P, _S, _I, _U32, _U64 = C.c_void_p, C.c_char_p, C.c_int, C.c_uint32, C.c_uint64
_SIGNATURES: dict[str, tuple[Any, list[Any]]] = {
    "bpf_object__open_file": (_P, [_S, _P]),
    "bpf_object__load": (_I, [_P]),
    "bpf_object__close": (None, [_P]),
    "bpf_object__next_program": (_P, [_P, _P]),
    "bpf_object__next_map": (_P, [_P, _P]),
    "bpf_program__name": (_S, [_P]),
    "bpf_program__section_name": (_S, [_P]),
    "bpf_program__attach": (_P, [_P]),
    "bpf_program__attach_cgroup": (_P, [_P, _I]),
    "bpf_program__fd": (_I, [_P]),
    "bpf_program__set_autoload": (_I, [_P, C.c_bool]),
    "bpf_prog_get_next_id": (_I, [_U32, C.POINTER(_U32)]),
    "bpf_prog_test_run_opts": (_I, [_I, _P]),
    "bpf_link__fd": (_I, [_P]),
    "bpf_link__destroy": (_I, [_P]),
    "bpf_map__name": (_S, [_P]),
    "bpf_map__fd": (_I, [_P]),
    "bpf_map__reuse_fd": (_I, [_P, _I]),
    "bpf_obj_pin": (_I, [_I, _S]),
    "bpf_obj_get": (_I, [_S]),
    "bpf_obj_get_info_by_fd": (_I, [_I, _P, C.POINTER(_U32)]),
    "bpf_map_lookup_elem": (_I, [_I, _P, _P]),
    "bpf_map_update_elem": (_I, [_I, _P, _P, _U64]),
    "bpf_map_delete_elem": (_I, [_I, _P]),
    "bpf_map_get_next_key": (_I, [_I, _P, _P]),
    "ring_buffer__new": (_P, [_I, RING_CALLBACK, _P, _P]),
    "ring_buffer__consume": (_I, [_P]),
    "ring_buffer__epoll_fd": (_I, [_P]),
    "ring_buffer__free": (None, [_P]),
    "libbpf_set_print": (_P, [_PRINT]),
    "btf__parse": (_P, [_S, _P]),
    "btf__free": (None, [_P]),
    "btf__find_by_name_kind": (C.c_int32, [_P, _S, _U32]),
    "btf__type_by_id": (_P, [_P, _U32]),
    "btf__name_by_offset": (_S, [_P, _U32]),
    "btf__resolve_size": (C.c_int64, [_P, _U32]),
}


class KernelError(EnforcerError):
    """A bpf(2) or libbpf call failed. ``log`` holds the output of libbpf and the verifier."""

    def __init__(self, message: str, *, errno: int = 0, hint: str = "", log: str = "") -> None:
        text = f"{message}: {os.strerror(errno)}" if errno else message
        super().__init__(text, hint=hint)
        self.errno = errno
        self.log = log


class Libbpf:
    """The loaded library. One per process; get it from :func:`library`."""

    def __init__(self, handle: C.CDLL) -> None:
        self._handle = handle
        self._log_lines: list[str] = []
        for name, (result, arguments) in _SIGNATURES.items():
            function = getattr(handle, name)
            function.restype, function.argtypes = result, arguments
        libc = C.CDLL(None)
        libc.vasprintf.argtypes = [_P, _S, _P]

        def record_log(level: int, fmt: bytes, arguments: int) -> int:
            if level >= _DEBUG:  # thousands of lines at each load
                return 0
            message = _P()  # of any length: the verifier gives its reason at the end of its log
            if libc.vasprintf(C.byref(message), fmt, arguments) >= 0:
                self._log_lines.append(C.string_at(message).decode("utf-8", "replace"))
                libc.free(message)
                del self._log_lines[:-400]
            return 0

        self._log_callback = _PRINT(record_log)  # must outlive the library
        handle.libbpf_set_print(self._log_callback)

    def take_log(self) -> str:
        """Return and clear libbpf's output, which has the verifier's log after a failed load."""
        text, self._log_lines = "".join(self._log_lines), []
        return text

    def call(self, name: str, *arguments: Any) -> Any:
        """Call a function of the table; returns its plain result with errno in :func:`ctypes.get_errno`."""
        C.set_errno(0)
        return getattr(self._handle, name)(*arguments)

    def call_pointer(self, name: str, *arguments: Any, what: str, hint: str = "") -> int:
        """Call a function that returns a pointer. Raises KernelError if it is NULL."""
        result = self.call(name, *arguments)
        if not result:
            raise KernelError(what, errno=C.get_errno(), hint=hint, log=self.take_log())
        return int(result)

    def call_checked(self, name: str, *arguments: Any, what: str, hint: str = "") -> int:
        """Call a function that returns a negative errno on failure. Raises KernelError."""
        result = int(self.call(name, *arguments))
        if result < 0:
            raise KernelError(what, errno=C.get_errno() or -result, hint=hint, log=self.take_log())
        return result

    def list_items(self, name: str, obj: int) -> list[int]:
        """List all programs or maps of an object.

        ``name`` is ``bpf_object__next_program`` or ``bpf_object__next_map``.
        """
        found: list[int] = []
        item = self.call(name, obj, None)
        while item:
            found.append(int(item))
            item = self.call(name, obj, item)
        return found


@cache
def library() -> Libbpf:
    """Load libbpf.so.1 from fixed places. Raises PrerequisiteMissing.

    ``ctypes.util.find_library`` is not used: it may run a compiler found in $PATH, as root.
    """
    for path in _SEARCH_PATHS:
        try:
            return Libbpf(C.CDLL(path, use_errno=True))
        except OSError:
            continue
        except AttributeError as missing:
            raise PrerequisiteMissing(f"{path} is too old: {missing}", hint="install libbpf 1.1 or newer") from missing
    raise PrerequisiteMissing("libbpf.so.1 is not installed", hint=distribution.install_command("libbpf1"))


def id_of(descriptor: int) -> int:
    """Return the id of a table, program or link.

    It is the second field of its struct bpf_*_info. Raises KernelError.
    """
    info = (C.c_uint32 * 2)()
    library().call_checked(
        "bpf_obj_get_info_by_fd", descriptor, info, C.byref(_U32(C.sizeof(info))), what="object info"
    )
    return int(info[1])


class _RunOptions(C.Structure):
    """The beginning of struct bpf_test_run_opts (libbpf, bpf.h)."""

    _fields_ = (
        ("sz", C.c_size_t),
        *(("data_in", _P), ("data_out", _P), ("data_size_in", _U32), ("data_size_out", _U32)),
        *(("ctx_in", _P), ("ctx_out", _P), ("ctx_size_in", _U32), ("ctx_size_out", _U32)),
        *(("retval", _U32), ("repeat", _I)),
    )


def run_program(descriptor: int, argument: C.Structure | C.c_uint32) -> int:
    """Run a program of the type ``syscall``, and return its result. Raises KernelError."""
    options = _RunOptions(sz=C.sizeof(_RunOptions), ctx_in=C.addressof(argument), ctx_size_in=C.sizeof(argument))
    library().call_checked("bpf_prog_test_run_opts", descriptor, C.byref(options), what="cannot run a kernel program")
    return int(options.retval)


def wrap_ring_callback(handle: Callable[[bytes], bool]) -> Any:
    """Wrap ``handle`` as a ring buffer callback: the record is copied, and no exception crosses into C.

    If it returns False, ``ring_buffer__consume`` ends after this record.
    """

    def receive(_context: int, data: int, size: int) -> int:
        try:
            return 0 if handle(C.string_at(data, size)) else -1
        except Exception as error:  # an exception must not leave a C callback; the caller's handler logs its own
            import logging

            logging.getLogger(__name__).exception("kernel event could not be handled: %s", error)
        return 0

    return RING_CALLBACK(receive)
