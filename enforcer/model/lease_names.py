# SPDX-License-Identifier: GPL-2.0-or-later
"""Names of leases that are for no disk: a virtual address, a licence, a job that one node may run at a time.

In the lease store such a name is a resource like a LUN, so everything that is true of leases is true of these, too. It
begins with ``name:``. No disk is called so: the name of a LUN begins with a kind and a dash
(``storage/identity/names.py``). What follows is what people typed, in the alphabet of those names, everything else as
``%XX``. So each name has one resource, and each resource one name.

Two names that look alike must not be two leases. So a name is normalised (NFC), and whatever cannot be seen is refused.
"""

from __future__ import annotations

import unicodedata
from urllib.parse import unquote

from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import ResourceId
from enforcer.util.errors import UsageError

PREFIX = "name:"
MAX_BYTES = 64  # in UTF-8
_PLAIN = frozenset(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._:-")


def resource_of(name: str) -> ResourceId:
    """Return the resource of a named lease. Raises UsageError for an invalid name."""
    if why := _name_problem(name):
        raise UsageError(f"this cannot be the name of a lease: {why}", hint="a short name in plain text, as vip-web")
    raw = unicodedata.normalize("NFC", name).encode()
    return ResourceId(PREFIX + "".join(chr(byte) if byte in _PLAIN else f"%{byte:02X}" for byte in raw))


def name_of(resource: ResourceId) -> str | None:
    """Return the name that a lease is for; None if it is for a disk or a pool."""
    return unquote(resource.lun.removeprefix(PREFIX)) if is_name(resource.lun) and not is_pool(resource.lun) else None


def is_name(lun: str) -> bool:
    """Return True if a lease on this is for a name or a pool, and not for a disk."""
    return lun.startswith(PREFIX)


def _name_problem(name: str) -> str:
    if not name.strip():
        return "it is empty"
    if any("\ud800" <= char <= "\udfff" for char in name):  # as Python carries bytes that are no UTF-8
        return "it is not UTF-8"
    if not name.isprintable():
        return "it has characters that cannot be seen"
    if name != name.strip():
        return "it begins or ends with a blank"
    if is_pool(PREFIX + name):
        return "it is that of an md array or a pool"
    length = len(unicodedata.normalize("NFC", name).encode())
    return f"it is {length} bytes long, and {MAX_BYTES} is the most" if length > MAX_BYTES else ""
