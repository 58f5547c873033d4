# SPDX-License-Identifier: GPL-2.0-or-later
"""Claims, by which a node announces that it may use a disk without a lease.

It may do so because no other node has listed the disk.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import groupby

_NONE = "-"
_RUN = re.compile(r"([0-9]{1,6})([bl-])")


class ClaimKind(StrEnum):
    LASTING = "l"  # it outlasts a fencing, because the node would use the disk again at its next boot
    OF_BOOT = "b"  # it ends with a fencing


@dataclass(frozen=True, slots=True)
class DiskClaims:
    """The claims on this node's LUNs, as far as it knows them."""

    private: frozenset[str] = frozenset()  # it has claimed them, and has then seen that no other node lists them
    settled: frozenset[str] = frozenset()  # a round has shown that they are not private
    others: Mapping[str, Mapping[str, ClaimKind]] = field(default_factory=dict)  # by LUN and node
    fence_remedies: Mapping[str, str] = field(default_factory=dict)  # by node, if a fencing ends its claims of the boot

    def boot_claimants(self, lun: str) -> frozenset[str]:
        """Return the other nodes whose claims on a LUN end with a fencing."""
        return frozenset(node for node, kind in self.others.get(lun, {}).items() if kind is ClaimKind.OF_BOOT)

    def changed_luns(self, before: DiskClaims) -> set[str]:
        """Return the LUNs that must be judged again."""
        claimed = (lun for lun in {*self.others, *before.others} if self.others.get(lun) != before.others.get(lun))
        return {*(self.private ^ before.private), *(self.settled ^ before.settled), *claimed}


def write(claims: Mapping[str, ClaimKind], luns: Iterable[str]) -> str:
    """Encode claims as runs of one letter per listed LUN, in sorted order.

    ``2l1-`` claims the first two of three.
    """
    letters = (claims.get(lun, _NONE) for lun in sorted(luns))
    return "".join(f"{len([*run])}{letter}" for letter, run in groupby(letters))


def read(text: str, luns: Iterable[str]) -> dict[str, ClaimKind]:
    """Decode the output of :func:`write`. Letters that do not fit the names claim every LUN."""
    names, runs = sorted(luns), [(int(length), letter) for length, letter in _RUN.findall(text)]
    if sum(length for length, _ in runs) != len(names):
        return dict.fromkeys(names, ClaimKind.LASTING)
    letters = "".join(letter * length for length, letter in runs)
    return {lun: ClaimKind(letter) for lun, letter in zip(names, letters, strict=True) if letter != _NONE}
