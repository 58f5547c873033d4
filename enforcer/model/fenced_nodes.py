# SPDX-License-Identifier: GPL-2.0-or-later
"""Marks a set of nodes that are all fenced."""

from __future__ import annotations


class FencedNodes(frozenset[str]):
    """All other nodes that see a disk, if each of them is fenced.

    A set that is derived from it has no such mark.
    """

    __slots__ = ()
