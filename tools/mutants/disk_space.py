# SPDX-License-Identifier: GPL-2.0-or-later
"""A filesystem is full: each row refuses a failover for that, or lets a lease be used without its promise."""

from __future__ import annotations

from tools.mutants.row import Mutant

_STORY = "tests/simulation/test_runs.py::test_no_judge_complains_about_a_story"
_PROMISES = "enforcer/daemon/leases/promises.py"

MUTANTS = (
    Mutant(
        "usable-without-its-promise",
        "A lease whose promise cannot be written does not reach the guard's table.",
        _PROMISES,
        "if fencing and (lacking := self._not_in_file(fencing)):",
        "if False:",
        f"{_STORY}[run-fills-during-a-grant]",
    ),
    Mutant(
        "full-run-keeps-leases",
        "A lease is released although the revoker's list cannot be written.",
        _PROMISES,
        "            self._written = None  # so that run() writes it later, and logs the failure\n",
        "            raise\n",
        f"{_STORY}[full-run-without-a-reserve]",
    ),
    Mutant(
        "no-late-write",
        "A boot that had no room is written down later.",
        "enforcer/linux/files/late_writes.py",
        "                self._start()\n",
        "",
        f"{_STORY}[crash-after-a-boot-with-a-full-var]",
    ),
    Mutant(
        "no-reserve",
        "A boot is written down on a full filesystem.",
        "enforcer/linux/files/atomic_file.py",
        "reserve.call_with_reserve(path, replace)",
        "replace()",
        f"{_STORY}[crash-while-var-is-full]",
    ),
)
