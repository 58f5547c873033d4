# SPDX-License-Identifier: GPL-2.0-or-later
"""A record as those read it who go through a whole log: only what they need, decoded in one step.

It is ten times quicker to make than a ``Record``, and its fields have the same names. **Its strings are not escaped.**
msgspec decodes it if that is installed. A line that msgspec refuses is read as a ``Record`` is: a missing or mistyped
value is an empty one.
"""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Collection
from dataclasses import KW_ONLY, dataclass, field, is_dataclass
from datetime import datetime
from functools import cache
from types import GenericAlias, UnionType
from typing import Any, get_args, get_origin, get_type_hints

from enforcer.audit.view import parse_time


@dataclass(frozen=True, slots=True)
class LineCaller:
    """Who asked."""

    pid: int = 0
    tid: int = 0
    uid: int = 0
    comm: str = ""
    exe: str = ""
    unit: str = ""
    cgroup: str = ""


@dataclass(slots=True)
class LineHolder:
    """Who stood in the way."""

    node: str = ""
    boot_id: str = ""
    since: str = ""
    liveness: str = ""
    resource: str = ""
    mode: str = ""
    token: int = 0


@dataclass(slots=True)
class LineDevice:
    """The device that was wanted."""

    dev: str = ""
    name: str = ""
    resources: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()


@dataclass(slots=True)
class Line:
    """The keys are those of enforcer.audit(5)."""

    schema: int = 0
    seq: int = 0
    id: str = ""
    boot_id: str = ""
    time: str = ""
    node: str = ""
    kind: str = ""
    effect: str = ""
    reason: str = ""
    rule: str = ""
    default: str = ""
    source: str = ""
    holder: LineHolder | None = None
    token: int = 0
    caller: LineCaller = field(default_factory=LineCaller)
    device: LineDevice | None = None
    source_path: str = ""
    target: str = ""
    fstype: str = ""
    latency_us: dict[str, int] = field(default_factory=dict)
    remedy: str = ""
    lost: int = 0
    resource: str = ""
    resources: tuple[str, ...] = ()
    name: str = ""
    mode: str = ""
    since: str = ""
    until: str = ""
    prev: str | None = None
    _: KW_ONLY  # a released subclass has its own field after ``prev``
    claim: str = ""
    forbidden: bool | None = None
    boot_ids: tuple[str, ...] = ()
    detail: str = ""

    @property
    def when(self) -> datetime | None:
        """The time of the record, or None if it holds none."""
        return parse_time(self.time)

    @property
    def subject(self) -> str:
        """What it is about, by a name that is the same on all nodes if there is one."""
        device = self.device
        if device and device.resources:
            return self.holder.resource if self.holder else device.resources[0]
        return self.source_path or (device.name or device.dev if device else self.target)


def decoder(shape: type, unread: Collection[str] = ()) -> Callable[[bytes], list[Any]]:
    """Turns each line into a ``shape``, or into None if it is no JSON object.

    ``unread`` keys may stay empty. One of an inner object is written as ``caller.pid``.
    """

    def loosely(text: bytes) -> Any:
        try:
            return _fitted(json.loads(text), shape)
        except (ValueError, RecursionError):
            return None

    try:
        import msgspec
    except ImportError:  # Debian 12 has no package of it
        return lambda block: [*map(loosely, io.BytesIO(block))]
    strict = msgspec.json.Decoder(_as_struct(shape, unread))

    def quickly(text: bytes) -> Any:
        try:
            return strict.decode(text)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return loosely(text)

    def at_once(block: bytes) -> list[Any]:
        try:
            return strict.decode_lines(block)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return [*map(quickly, io.BytesIO(block))]

    return at_once


@cache
def _fields(shape: type) -> dict[str, Any]:
    return {name: kind for name, kind in get_type_hints(shape).items() if kind is not KW_ONLY}


def _as_struct(shape: Any, unread: Collection[str] = ()) -> Any:
    """The same type with a Struct of msgspec for each dataclass in it: that is decoded in half the time."""
    import msgspec

    origin, inner = get_origin(shape), get_args(shape)
    if origin is UnionType:
        return _as_struct(inner[0], unread) | None
    if origin is tuple:
        return GenericAlias(tuple, (_as_struct(inner[0]), ...))
    if not (isinstance(shape, type) and is_dataclass(shape)):
        return shape
    empty, shared = shape(), {x: found for x in dir(shape) if isinstance(found := getattr(shape, x), property)}
    shared |= {name: getattr(empty, name) for name in unread if "." not in name}
    read = [
        (
            name,
            _as_struct(kind, [x.partition(".")[2] for x in unread if x.startswith(f"{name}.")]),
            getattr(empty, name),
        )
        for name, kind in _fields(shape).items()
        if name not in unread
    ]
    return msgspec.defstruct(shape.__name__, read, namespace=shared, frozen=True, gc=False)


def _fitted(value: Any, shape: Any) -> Any:
    """What of a JSON value has this type; None if nothing has."""
    if type(shape) is type and not is_dataclass(shape):
        return value if type(value) is shape else None
    origin, inner = get_origin(shape), get_args(shape)
    if origin is UnionType:
        return _fitted(value, inner[0])
    if origin is tuple:
        items = value if isinstance(value, list) else ()
        return tuple(found for item in items if (found := _fitted(item, inner[0])) is not None)
    if not isinstance(value, dict):
        return None
    shapes = dict.fromkeys(value, inner[1]) if origin is dict else _fields(shape)
    kept = {key: _fitted(item, shapes[key]) for key, item in value.items() if key in shapes}
    return shape(**{key: item for key, item in kept.items() if item is not None})
