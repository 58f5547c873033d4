# SPDX-License-Identifier: GPL-2.0-or-later
"""Picks among the pods that have not started, by a claim or by the names that a driver has used. No I/O.

A caller chooses its own arguments. So the result only names pods in Events and leases, and never shares a disk.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from enforcer.model.intent import Intent
from enforcer.model.lease_facts import MAX_FACT
from enforcer.model.workload import Workload

#: One entry for each volume of each pod, with its keys (``volume_paths.py``).
PendingVolumes = Sequence[tuple[frozenset[str], Workload]]

_MIN_NAME_LENGTH = 16  # a shorter name, such as "data", may be anybody's
_MAX_NAME_LENGTH = 255
_MAX_PREFIXES = 4
_SEPARATOR = re.compile(r"[-_:=]")


def keys_in_names(intent: Intent) -> frozenset[str]:
    """Return the keys of volumes whose handle or name may end an argument, the target or a map's name.

    Drivers put prefixes before it, as in ``luks-pvc-UUID``. A short name counts only below a plug-in's directory.
    """
    maps = [alias for alias in intent.device.aliases if alias.startswith("dm:")] if intent.device else []
    names = set[str]()
    for text in (intent.source, intent.target, *intent.arguments, *maps):
        last = text.rstrip("/").rpartition("/")[2]
        if 0 < len(last) <= _MAX_NAME_LENGTH:
            ends = [last[found.end() :] for found in _SEPARATOR.finditer(last)][:_MAX_PREFIXES]
            names.update(name for name in (last, *ends) if len(name) >= _MIN_NAME_LENGTH)
            names.update([last] if "/plugins/" in text else [])
    handles = (hashlib.sha256(os.fsencode(name)).hexdigest() for name in names)
    return frozenset([*(f"name:{name}" for name in names), *(f"handle:{handle}" for handle in handles)])


def with_claim(waiting: PendingVolumes, claims: Collection[str]) -> list[Workload]:
    """Find the pods of the claims that leases name."""
    return _by_claim(workload for _, workload in waiting if workload.claim[:MAX_FACT] in claims)


def with_key(waiting: PendingVolumes, keys: frozenset[str]) -> list[Workload]:
    """Find the pods of the one claim whose volume has such a key. If several have, none is known."""
    found = _by_claim(workload for own, workload in waiting if own & keys)
    return found if len(found) == 1 else []


def _by_claim(workloads: Iterable[Workload]) -> list[Workload]:
    found: dict[str, Workload] = {}
    for each in (each for each in workloads if each.claim):
        pods = {*each.pods, *found.get(each.claim, each).pods}
        found[each.claim] = replace(each, pods=tuple(sorted(pods)))
    return list(found.values())
