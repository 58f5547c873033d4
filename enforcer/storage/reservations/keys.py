# SPDX-License-Identifier: GPL-2.0-or-later
"""Our reservation keys. The commands that use them are in ``commands.py``."""

from __future__ import annotations

import hashlib
import os

from enforcer.model.reservations.reservation import KEY_MARK

_KEPT = 1 << 47
_TOKEN_BITS = 26


def new_key(node: str, *, kept: bool = False) -> int:
    """Make a reservation key for a member of a roster.

    It has a mark, a bit for ``kept``, 21 bits of the node's name, and a token of 26 bits. The token is random, because
    a restored store repeats numbers. ``kept`` means that somebody was preempted, so the reservation is never given up.
    """
    token = int.from_bytes(os.urandom(4)) % ((1 << _TOKEN_BITS) - 1) + 1  # never 0, which is key_of_node()
    return key_of_node(node) | int(kept) * _KEPT | token


def key_of_node(node: str) -> int:
    """Return the bits that all keys of a node share. No grant has this key."""
    name = int.from_bytes(hashlib.sha256(node.encode()).digest()[:4], "big")
    return KEY_MARK | name >> 11 << _TOKEN_BITS


def is_our_key(key: int) -> bool:
    """Return True for keys that :func:`new_key` makes."""
    return key >> 48 << 48 == KEY_MARK


def is_kept(key: int) -> bool:
    """Return True for a key of ours under which the reservation is never given up."""
    return is_our_key(key) and bool(key & _KEPT)


def is_same_node(one: int, other: int) -> bool:
    """Return True if both are keys of one node, whatever the grant.

    An earlier boot of that node writes no more.
    """
    return is_our_key(one) and (one | _KEPT) >> _TOKEN_BITS == (other | _KEPT) >> _TOKEN_BITS
