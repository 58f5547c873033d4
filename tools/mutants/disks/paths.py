# SPDX-License-Identifier: GPL-2.0-or-later
"""Wrong lines about paths that go and return, which the tests on the SAN find."""

from __future__ import annotations

from tools.mutants.row import Mutant

SAN = "tests/vm/san"
OLDER_USES = "tests/simulation/leases/test_older_uses.py"
RESTART = f"{SAN}/test_no_path.py::test_a_restart_keeps_the_lease_of_what_is_mounted_without_a_path[partition-iscsi]"

MUTANTS = (
    Mutant(
        "pathless-partition-uncounted",
        "A partition on a map without a path keeps its lease over a restart.",
        "enforcer/storage/identity/resolve.py",
        "        if not names.is_multipath(layer.dm_uuid):\n",
        "        if any(each.layer and not each.layer.below and each.layer.dm_uuid for each in lower):\n"
        "            return ResolvedLayer(layer)\n"
        "        if not names.is_multipath(layer.dm_uuid):\n",
        RESTART,
    ),
    Mutant(
        "path-for-an-unleased-partition",
        "A map gets no path while a partition on it is in use without a lease.",
        "enforcer/daemon/requests/carriers.py",
        "(mapped, *self._devices.catalogue.above(mapped.dev))",
        "(mapped,)",
        "tests/unit/daemon/leases/test_leases_multipath.py"
        "::test_a_map_gets_a_path_without_a_lease_unless_a_use_has_none",
    ),
    Mutant(
        "cached-name-trusted",
        "The disk itself says who it is before a new lease.",
        "enforcer/daemon/checks/paths.py",
        "await self._compare(path, names) if names is not None else _PathAnswer()",
        "_PathAnswer()",
        f"{SAN}/test_remapped.py::test_a_lun_behind_an_old_number_is_not_mounted_under_the_old_name",
    ),
    Mutant(
        "dead-path-keeps-the-lease",
        "A path that is down and has nothing to write keeps no lease.",
        "enforcer/daemon/usage/idle_check.py",
        ' if self._uses.has_dirty_pages(dev) and not emptied else ""',
        "",
        f"{SAN}/test_paths.py::test_a_lease_is_released_while_a_path_is_down[iscsi]",
    ),
    # Either of the next two checks lets an older md mirror with a dead half move. Plant both to keep it from that.
    Mutant(
        "older-holder-counts-as-dirty",
        "The open of an md array from before the gate leaves no dirty pages.",
        "enforcer/daemon/devices/device_uses.py",
        "not (use.usage.mounted_at or _bypasses_cache(use.usage)):",
        "not use.usage.mounted_at:",
        f"{OLDER_USES}::test_an_older_mirror_moves_although_a_program_reads_its_dead_half",
    ),
    Mutant(
        "closed-disk-counts-as-dirty",
        "A disk that nobody has open has no dirty pages.",
        "enforcer/daemon/usage/idle_check.py",
        " and not emptied else",
        " else",
        f"{OLDER_USES}::test_an_older_writer_keeps_the_lease_of_a_dead_disk_only_while_its_pages_can_exist",
    ),
    Mutant(
        "dirty-path-given-back",
        "A path that is down keeps the lease while it has dirty pages.",
        "bpf/ledger.h",
        "\t\tbpf_map_update_elem(&unwritten, &dev, &any, BPF_ANY);\n",
        "\t\t(void)any;\n",
        f"{SAN}/test_paths.py::test_a_path_that_is_down_with_dirty_pages_keeps_the_lease_and_everybody_learns_why",
    ),
)
