# SPDX-License-Identifier: GPL-2.0-or-later
"""Encodes the requests to an external lease store, and validates its answers.

docs/external-protocol.md has the protocol: one JSON object per line, each with the number of the schema. The peer may
be anybody's program, so nothing from it is taken on trust: unknown keys, a wrong type, an invalid token or an
unprintable name void the whole answer, never a part of it. The exception is what a node has published, which the peer
only passes on. Texts for people are escaped here, once, on their way in.

The module is pure: no I/O, no clock. Every function that reads raises :class:`ProtocolViolation` with a clause that
names the field.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeVar

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Guarantee, HeldLease, Holder, Lease, Liveness, NodeRecord
from enforcer.stores import terms
from enforcer.util.escape import for_terminal, to_json

SCHEMA = 1  # unless the settings name another one
WITH_TERMS = 2  # from this schema on, claims and leases may have extents and a hand-over
LINE_BYTES = 1 << 20  # of one message, either way
MAX_TOKEN = (1 << 63) - 1
NAME_CHARS, RESOURCE_CHARS, TEXT_CHARS = 255, 1024, 300
CALLS = ("hello", "authorise", "gone", "refused", "who", "adopt", "forget", "fenced", "publish")  # a peer knows them
OPTIONAL = ("prepare", "mounted")  # sent only to a peer that named them in its hello

T = TypeVar("T")
Json = Mapping[str, Any]
LastGrants = Mapping[str, tuple[str, int]]  # LUN -> node and token of the last grant on it


class ProtocolViolation(ValueError):
    """An answer that this schema does not allow."""


@dataclass(frozen=True, slots=True)
class PeerGrant:
    """The answer ``granted``: the set's records, the leases taken over, and its LUNs' last grants."""

    token: int
    kept: bool  # nothing was written: it was ours already, as wanted
    leases: tuple[HeldLease, ...]
    taken_over: tuple[HeldLease, ...]
    last: LastGrants


@dataclass(frozen=True, slots=True)
class PeerState:
    """The answer ``state``: all that the peer knows, at one moment."""

    leases: tuple[HeldLease, ...]
    nodes: tuple[NodeRecord, ...]
    fenced: Mapping[tuple[str, str], str]  # (node, boot id) -> since, RFC 3339
    last: LastGrants


def encode_request(number: int, call: str, body: Json, schema: int = SCHEMA) -> bytes:
    """Encode a request as one line.

    Raises ProtocolViolation if it is longer than a peer has to read.
    """
    line = to_json({"schema": schema, "id": number, "call": call, **body}).encode() + b"\n"
    if len(line) > LINE_BYTES:
        raise ProtocolViolation(f"the request is longer than {LINE_BYTES} bytes")
    return line


def holder_body(holder: Holder) -> dict[str, str]:
    """Encode a holder for a message."""
    return {"node": holder.node, "boot_id": holder.boot_id, "session": holder.session}


def resource_names(resources: Iterable[ResourceId]) -> list[str]:
    """Encode resources for a message."""
    return [str(resource) for resource in sorted(resources)]


def parse_line(line: bytes, schema: int = SCHEMA) -> tuple[int, dict[str, Any]]:
    """Parse one answer into its id and the rest.

    An error here cannot be attributed to any request.
    """
    try:
        value = json.loads(line, object_pairs_hook=_object, parse_constant=_no_constant)
    except ProtocolViolation:
        raise
    except (ValueError, RecursionError) as error:
        raise ProtocolViolation(f"a line that is not JSON ({for_terminal(str(error), 80)})") from None
    if not isinstance(value, dict):
        raise ProtocolViolation("a line that is not a JSON object")
    if type(value.get("schema")) is not int or value["schema"] != schema:
        shown = for_terminal(repr(value.get("schema")), 40)
        raise ProtocolViolation(f"schema {shown}, and this enforcer speaks {schema}")
    number = value.get("id")
    if type(number) is not int or number < 1:
        raise ProtocolViolation("an answer without the id of a request")
    del value["schema"], value["id"]
    return number, value


def answer_kind(body: Json) -> str:
    """Return the kind of an answer."""
    return _text(body, "answer", NAME_CHARS)


def read_hello(body: Json) -> tuple[str, frozenset[str]]:
    """Return the peer's name and version, and the optional calls that it wants."""
    _check_keys(body, "peer", "optional")
    wanted = frozenset(_strings(body, "optional"))
    if not wanted <= set(OPTIONAL):
        raise ProtocolViolation('"optional" names a call that is none')
    return _text(body, "peer", NAME_CHARS), wanted


