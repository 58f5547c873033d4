# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes the ``AuditRecord`` of a plain line quickly, if msgspec is installed.

A line is plain if ``AuditRecord.parse`` would change nothing in it: each value has its type, and each text is short,
printable ASCII. Nearly all lines are. msgspec checks that, and an uncertain line is left to ``AuditRecord.parse``.
"""

from __future__ import annotations

from dataclasses import fields
from functools import cache
from operator import attrgetter
from types import GenericAlias
from typing import Annotated, Any, NoReturn

from enforcer.audit.read.record_filter import is_literal
from enforcer.audit.read.view import AuditRecord, DeviceView, HolderView, corrected_reason
from enforcer.model.intent import Caller
from enforcer.util.escape import NAME_LIMIT, to_json

_LIMITS = {"comm": 64, "build_id": 64, "syscall": 64, "reason": 1024, "remedy": 1024}  # none above that of a Record
_VALUES = attrgetter(*(each.name.replace("errno_", "errno.") for each in fields(AuditRecord)))


def plain_record(line: bytes) -> AuditRecord | None:
    """Make the record of a plain line. Returns None for any other line, and without msgspec."""
    codec = _codec()
    if codec is None or not is_literal(line):
        return None
    try:
        raw = codec.decode(line)
        typed = codec.convert(raw, codec.shape)
    except codec.errors:
        return None
    made = AuditRecord(*_VALUES(typed))
    made.raw, made.plain, made.reason = raw, True, corrected_reason(typed.reason)
    made.caller = Caller(*codec.values(typed.caller))
    made.holder = HolderView(*codec.values(typed.holder)) if raw.get("holder") else None
    made.device = DeviceView(*codec.values(typed.device)) if raw.get("device") else None
    return made


def as_json(record: AuditRecord) -> str:
    """Write any record exactly as ``to_json`` does."""
    codec = _codec() if record.plain else None
    return codec.encode(record.raw).decode("ascii") if codec else to_json(record.raw)


class _Codec:
    """The parts of msgspec that are needed. Raises ImportError."""

    def __init__(self) -> None:
        import msgspec

        self.decode = msgspec.json.Decoder(dict, float_hook=_no_fractions).decode
        self.encode = msgspec.json.Encoder().encode
        self.convert, self.values = msgspec.convert, msgspec.structs.astuple
        self.errors = (msgspec.MsgspecError, ValueError, RecursionError)
        errno = msgspec.defstruct("Errno", [("name", _text(), ""), ("number", int, 0)], frozen=True)
        caller = _shape(Caller)
        self.shape = _shape(
            AuditRecord,
            errno=(errno, errno()),
            holder=(_shape(HolderView) | None, None),
            caller=(caller, caller()),
            device=(_shape(DeviceView) | None, None),
            latency_us=(GenericAlias(dict, (_text(32), int)), {}),
        )


@cache
def _codec() -> _Codec | None:
    try:
        return _Codec()
    except ImportError:  # Debian 12 has no package of msgspec
        return None


def _text(limit: int = NAME_LIMIT) -> Any:
    import msgspec

    return Annotated[str, msgspec.Meta(max_length=limit)]


def _shape(view: Any, **others: tuple[Any, Any]) -> Any:
    """Make a Struct with the fields of a dataclass. ``others`` has the type and the default of each inner object."""
    import msgspec

    simple = {"int": (int, 0), "bool": (bool, False), "tuple[str, ...]": (GenericAlias(tuple, (_text(), ...)), ())}
    own = {x.name: simple.get(str(x.type)) or (_text(_LIMITS.get(x.name, NAME_LIMIT)), "") for x in fields(view)}
    typed = [(name, kind, default) for name, (kind, default) in (own | others).items()]
    return msgspec.defstruct("Plain", typed, frozen=True, gc=False)


def _no_fractions(text: str) -> NoReturn:
    """Leave a line with a fraction to the slow path.

    msgspec writes some fractions unlike ``to_json``.
    """
    raise ValueError(text)
