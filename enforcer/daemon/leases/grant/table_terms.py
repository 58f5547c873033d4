# SPDX-License-Identifier: GPL-2.0-or-later
"""Lease terms for an open by LVM that takes whole disks for the tables that its start loads next."""

from __future__ import annotations

from enforcer.daemon.leases.grant.sharing import LeaseTerms


class TableLeaseTerms(LeaseTerms):
    """Terms that make the store record a lease as that of a device-mapper table.

    The next daemon has only that record to go by. Until a table is loaded, the lease covers no volume here, because
    their maps have not been compared with the group.
    """
