# SPDX-License-Identifier: GPL-2.0-or-later
"""How the extents and the hand-over of a lease are written as JSON. A key that would say nothing is left out."""

from __future__ import annotations

import json
from collections.abc import Mapping

from enforcer.model.disks import extents
from enforcer.model.lease import Claim, Handover, Lease
from enforcer.util.replace import replace

KEYS = ("extents", "handover")
_AS_FACT = "=terms"
_HANDOVER = ("node", "boot_id", "guest")


def written(terms: Claim | Lease) -> dict[str, object]:
    """The keys for a record or a message."""
    found: dict[str, object] = {"extents": extents.show(terms.extents)} if terms.extents else {}
    if terms.handover is not None:
        found["handover"] = {key: getattr(terms.handover, key) for key in _HANDOVER}
    return found


def read(lease: Lease, record: object) -> Lease:
    """The lease with what :func:`written` has put into a record. Raises ValueError."""
    if not isinstance(record, Mapping) or not isinstance(text := record.get("extents", ""), str):
        raise ValueError('"extents" is not a text')
    if "handover" not in record:
        return replace(lease, extents=extents.parse(text)) if text else lease
    told = record["handover"]
    whole = isinstance(told, dict) and told.keys() == set(_HANDOVER)
    if not whole or not all(isinstance(word, str) and word.isprintable() for word in told.values()):
        raise ValueError('"handover" does not name node, boot_id and guest')
    return replace(lease, extents=extents.parse(text), handover=Handover(**told))


def among_facts(lease: Lease) -> dict[str, str]:
    """The facts of a lease with its terms as one more. Version 0.1.0 keeps facts when it writes a record anew."""
    facts = {name: fact for name, fact in lease.facts.items() if name != _AS_FACT}
    return {**facts, _AS_FACT: json.dumps(keys)} if (keys := written(lease)) else facts


def out_of_facts(lease: Lease) -> Lease:
    """Undo :func:`among_facts`. Raises ValueError."""
    if _AS_FACT not in lease.facts:
        return lease
    facts = dict(lease.facts)
    keys = json.loads(facts.pop(_AS_FACT))
    return read(replace(lease, facts=facts), keys)
