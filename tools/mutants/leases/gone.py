# SPDX-License-Identifier: GPL-2.0-or-later
"""A use that outlasts its disks: each row gives its lease back too early, or lets it write again."""

from __future__ import annotations

from tools.mutants.row import Mutant

_PATHS = "enforcer/storage/paths.py"
_UNUSED = "enforcer/daemon/usage/idle_check.py"
_TESTS = "tests/unit/daemon/devices/test_gone_disks.py"

MUTANTS = (
    Mutant(
        "offline-is-gone",
        "A disk that is down or offline keeps the lease.",
        _PATHS,
        "    if directory is None:\n        return {}\n",
        '    if directory is None or not is_running(directory / "device"):\n        return {}\n',
        f"{_TESTS}::test_a_disk_that_is_down_is_not_gone",
    ),
    Mutant(
        "pathless-is-gone",
        "A multipath map whose paths were deleted keeps the lease.",
        _PATHS,
        "        if takes_paths and (",
        "        if False and (",
        f"{_TESTS}::test_a_multipath_map_without_a_path_is_not_gone",
    ),
    Mutant(
        "gone-before-its-requests",
        "A disk that has left sysfs keeps the lease until its requests have ended.",
        _UNUSED,
        "return None if paths.is_deleting(self._disks.root) else maps",
        "return maps",
        f"{_TESTS}::test_the_lease_goes_when_the_disk_is_deleted_and_its_requests_have_ended",
    ),
    Mutant(
        "mendable-is-gone",
        "A map that the host has mounted keeps the lease, because it may get a new disk.",
        _UNUSED,
        "return bool(raw or mount_points(self._disks.root, tops))",
        "return bool(raw)",
        f"{_TESTS}::test_a_map_whose_use_goes_on_keeps_the_lease_and_may_get_a_new_disk",
    ),
    Mutant(
        "dead-map-forgotten",
        "The next daemon gives a dead map in use no disk either.",
        "enforcer/storage/identity/map_memory.py",
        "            atomic_file.write(self._directory / str(dev), generation)\n",
        "",
        f"{_TESTS}::test_a_dead_map_gets_no_disk_until_its_use_ends_even_under_a_new_lease",
    ),
)
