# SPDX-License-Identifier: GPL-2.0-or-later
"""The code of 0.6.0 reads the record of a node that publishes the ranks of its stacks."""

from __future__ import annotations

import subprocess
import sys

from released_versions import V0_6, unpacked

from enforcer.boot.fstab.homes import HomeNote
from enforcer.daemon.homes import ranks
from enforcer.model.disks.disk_facts import PublishedFacts

_COMPARE = """
import sys
from enforcer.model import disk_facts
assert not hasattr(disk_facts, "HOME")
assert disk_facts.read(sys.argv[1].split()) == disk_facts.read(sys.argv[2].split())
"""


def test_0_6_takes_a_rank_neither_for_a_disk_nor_for_its_size(tmp_path):
    homes = ranks.entries({"3f1c0a9be277": HomeNote("", "", 42), "123456789012": HomeNote("", "", 0)})
    records = (" ".join(PublishedFacts(frozenset({"wwn-a"}), homes=each).entries()) for each in (homes, frozenset()))
    subprocess.run([sys.executable, "-S", "-c", _COMPARE, *records], cwd=unpacked(V0_6, tmp_path), check=True)
