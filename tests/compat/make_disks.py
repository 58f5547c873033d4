# SPDX-License-Identifier: GPL-2.0-or-later
"""Make the record of a node of the released version: what it publishes of its disks, and how it calls them in leases.

git archive aaaa68e | tar x -C /tmp/released
PYTHONPATH=/tmp/released python3 tests/unit/released/make_disks.py
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path

from enforcer.cluster.etcd_records import write_seen
from enforcer.model.lease import Holder

# Only now, so that ``enforcer`` is the released one, and ``tools`` is today's.
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "unit/storage"))

from lab_machine import node_of_two

from tools.rig.machine import Machine

TO = Path(__file__).resolve().parent / "samples/stores/disks.json"

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root:
        disks = node_of_two(Machine(Path(root)), "DISK-2").ids().all()
    luns = frozenset(
        resource.lun for disk in disks for resource in disk.resources if not resource.lun.startswith("node-")
    )
    record = json.loads(write_seen(Holder("node-2", "boot-9", "session-9"), luns, "ab" * 32))
    leased = {disk.name: list(map(str, disk.resources)) for disk in disks}
    TO.write_text(json.dumps({"seen": record, "leased": leased}, indent=1) + "\n")
