# SPDX-License-Identifier: GPL-2.0-or-later
"""The md arrays and pools in the answer of ``who``, as the facts of its leases name them."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.model.disks.pools import Pool, is_pool, pools_in
from enforcer.util.json_fields import mapping, mappings, text, texts


def pools_of(lease: Mapping[str, object]) -> list[Pool]:
    """List the pools that a lease is for, or whose member it is for."""
    resource = text(lease, "resource")
    return [
        each for each in pools_in(mapping(lease, "facts")) if not is_pool(resource) or str(each.resource) == resource
    ]


def leased_pools(data: Mapping[str, object]) -> list[dict[str, object]]:
    """Describe each leased pool with its leased disks. ``devices`` has this node's names for them."""
    members: dict[tuple[Pool, str], list[str]] = {}
    held = []
    for lease in mappings(data, "leases"):
        node = text(mapping(lease, "holder"), "node")
        for pool in pools_of(lease):
            if is_pool(text(lease, "resource")):
                held.append((pool, node))
            else:
                members.setdefault((pool, node), []).append(text(lease, "resource"))
    names = _lowest_names(data)
    return [
        {
            "kind": str(pool.kind),
            "name": pool.name,
            "resource": str(pool.resource),
            "holder": node,
            "disks": members.get((pool, node), []),
            "devices": [names[each] for each in members.get((pool, node), []) if each in names],
        }
        for pool, node in held
    ]


def _lowest_names(data: Mapping[str, object]) -> dict[str, str]:
    """Choose a device for each resource: one that lies on few others, and a map before its paths."""

    def rank(device: Mapping[str, object]) -> tuple[int, bool]:
        return len(texts(device, "resources")), not text(device, "name").startswith("dm-")

    found: dict[str, str] = {}
    for device in sorted(mappings(data, "devices"), key=rank):
        for resource in texts(device, "resources"):
            found.setdefault(resource, text(device, "name"))
    return found
