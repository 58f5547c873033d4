# SPDX-License-Identifier: GPL-2.0-or-later
"""Decompress rotated logs.

The first bytes identify the compressor, because logrotate's ``compressext`` may be anything.
``linux/files/compressors.py`` lists the formats.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any, Final

from enforcer.linux.files.compressors import BROTLI, Compressor, identify
from enforcer.util.errors import PrerequisiteMissing

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

MAGIC_BYTES: Final = 16  # bytes that identify the compressor
_IN, _OUT = 16 * 1024, 64 * 1024


def detect_compressor(head: bytes, name: str = "") -> Compressor | None:
    """Return the compressor of a file that starts with ``head``; None if it is not compressed."""
    return identify(head) or (BROTLI if name.endswith(".br") and head and not head.startswith(b'{"') else None)


def open_decompressed(raw: io.BufferedReader, name: str) -> io.BufferedReader:
    """Return a reader of the decompressed content of a file or pipe.

    Reading raises EOFError if it is damaged, OSError or PrerequisiteMissing.
    """
    return io.BufferedReader(_Stream(_chunks(raw, name)), _OUT)


class _Stream(io.RawIOBase):
    def __init__(self, chunks: Generator[bytes, None, None]) -> None:
        self._chunks, self._rest = chunks, b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer)
        chunk = self._rest or next(filter(None, self._chunks), b"")
        count = min(len(view), len(chunk))
        view[:count], self._rest = chunk[:count], chunk[count:]
        return count

    def close(self) -> None:
        self._chunks.close()
        super().close()


def _chunks(raw: io.BufferedReader, name: str) -> Generator[bytes, None, None]:
    """Decompress one stream after another, as cat(1) joins them.

    lzma.open would silently drop what follows.
    """
    head = raw.read(MAGIC_BYTES)
    while (compressor := detect_compressor(head, name)) and not compressor.package:
        head = (yield from _decompress_in_python(compressor, head, raw)).lstrip(b"\0")
        while len(head) < MAGIC_BYTES and (more := raw.read(MAGIC_BYTES)):
            head = (head + more).lstrip(b"\0")
    if compressor:
        yield from _decompress_with_program(compressor, head, raw, name)
    else:
        yield head
        yield from iter(raw.read1, b"")


def _decompress_in_python(compressor: Compressor, data: bytes, raw: io.BufferedReader) -> Generator[bytes, None, bytes]:
    """Unpack one stream, and return the bytes that were read beyond its end."""
    import bz2
    import lzma
    import zlib

    makers: dict[str, Any] = {"gzip": lambda: zlib.decompressobj(31), "bzip2": bz2.BZ2Decompressor}
    state = makers.get(compressor.name, lzma.LZMADecompressor)()
    while True:
        try:
            chunk = state.decompress(data, _OUT)
        except (OSError, lzma.LZMAError, zlib.error) as error:
            raise EOFError(f"its {compressor.name} data is damaged ({error})") from error
        yield chunk
        if state.eof:
            return bytes(state.unused_data)
        data = getattr(state, "unconsumed_tail", b"")
        if not (chunk or data or (data := raw.read1(_IN))):
            raise EOFError(f"its {compressor.name} data is cut off")


def _decompress_with_program(compressor: Compressor, head: bytes, raw: io.BufferedReader, name: str) -> Iterator[bytes]:
    import os
    import subprocess
    import threading

    def feed(source: int, sink: int) -> None:
        with contextlib.suppress(OSError), open(source, "rb", 0) as rest, open(sink, "wb") as pipe:
            pipe.write(prefix)
            pipe.writelines(iter(lambda: rest.read(_OUT), b""))

    prefix = head + raw.read1()  # empties the buffer: the thread has a descriptor of its own, and may outlive ``raw``
    out, sink = os.pipe()
    try:
        child = subprocess.Popen(
            [compressor.program, "-dc"], stdin=out, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
    except FileNotFoundError:
        os.close(sink)
        what = f"{name} is packed with {compressor.program}, which is not installed"
        raise PrerequisiteMissing(what, hint=f"install the package {compressor.package}") from None
    finally:
        os.close(out)
    threading.Thread(target=feed, args=(os.dup(raw.fileno()), sink), daemon=True).start()
    with child:
        assert child.stdout is not None
        try:
            while chunk := os.read(child.stdout.fileno(), _OUT):
                yield chunk
            if child.wait():
                raise EOFError(
                    f"it is damaged or cut off ({compressor.program} -d ends with status {child.returncode})"
                )
        finally:
            child.kill()
