# SPDX-License-Identifier: GPL-2.0-or-later
"""A *claim* tells the other nodes that this one may use a disk without a lease, because no other node has listed it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import groupby

_NONE = "-"
_RUN = re.compile(r"([0-9]{1,6})([bl-])")


class Claim(StrEnum):
    LASTING = "l"  # it outlasts a fencing, because the node would use the disk again at its next boot
    OF_BOOT = "b"  # it ends with a fencing


@dataclass(frozen=True, slots=True)
class Claims:
    """What this node knows of the claims on its LUNs."""

    private: frozenset[str] = frozenset()  # it has claimed them, and has then seen that no other node lists them
    settled: frozenset[str] = frozenset()  # a round has shown that they are not private
    others: Mapping[str, Mapping[str, Claim]] = field(default_factory=dict)  # by LUN and node
    fence_remedies: Mapping[str, str] = field(default_factory=dict)  # by node, if a fencing ends its claims of the boot

    def of_boot(self, lun: str) -> frozenset[str]:
        """Name the other nodes whose claims on a LUN end with a fencing."""
        return frozenset(node for node, kind in self.others.get(lun, {}).items() if kind is Claim.OF_BOOT)

    def differences(self, before: Claims) -> set[str]:
        """Name the LUNs that must be judged again."""
        claimed = (lun for lun in {*self.others, *before.others} if self.others.get(lun) != before.others.get(lun))
        return {*(self.private ^ before.private), *(self.settled ^ before.settled), *claimed}


def write(claims: Mapping[str, Claim], luns: Iterable[str]) -> str:
    """Give each listed LUN a letter, in sorted order and as runs: ``2l1-`` claims the first two of three."""
    letters = (claims.get(lun, _NONE) for lun in sorted(luns))
    return "".join(f"{len([*run])}{letter}" for letter, run in groupby(letters))


def read(text: str, luns: Iterable[str]) -> dict[str, Claim]:
    """Undo :func:`write`. Letters that do not fit the names claim every LUN."""
    names, runs = sorted(luns), [(int(length), letter) for length, letter in _RUN.findall(text)]
    if sum(length for length, _ in runs) != len(names):
        return dict.fromkeys(names, Claim.LASTING)
    letters = "".join(letter * length for length, letter in runs)
    return {lun: Claim(letter) for lun, letter in zip(names, letters, strict=True) if letter != _NONE}
