# SPDX-License-Identifier: GPL-2.0-or-later
"""Pools: sets of disks that can run without some members, such as an md array or a ZFS pool.

Two nodes could run one half each, under the leases of different disks. So a pool has a lease of its own, which is
granted together with that of each member. Both leases have a fact whose key is the pool's resource, and whose value is
its name. So other nodes learn from which disks a holder must be shut out.

The resource lies among the names of ``lease_names.py``, because older versions know that those are no disks.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from enforcer.model.disks.resource import ResourceId

_PREFIX = "name:pool:"
_LUN = re.compile(rf"{_PREFIX}(?:zfs-[0-9]{{1,20}}|(?:md|btrfs)-[0-9a-f]{{16,48}}|lvm-[0-9A-Za-z]{{48}})")


class PoolKind(StrEnum):
    MD = "md"
    ZFS = "zfs"
    BTRFS = "btrfs"
    LVM = "lvm"


_KIND_NAMES = {PoolKind.MD: "md array", PoolKind.ZFS: "ZFS pool", PoolKind.BTRFS: "btrfs", PoolKind.LVM: "LVM RAID"}


@dataclass(frozen=True, slots=True, order=True)
class Pool:
    """One pool. ``id`` is its UUID or GUID; ``name`` is escaped, and may be empty."""

    kind: PoolKind
    id: str
    name: str = field(default="", compare=False)

    def __str__(self) -> str:
        return f"{self.kind_name} {self.name or self.id}"

    @property
    def kind_name(self) -> str:
        return _KIND_NAMES[self.kind]

    @property
    def resource(self) -> ResourceId:
        return ResourceId(f"{_PREFIX}{self.kind}-{self.id}")


def is_pool(lun: str) -> bool:
    """Return True if a lease on this is for a pool."""
    return lun.startswith(_PREFIX) and _LUN.fullmatch(lun) is not None


def pools_in(facts: Mapping[str, object]) -> list[Pool]:
    """Read the pools that the facts of a lease name."""
    found = []
    for key in filter(_LUN.fullmatch, facts):
        kind, _, identity = key.removeprefix(_PREFIX).partition("-")
        found.append(Pool(PoolKind(kind), identity, str(facts[key])))
    return found
