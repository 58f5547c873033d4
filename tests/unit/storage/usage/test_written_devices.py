# SPDX-License-Identifier: GPL-2.0-or-later
"""The reader of /proc/diskstats."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.disks.resource import DevNum
from enforcer.storage.usage.write_counts import WrittenDevices

COUNTS = st.tuples(*[st.sampled_from([0, 8, 1 << 63])] * 3)  # sectors written, sectors discarded, all other fields
TABLES = st.dictionaries(st.sampled_from([DevNum(8, 0), DevNum(8, 1), DevNum(4095, 1048575)]), COUNTS)


def line(dev, written, discarded, others):
    fields = [*[others] * 6, written, *[others] * 6, discarded, *[others] * 3]
    return f"{dev.major:4} {dev.minor:7} cciss/c0d0 {' '.join(map(str, fields))}\n"


@given(TABLES, TABLES)
def test_only_more_written_or_discarded_sectors_of_a_known_device_count(tmp_path_factory, before, after):
    root = tmp_path_factory.mktemp("root")
    (root / "proc").mkdir()
    reader = WrittenDevices(root)
    found = []
    for table in (before, after):
        (root / "proc/diskstats").write_text("".join(line(dev, *counts) for dev, counts in table.items()))
        found.append(reader.since_last_call())
    assert found == [set(), {dev for dev in before.keys() & after if sum(after[dev][:2]) > sum(before[dev][:2])}]
