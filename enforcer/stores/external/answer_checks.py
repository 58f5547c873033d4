# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks a peer's answers against the request and our own rules. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, HeldLease, Holder, Liveness
from enforcer.stores import terms
from enforcer.stores.confirmed_tokens import ConfirmedTokens
from enforcer.stores.external.protocol import PeerGrant

WantedClaims = Mapping[ResourceId, Claim]


def grant_mismatch(grant: PeerGrant, wanted: WantedClaims, keep: bool, me: Holder, confirmed: ConfirmedTokens) -> str:
    """Describe how a grant differs from the request; "" if it does not."""
    modes = {held.lease.resource: held.lease.mode for held in grant.leases}
    if modes.keys() != wanted.keys():
        return "a grant of something other than what was asked for"
    if any(modes[r] not in (claim.mode, Mode.EX) for r, claim in wanted.items()):
        return "a grant in a weaker mode"
    if any(terms.encode_terms(held.lease) != terms.encode_terms(wanted[held.lease.resource]) for held in grant.leases):
        return "a grant with other extents, or another hand-over"
    if any(held.lease.holder != me or held.lease.token != grant.token for held in grant.leases):
        return "a grant to somebody else, or under several tokens"
    for gone in grant.taken_over:
        dead_reader = gone.lease.mode is Mode.PR and gone.liveness is not Liveness.LIVE
        if not dead_reader and verify_liveness(me, gone, {}).liveness not in (Liveness.FENCED, Liveness.REBOOTED):
            return f"a grant over the lease of {gone.lease.holder.node}, which is {gone.liveness}"
    if grant.kept and not (keep and all(confirmed.tokens.get(r) == grant.token for r in wanted)):
        return "it kept what was to be granted anew"
    if grant.last.keys() != {resource.lun for resource in wanted}:
        return "a grant that does not say who was granted its LUNs last"
    if not grant.kept and any(last_grant != (me.node, grant.token) for last_grant in grant.last.values()):
        return "a grant that was not the last one"
    return ""


def rollback_reason(grant: PeerGrant, floor: Mapping[str, int]) -> str:
    """Describe why a grant's tokens show that the store has lost grants; "" if they do not.

    ``floor`` was known before the request.
    """
    for lun, (_, last) in sorted(grant.last.items()):
        least = floor.get(lun, 0) + (not grant.kept)
        if last < least:
            return describe_rollback(lun, last, least)
    return ""


def verify_liveness(me: Holder, held: HeldLease, present: Mapping[str, str]) -> HeldLease:
    """Mark a lease of this node's name as stranded, unless it is proven to be of this machine.

    A stranded writer gets the boot that is ``present`` under its name, because a fence agent may reach that one.
    """
    holder = held.lease.holder
    is_stranded = held.liveness is Liveness.STRANDED and held.lease.mode is not Mode.PR
    if holder.node != me.node:
        namesake = present.get(holder.node, holder.boot_id)
        return replace(held, namesake=namesake) if is_stranded and namesake != holder.boot_id else held
    is_proven = is_own_lease(me, held) or me.follows(holder.boot_id)
    if (is_stranded or held.liveness is Liveness.REBOOTED) and not is_proven:
        return HeldLease(held.lease, Liveness.STRANDED, me.boot_id)
    return held


def is_own_lease(me: Holder, held: HeldLease) -> bool:
    """Return True for a lease of this boot."""
    holder = held.lease.holder
    return (holder.node, holder.boot_id) == (me.node, me.boot_id)


def describe_rollback(lun: str, token: int, known: int) -> str:
    """Describe a token that is lower than one that was seen before."""
    return f"has forgotten grants: its token {token} of {lun} is lower than {known}"
