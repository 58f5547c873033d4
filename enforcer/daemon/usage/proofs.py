# SPDX-License-Identifier: GPL-2.0-or-later
"""The three proofs by which a granted lease admits writers. No I/O, so the model explores the same rule."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Checked:
    """A request has passed all checks that apply to it, under the grant with this token."""

    token: int


@dataclass(frozen=True, slots=True)
class InUse:
    """This node used the disk at this time of the boot clock, or later. None: no use was seen."""

    at_ns: int | None
    has_lock: bool = False  # the caller holds the LUN's lock, so no request is checking the lease


@dataclass(frozen=True, slots=True)
class NoBlocks:
    """The resource is a pool, or a change of a volume group. It has no cache and no marks."""


Proof = Checked | InUse | NoBlocks


def is_sufficient(proof: Proof, *, token: int, granted_ns: int, requested: bool) -> bool:
    """Return True if a proof is valid for a grant.

    ``requested`` means that a request may be checking the grant, and would decide.
    """
    match proof:
        case Checked():
            return proof.token == token
        case InUse(at_ns, has_lock):
            return at_ns is not None and at_ns >= granted_ns and (has_lock or not requested)
        case NoBlocks():
            return True