def read_reason(body: Json) -> tuple[str, str]:
    """Return the reason and remedy of ``unknown`` and ``lost``: a clause, and what to type."""
    _check_keys(body, "reason", "remedy")
    return _display_text(body, "reason").rstrip("."), _display_text(body, "remedy", empty=True)


def read_grant(body: Json) -> PeerGrant:
    _check_keys(body, "token", "kept", "leases", "taken_over", "last")
    if not isinstance(body.get("kept"), bool):
        raise ProtocolViolation('"kept" is not true or false')
    return PeerGrant(
        _token(body), body["kept"], _leases(body, "leases"), _leases(body, "taken_over"), _last_grants(body)
    )


def read_leases(body: Json) -> tuple[HeldLease, ...]:
    """Return the leases in the answers ``blocked``, ``changed`` and ``leases``."""
    _check_keys(body, "leases")
    return _leases(body, "leases")


def read_released(body: Json) -> frozenset[ResourceId]:
    """Return the resources of ``released``: those that were held under the token until now."""
    _check_keys(body, "resources")
    return frozenset(_resource(name) for name in _strings(body, "resources"))


def read_state(body: Json) -> PeerState:
    _check_keys(body, "leases", "nodes", "fenced", "last")
    nodes = _read_list(body, "nodes", _node)
    if len({node.holder.node for node in nodes if node.live}) < sum(node.live for node in nodes):
        raise ProtocolViolation("one node is live twice")
    return PeerState(
        _leases(body, "leases"), nodes, dict(_read_list(body, "fenced", _fencing_fact)), _last_grants(body)
    )


def read_done(body: Json) -> None:
    _check_keys(body)


# -- parts ----------------------------------------------------------------------------------------------------


