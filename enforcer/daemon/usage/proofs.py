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
    has_turn: bool = False  # the caller has the LUN's turn, so no request is checking the lease


@dataclass(frozen=True, slots=True)
class NoBlocks:
    """The resource is a pool, or a change of a volume group. It has no cache and no marks."""


Proof = Checked | InUse | NoBlocks


def is_enough(proof: Proof, *, token: int, granted_ns: int, requested: bool) -> bool:
    """Tell whether a proof holds for a grant. ``requested``: a request may be checking it, and would decide."""
    match proof:
        case Checked():
            return proof.token == token
        case InUse(at_ns, has_turn):
            return at_ns is not None and at_ns >= granted_ns and (has_turn or not requested)
        case NoBlocks():
            return True
