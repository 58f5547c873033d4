# SPDX-License-Identifier: GPL-2.0-or-later
"""The JSON form of the extents and the hand-over of a lease. Empty keys are left out."""

from __future__ import annotations

import json
from collections.abc import Mapping

from enforcer.model.disks import extents
from enforcer.model.lease import Claim, Handover, Lease
from enforcer.util.replace import replace

KEYS = ("extents", "handover")
_AS_FACT = "=terms"
_HANDOVER = ("node", "boot_id", "guest")


def encode_terms(terms: Claim | Lease) -> dict[str, object]:
    """Encode the terms as keys for a record or a message."""
    found: dict[str, object] = {"extents": extents.show(terms.extents)} if terms.extents else {}
    if terms.handover is not None:
        found["handover"] = {key: getattr(terms.handover, key) for key in _HANDOVER}
    return found


def decode_terms(lease: Lease, record: object) -> Lease:
    """Return the lease with the terms that :func:`encode_terms` has put into a record.

    Raises ValueError.
    """
    if not isinstance(record, Mapping) or not isinstance(text := record.get("extents", ""), str):
        raise ValueError('"extents" is not a text')
    if "handover" not in record:
        return replace(lease, extents=extents.parse(text)) if text else lease
    handover = record["handover"]
    whole = isinstance(handover, dict) and handover.keys() == set(_HANDOVER)
    if not whole or not all(isinstance(value, str) and value.isprintable() for value in handover.values()):
        raise ValueError('"handover" does not name node, boot_id and guest')
    return replace(lease, extents=extents.parse(text), handover=Handover(**handover))


def facts_with_terms(lease: Lease) -> dict[str, str]:
    """Return the facts of a lease, with its terms as one more fact.

    Version 0.1.0 keeps facts when it rewrites a record.
    """
    facts = {name: fact for name, fact in lease.facts.items() if name != _AS_FACT}
    return {**facts, _AS_FACT: json.dumps(keys)} if (keys := encode_terms(lease)) else facts


def terms_from_facts(lease: Lease) -> Lease:
    """Undo :func:`facts_with_terms`. Raises ValueError."""
    if _AS_FACT not in lease.facts:
        return lease
    facts = dict(lease.facts)
    keys = json.loads(facts.pop(_AS_FACT))
    return decode_terms(replace(lease, facts=facts), keys)
