# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases for the volumes of a group that is active on several nodes."""

from __future__ import annotations

from tools.mutants.row import Mutant

LVM, GUEST = (f"tests/vm/volumes/test_{name}.py" for name in ("volumes", "migration"))
IDLE = "tests/unit/daemon/lvm/test_daemon_idle_maps.py"
COMMANDS = "tests/vm/volumes/test_commands.py"

MUTANTS = (
    Mutant(
        "volumes-meet",
        "Volumes of one group are used side by side.",
        "enforcer/stores/exclusion.py",
        "return extents.overlap(lease.extents, claim.extents)",
        "return True",  # the guests do not see it: etcd's store passes on only the leases near a claim
        "tests/stores/conformance/test_extents.py::test_leases_over_one_sector_exclude_each_other_whatever_their_names",
    ),
    Mutant(
        "volumes-by-name-only",
        "No sector is written by two nodes, whatever the volumes are called.",
        "enforcer/stores/exclusion.py",
        "return extents.overlap(lease.extents, claim.extents)",
        "return False",
        f"{LVM}::test_no_sector_is_written_by_two_nodes",
    ),
    Mutant(
        "volumes-changed-at-once",
        "No change of a group's metadata is lost.",
        "enforcer/stores/exclusion.py",
        "return not lease.mode.compatible(claim.mode)",
        'return one.path[-1:] != ("vg",) and not lease.mode.compatible(claim.mode)',
        f"{LVM}::test_no_change_of_metadata_is_lost[12]",
    ),
    Mutant(
        "volumes-command-trusted",
        "A command that is not understood takes no volume that another node uses.",
        "enforcer/storage/lvm/commands.py",
        "_Targets(everything=True, unparsed_part=",
        "_Targets(everything=False, unparsed_part=",
        f"{COMMANDS}::test_no_selection_method_takes_a_volume_in_use",
    ),
    Mutant(
        "volumes-named-too-early",
        "The names in a command mean what they mean under the lease of the metadata.",
        "enforcer/daemon/lvm/volume_changes.py",
        "if now.resources == need.resources:",
        "if now.resources:",
        f"{COMMANDS}::test_a_name_means_what_it_means_under_the_lease",
    ),
    Mutant(
        "volumes-missing-are-free",
        "A node that has lost a disk takes no volume on it that another node uses.",
        "enforcer/daemon/lvm/needs.py",
        "if r.path and r.path[-1] in parts}",
        "if not parts}",
        f"{COMMANDS}::test_a_node_that_has_lost_a_disk_takes_no_volume_on_it[False]",
    ),
    Mutant(
        "volumes-part-keeps-its-map",
        "A volume that became part of a pool is not written through its old map.",
        "enforcer/storage/lvm/tables.py",
        "return mapped_as != volume.name and not _PART.search(mapped_as)",
        "return False",
        f"{LVM}::test_a_volume_that_became_part_of_a_pool_is_not_written_through_its_old_map",
    ),
    Mutant(
        "volumes-refusal-forgotten",
        "A command that was refused once stays refused.",
        "bpf/verdict.h",
        "return start_ns && *start_ns == task_start_ns();",
        "return start_ns && !*start_ns;",
        f"{LVM}::test_a_command_that_was_refused_once_stays_refused",
    ),
    Mutant(
        "volumes-not-compared",
        "An old map is not written through.",
        "enforcer/daemon/lvm/volume_uses.py",
        "check=check",
        "check=None",
        f"{LVM}::test_an_old_map_is_not_written_through",
    ),
    Mutant(
        "volumes-reloaded-under-permit",
        "A map keeps its table while a mount has its permit.",
        "enforcer/daemon/lvm/idle_maps.py",
        "return leased or self._leases",
        "return self._leases",
        f"{IDLE}::test_a_map_keeps_its_table_between_the_permit_of_a_mount_and_its_open",
    ),
    Mutant(
        "volumes-leased-as-before-reload",
        "A use that meets a reload is leased with the new sectors.",
        "enforcer/daemon/lvm/volume_reloads.py",
        "reloaded_since(reloads, [device",
        "reloaded_since(reloads + 9, [device",
        f"{IDLE}::test_a_mount_that_waits_for_its_lease_during_a_reload_gets_the_new_sectors",
    ),
    Mutant(
        "volumes-reloaded-onto-copy",
        "No map is reloaded onto a disk that may be a copy.",
        "enforcer/daemon/lvm/groups.py",
        "return len(alike) > 1",
        "return False",
        f"{IDLE}::test_a_group_that_has_left_the_disk_of_a_map_is_searched[doubled]",
    ),
    Mutant(
        "volumes-take-the-disk",
        "Activating takes no lease.",
        "enforcer/daemon/lvm/volume_tables.py",
        "request.volume = VolumeLoad.from_table(",
        "VolumeLoad.from_table(",
        f"{LVM}::test_activating_takes_and_writes_nothing",
    ),
    Mutant(
        "volumes-reloaded-unasked",
        "A map in use gets no table while the daemon is dead.",
        "bpf/gate.h",
        "answer == NO_ANSWER ? unanswered_table() : 0",
        "0",
        f"{LVM}::test_a_map_in_use_gets_no_table_that_nobody_has_judged",
    ),
    Mutant(
        "volumes-heir-for-all",
        "A hand-over lets only the guest write.",
        "enforcer/daemon/leases/holdings.py",
        "self.lease.handover is not None or ",
        "",
        f"{GUEST}::test_a_guest_that_moves_has_one_writer[always-writable]",
    ),
    Mutant(
        "volumes-heir-outlives-boot",
        "A hand-over is for one boot of the heir.",
        "enforcer/model/lease.py",
        "(self.node, self.boot_id) == (holder.node, holder.boot_id)",
        "self.node == holder.node",
        f"{GUEST}::test_a_handover_by_hand_is_for_one_program_in_one_boot",
    ),
    Mutant(
        "volumes-dead-heir-frees",
        "A node that dies in a hand-over frees nothing.",
        "enforcer/stores/exclusion.py",
        "    return held.liveness in (Liveness.FENCED,",
        "    gone = held.lease.handover is not None and held.liveness is Liveness.STRANDED\n"
        "    return gone or held.liveness in (Liveness.FENCED,",
        "tests/simulation/fencing/test_dead_holders.py::test_a_death_in_a_migration_frees_nothing[target-taken]",
    ),
)
