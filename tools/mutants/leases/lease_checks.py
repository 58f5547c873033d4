# SPDX-License-Identifier: GPL-2.0-or-later
"""A node acts on what it has checked. The simulation's short seeds and their stories must notice each of these."""

from __future__ import annotations

from tools.mutants.row import Mutant

_STORY = "tests/simulation/test_runs.py::test_no_judge_complains_about_a_story"

MUTANTS = (
    Mutant(
        "grant-needs-no-checks",
        "A new lease is usable only after its checks.",
        "enforcer/model/lifecycle.py",
        "unusable=state.unusable or unsure)",
        "unusable=state.unusable)",
        f"{_STORY}[ended-use-beside-a-reader]",
    ),
    Mutant(
        "new-path-untold",
        "The revoker is told of a path that is newer than its lease.",
        "enforcer/daemon/leases/promises.py",
        "self._update_devices(new if last_state == (now[0] - len(new), now[1]) else None)",
        "pass",
        f"{_STORY}[new-path-of-a-disk]",
    ),
    Mutant(
        "older-use-takes-no-lease",
        "A stack with which a node has booted gets its lease.",
        "enforcer/daemon/reconcile/covered_uses.py",
        "if not uncounted and (dev not in self._suspects or not await uses.is_used(dev)):",
        "if uncounted or dev not in self._suspects or not await uses.is_used(dev):",
        f"{_STORY}[adopted-use]",
    ),
    Mutant(
        "outdated-stack-admits",
        "A stack that has missed another node's writes admits no new use under its lease.",
        "enforcer/daemon/devices/outdated_stacks.py",
        "        if not self._layers:\n            return None\n        stack",
        "        if True:\n            return None\n        stack",
        f"{_STORY}[double-use]",
    ),
    Mutant(
        "double-use-admits",
        "Nothing new begins on a disk that is in use on two nodes.",
        "enforcer/daemon/devices/guard/guard_table.py",
        "self._double_uses = dict(double)",
        "self._double_uses = {}",
        f"{_STORY}[double-use]",
    ),
    Mutant(
        "double-use-unposted",
        "The holder hears that another node uses its disk.",
        "enforcer/daemon/leases/conflicts.py",
        "await self._board.publish_conflicts(mine)",
        "pass",
        f"{_STORY}[double-use]",
    ),
    Mutant(
        "any-resize-is-harmless",
        "A partition grows past its table only under the lease of the whole disk.",
        "enforcer/daemon/requests/stages/partition_stage.py",
        "return (\n"
        "            GO_ON\n"
        "            if request.lease_reason\n"
        '            else _unrecorded_permit(request, "it will lie where the partition table has it")\n'
        "        )",
        'return _unrecorded_permit(request, "it will lie where the partition table has it")',
        f"{_STORY}[resized-partition]",
    ),
    Mutant(
        "grown-partition-frees-its-disk",
        "The lease of the whole disk stays while a partition is larger than its table says.",
        "enforcer/daemon/checks/partitions.py",
        "for disk in self._whole_disks(whole.lun) if parts and not whole.path else ():",
        "for disk in ():",
        f"{_STORY}[resized-partition]",
    ),
)