def _object(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        raise ProtocolViolation("an object with one key twice")
    return found


def _no_constant(name: str) -> Any:
    raise ProtocolViolation(f"{name}, which is not JSON")


def _check_keys(body: Json, *keys: str) -> None:
    if strange := sorted(body.keys() - {"answer", *keys}):
        raise ProtocolViolation(f'the unknown key "{for_terminal(strange[0], 40)}"')


def _text(body: Json, key: str, limit: int) -> str:
    value = body.get(key)
    if not isinstance(value, str) or not 0 < len(value) <= limit or not value.isprintable():
        raise ProtocolViolation(f'"{key}" is not a printable text of 1 to {limit} characters')
    return value


def _display_text(body: Json, key: str, *, empty: bool = False) -> str:
    value = body.get(key)
    if not isinstance(value, str) or not (value.strip() or empty):
        raise ProtocolViolation(f'"{key}" is not a text')
    return for_terminal(value.strip(), TEXT_CHARS)


def _token(body: Json) -> int:
    value = body.get("token")
    if type(value) is not int or not 0 < value <= MAX_TOKEN:
        raise ProtocolViolation('"token" is not a number from 1 to 2^63-1')
    return value


def _resource(name: str) -> ResourceId:
    if not 0 < len(name) <= RESOURCE_CHARS or not name.isprintable() or not all(name.split("/")):
        raise ProtocolViolation("a resource without a printable name")
    return ResourceId.parse(name)


def _read_list(body: Json, key: str, read: Callable[[Json], T]) -> tuple[T, ...]:
    values = body.get(key)
    if not isinstance(values, list) or not all(isinstance(value, dict) for value in values):
        raise ProtocolViolation(f'"{key}" is not a list of objects')
    return tuple(read(value) for value in values)


def _strings(body: Json, key: str) -> list[str]:
    values = body.get(key)
    if not isinstance(values, list) or not all(isinstance(v, str) and v.isprintable() for v in values):
        raise ProtocolViolation(f'"{key}" is not a list of printable texts')
    return values


def _leases(body: Json, key: str) -> tuple[HeldLease, ...]:
    found = _read_list(body, key, _lease)
    if len({(held.lease.resource, held.lease.holder.node) for held in found}) < len(found):
        raise ProtocolViolation("one node has two records of one resource")
    return tuple(sorted(found, key=lambda held: (held.lease.resource, held.lease.holder.node)))


def _lease(body: Json) -> HeldLease:
    _check_keys(body, "resource", "mode", "holder", "token", "since", "guarantee", "facts", "liveness", *terms.KEYS)
    facts = body.get("facts")
    if not isinstance(facts, dict) or len(facts) > 32 or not all(isinstance(v, str) for v in facts.values()):
        raise ProtocolViolation('"facts" are not at most 32 texts')
    lease = Lease(
        _resource(_text(body, "resource", RESOURCE_CHARS)),
        _choice(body, "mode", Mode),
        _holder(body.get("holder")),
        _token(body),
        _text(body, "since", 64),
        _choice(body, "guarantee", Guarantee),
        {for_terminal(key, 64): for_terminal(value, TEXT_CHARS) for key, value in facts.items()},
    )
    try:
        lease = terms.decode_terms(lease, body)
    except ValueError as error:
        raise ProtocolViolation(str(error)) from None
    return HeldLease(lease, _choice(body, "liveness", Liveness))


def _choice(body: Json, key: str, choices: Callable[[str], T]) -> T:
    try:
        return choices(_text(body, key, NAME_CHARS))
    except ProtocolViolation:
        raise
    except ValueError:
        raise ProtocolViolation(f'"{key}" has an unknown value') from None


def _holder(value: object) -> Holder:
    if not isinstance(value, dict):
        raise ProtocolViolation('"holder" is no object')
    _check_keys(value, "node", "boot_id", "session")
    node, boot_id, session = (_text(value, key, NAME_CHARS) for key in ("node", "boot_id", "session"))
    return Holder(node, boot_id, session)


def _node(body: Json) -> NodeRecord:
    _check_keys(body, "holder", "policy", "luns", "live")
    policy, live = body.get("policy"), body.get("live")
    if not isinstance(live, bool):
        raise ProtocolViolation('"live" is not true or false')
    holder = _holder(body.get("holder"))
    with suppress(ProtocolViolation):
        if isinstance(policy, str) and len(policy) <= NAME_CHARS and policy.isprintable():
            return NodeRecord(holder, policy, tuple(sorted(_strings(body, "luns"))), live)
    return NodeRecord(holder, "", (), live, "its list of disks", luns_unknown=True)


def _fencing_fact(body: Json) -> tuple[tuple[str, str], str]:
    _check_keys(body, "node", "boot_id", "since")
    return (_text(body, "node", NAME_CHARS), _text(body, "boot_id", NAME_CHARS)), _text(body, "since", 64)


def _last_grants(body: Json) -> LastGrants:
    value = body.get("last")
    if not isinstance(value, dict):
        raise ProtocolViolation('"last" is no object')
    found: dict[str, tuple[str, int]] = {}
    for lun, grant in value.items():
        if not isinstance(grant, dict) or _resource(lun).path:
            raise ProtocolViolation('"last" does not say node and token by LUN')
        _check_keys(grant, "node", "token")
        found[lun] = (_text(grant, "node", NAME_CHARS), _token(grant))
    return found
