# SPDX-License-Identifier: GPL-2.0-or-later
"""The promises of a lease, and the cut, the watchdog, the reservation and the fence agent that keep them."""

from __future__ import annotations

from tools.mutants.row import Mutant

PATHS = "tests/vm/san/test_cut_paths.py"

MUTANTS = (
    Mutant(
        "cut-of-filesystems-only",
        "After its session, the storage sees no write of a node that promised a cut: not of a raw writer, nor of swap.",
        "enforcer/revoker/cut.py",
        "                if disk.sever():\n",
        "                if True:\n",
        "tests/vm/fencing/test_cut.py::test_a_node_that_loses_the_store_writes_nothing_after_its_session",
    ),
    Mutant(
        "cut-of-what-is-mounted",
        "A filesystem is cut off that is there as an overlay's lower layer alone, or was unmounted lazily.",
        "enforcer/revoker/cut.py",
        "        first = [disk.name for disk in disks if disk.name not in self._cut]\n",
        '        if "found" not in self.__dict__:\n'
        "            devs = {dev for dev, _ in fs_shutdown.reachable_mounts([p.dev for p in self._promises])}\n"
        '            self.__dict__["found"] = {name for p in self._promises if p.dev in devs for name in '
        "p.lowest}\n"
        '        disks = [disk for disk in disks if disk.name in self.__dict__["found"]]\n'
        "        first = [disk.name for disk in disks if disk.name not in self._cut]\n",
        "tests/vm/fencing/test_cut.py::test_a_node_that_loses_the_store_writes_nothing_after_its_session",
    ),
    Mutant(
        "cut-that-leaves-a-disk-offline",
        "A cut outlasts a new iSCSI login.",
        "enforcer/revoker/disks.py",
        "        if self.off() and not self.busy():\n",
        "        if self.off():\n            return True\n        if not self.busy():\n",
        f"{PATHS}::test_a_cut_of_a_plain_disk_outlasts_a_new_login_and_ends_with_its_last_use",
    ),
    Mutant(
        "table-for-a-map-that-is-cut",
        "A map that is cut gets no path while its old use lasts, even under a live lease.",
        "enforcer/daemon/requests/stages/cut_maps.py",
        "        for removal in read_removals(self._run_dir):\n",
        "        for removal in ():\n",
        f"{PATHS}::test_maps_and_namespaces_come_back_after_the_umount_and_not_before",
    ),
    Mutant(
        "taker-waits-too-long",
        "A node that died is taken over within the time that was printed, if it promised to be silent.",
        "enforcer/model/deadlines.py",
        "        return int(self.margin_s * SECOND_NS)\n",
        "        return int(12 * self.margin_s * SECOND_NS)\n",
        # In guests, a slow machine excuses a delay of this size.
        "tests/unit/model/test_deadlines.py::test_the_taker_starts_after_the_holder_is_silent",
    ),
    Mutant(
        "takes-over-who-promised-nothing",
        "A paused node that promised nothing is not taken over until it was fenced.",
        "enforcer/stores/exclusion.py",
        "            if guarantee in SELF_FENCING:\n",
        "            if guarantee in SELF_FENCING or guarantee is Guarantee.NONE:\n",
        "tests/vm/fencing/test_reservation.py::"
        "test_a_paused_node_is_taken_over_where_the_storage_refuses_it_and_nowhere_else",
    ),
    Mutant(
        "reservation-given-up-after-takeover",
        "The storage refuses a node that was taken over, also after its successor has unmounted.",
        "enforcer/daemon/reservations/leaving.py",
        "    needed = any(m.is_deposed for m in others.members) or any(map(is_kept, own))\n",
        "    needed = False\n",
        "tests/vm/fencing/test_reservation.py::"
        "test_a_paused_node_is_taken_over_where_the_storage_refuses_it_and_nowhere_else",
    ),
    Mutant(
        "fenced-without-the-agent",
        "A node is taken over only after its fence agent has switched it off.",
        "enforcer/daemon/fencing/fences.py",
        "went_off = seen or await",
        "went_off = gone or await",
        "tests/vm/fencing/test_fencing.py::test_a_node_that_writes_on_without_the_store_is_switched_off_and_then_taken_over",
    ),
    Mutant(
        "watchdog-ends-with-the-keeper",
        "A node that promised a watchdog is reset when its keeper is killed.",
        "enforcer/keeper/watchdog.py",
        "        fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)\n",
        '        fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)\n        os.write(fd, b"V")\n',
        "tests/vm/fencing/test_watchdog.py::test_a_killed_keeper_costs_the_machine_and_the_other_node_takes_over",
    ),
    Mutant(
        "cluster-forgotten",
        "A node whose settings name another cluster stays in the one that it remembers.",
        "enforcer/settings/membership.py",
        "    if memory is None or not _leaves_cluster(memory.settings.store, written.store):\n",
        "    if True:\n",
        "tests/unit/settings/test_membership.py::test_a_node_stays_in_its_cluster_with_its_name_and_its_cut",
    ),
    Mutant(
        "cluster-left-with-a-late-lease",
        "A confirmation sees a lease that was granted while the daemon stopped.",
        "enforcer/install/cluster_change.py",
        "        check_free(before)\n        notes = asyncio",
        "        notes = asyncio",
        "tests/unit/settings/test_cluster_change.py::test_a_lease_that_comes_at_the_last_moment_is_seen",
    ),
)
