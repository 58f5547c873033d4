# SPDX-License-Identifier: GPL-2.0-or-later
"""md arrays and ZFS pools."""

from __future__ import annotations

from tools.mutants.row import Mutant

_MD = "tests/vm/lives/test_md.py"
_POOLS = "tests/unit/daemon/pools/test_pools.py"

MUTANTS = (
    Mutant(
        "no-lease-of-the-pool",
        "Of two nodes that come upon different members of a mirror, one gets all.",
        "enforcer/daemon/pools/readings.py",
        "return rule is None or rule.pool_lease",
        "return False",
        f"{_MD}::test_the_first_member_decides_who_gets_the_whole_mirror",
    ),
    Mutant(
        "own-lease-admits-md",
        "The guard keeps md from a disk that has only its own lease.",
        "bpf/guard.h",
        "q.pool = zfs_opens(o) || md_opens();",
        "q.pool = zfs_opens(o);",
        f"{_MD}::test_a_disks_own_lease_never_admits_md",
    ),
    Mutant(
        "pool-freed-by-one-eviction",
        "The lease of a pool goes only when its holder is shut out of all members.",
        "enforcer/daemon/reservations/pool_evictions.py",
        "names_it = str(pool.lease.resource) in lease.facts and",
        "names_it = False and",
        "tests/unit/daemon/reservations/test_pool_evictions.py::test_one_member_that_stays_open_keeps_the_pool",
    ),
    Mutant(
        "label-believed-before-the-grant",
        "A label is read again under the lease.",
        "enforcer/daemon/pools/judge.py",
        "if await self._label_fits(request, device, driver):",
        "if True:",
        f"{_POOLS}::test_a_label_that_changes_before_the_grant_is_not_trusted",
    ),
    Mutant(
        "released-during-a-reopen",
        "No lease goes while the guard would let ZFS open its disk again.",
        "enforcer/daemon/leases/release/releaser.py",
        " or any(map(self._uses.zfs_may_reopen, devices))",
        "",
        f"{_POOLS}::test_no_lease_goes_while_the_guard_would_let_zfs_reopen_its_disk",
    ),
)
