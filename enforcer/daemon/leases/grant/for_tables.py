# SPDX-License-Identifier: GPL-2.0-or-later
"""The terms of an open by LVM that takes whole disks, for the tables that its start will load next."""

from __future__ import annotations

from enforcer.daemon.leases.grant.sharing import Want


class ForTables(Want):
    """The store records the lease as that of a table, because the next daemon has only that to go by.

    Until a table is loaded, it covers no volume here: nobody has compared their maps with the group.
    """
