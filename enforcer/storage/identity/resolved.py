# SPDX-License-Identifier: GPL-2.0-or-later
"""The intermediate result for one device, while ``Identities`` walks down a stack."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from enforcer.model.disks.extents import Extents
from enforcer.model.disks.resource import UNKNOWN_TRANSPORT, DevNum, ResourceId
from enforcer.storage.identity import hardware
from enforcer.storage.identity.stack import DeviceLayer


class ResolvedLayer(NamedTuple):
    """One device, resolved with everything below it.

    It is a named tuple, because a frozen dataclass takes much longer to make and to copy.
    """

    layer: DeviceLayer | None
    resources: frozenset[ResourceId] = frozenset()
    below: tuple[DevNum, ...] = ()
    serials: tuple[str, ...] = ()
    other_names: tuple[str, ...] = ()
    attached_by: str = hardware.LOCAL
    problem: str = ""
    named_by: str = ""
    unidentified: str = ""
    former: frozenset[ResourceId] = frozenset()  # the same resources by names that other nodes may have for them
    twins: tuple[tuple[str, str], ...] = ()  # LUN, and its hardware's name where an administrator gave it another
    renamed: tuple[tuple[str, str], ...] = ()  # LUN, and a name that other nodes may have for it
    backing: tuple[tuple[str, str], ...] = ()  # LUN, and one that it is made of
    start: int | None = None  # as in ``Device``
    extents: Mapping[ResourceId, Extents] = MappingProxyType({})  # of ``resources`` and ``former``
    writes_by_itself: bool = False  # by itself, right on a disk
    disk: hardware.DiskIdentity | None = None  # of a device that names a LUN
    lun_unknown: bool = False  # as in ``Device``
    transports: frozenset[str] = frozenset({UNKNOWN_TRANSPORT})  # as in ``Device``
    missing: str = ""  # says which disk below has vanished. Unlike ``problem``, a mirror does not inherit it
    late: bool = False  # as in ``Device``
    error_table: bool = False  # as in ``Device``
