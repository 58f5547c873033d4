# SPDX-License-Identifier: GPL-2.0-or-later
"""Decodes blocks of a log into dataclasses that have only some keys of a record, such as ``Line``.

msgspec decodes them if that is installed. A line that msgspec refuses is read as an ``AuditRecord`` is: a missing or
mistyped value is an empty one. **Strings are not escaped.**
"""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Collection
from dataclasses import KW_ONLY, is_dataclass
from functools import cache, partial
from types import GenericAlias, UnionType
from typing import Any, get_args, get_origin, get_type_hints

from enforcer.audit.read.record_filter import is_literal

_SMALL_INPUT_BYTES = 200_000  # bytes; they are decoded in less time than it takes to load msgspec


def decoder(shape: type, skipped: Collection[str] = ()) -> Callable[[bytes], list[Any]]:
    """Return a function that decodes each line into a ``shape``, or None if it is no JSON object.

    ``skipped`` keys may stay empty. One of an inner object is written as ``caller.pid``.
    """

    decode_leniently = partial(_decode_leniently, shape)
    try:
        import msgspec
    except ImportError:  # Debian 12 has no package of it
        return lambda block: [*map(decode_leniently, io.BytesIO(block))]
    strict = msgspec.json.Decoder(_as_struct(shape, skipped))

    def decode_line(text: bytes) -> Any:
        try:
            return strict.decode(text)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return decode_leniently(text)

    def decode_block(block: bytes) -> list[Any]:
        try:
            return strict.decode_lines(block)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return [*map(decode_line, io.BytesIO(block))]

    return decode_block


def lazy_decoder(shape: type) -> Callable[[bytes], list[Any]]:
    """Do the same as :func:`decoder`, but load msgspec only for much text, or for lines that are damaged."""
    quick = cache(partial(decoder, shape))
    size = 0

    def decode(block: bytes) -> list[Any]:
        nonlocal size
        size += len(block)
        if (
            size < _SMALL_INPUT_BYTES
            and is_literal(block)
            and all(found := [_decode_leniently(shape, x) for x in io.BytesIO(block)])
        ):
            return found
        return quick()(block)

    return decode


def _decode_leniently(shape: type, text: bytes) -> Any:
    try:
        return _coerce(json.loads(text), shape)
    except (ValueError, RecursionError):
        return None


@cache
def _fields(shape: type) -> dict[str, Any]:
    return {name: kind for name, kind in get_type_hints(shape).items() if kind is not KW_ONLY}


def _as_struct(shape: Any, skipped: Collection[str] = ()) -> Any:
    """Replace each dataclass in a type by a msgspec Struct, which is decoded in half the time."""
    import msgspec

    origin, inner = get_origin(shape), get_args(shape)
    if origin is UnionType:
        return _as_struct(inner[0], skipped) | None
    if origin is tuple:
        return GenericAlias(tuple, (_as_struct(inner[0]), ...))
    if not (isinstance(shape, type) and is_dataclass(shape)):
        return shape
    empty, shared = shape(), {x: found for x in dir(shape) if isinstance(found := getattr(shape, x), property)}
    shared |= {name: getattr(empty, name) for name in skipped if "." not in name}
    read = [
        (
            name,
            _as_struct(kind, [x.partition(".")[2] for x in skipped if x.startswith(f"{name}.")]),
            getattr(empty, name),
        )
        for name, kind in _fields(shape).items()
        if name not in skipped
    ]
    return msgspec.defstruct(shape.__name__, read, namespace=shared, frozen=True, gc=False)


def _coerce(value: Any, shape: Any) -> Any:
    """Return the parts of a JSON value that have this type, or None if there are none."""
    if type(shape) is type and not is_dataclass(shape):
        return value if type(value) is shape else None
    origin, inner = get_origin(shape), get_args(shape)
    if origin is UnionType:
        return _coerce(value, inner[0])
    if origin is tuple:
        items = value if isinstance(value, list) else ()
        return tuple(found for item in items if (found := _coerce(item, inner[0])) is not None)
    if not isinstance(value, dict):
        return None
    shapes = dict.fromkeys(value, inner[1]) if origin is dict else _fields(shape)
    kept = {key: _coerce(item, shapes[key]) for key, item in value.items() if key in shapes}
    return shape(**{key: item for key, item in kept.items() if item is not None})
