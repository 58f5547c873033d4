# SPDX-License-Identifier: GPL-2.0-or-later
"""A mask that fits nothing is answered with the name that was probably meant."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.policy.checks.nearest import nearest

SAN = "wwn-0x600140522d1d6a7a8d74f1cb9e2c3a4b"
NAMES = (
    SAN,
    "wwn-0x5000c50015ea71ac",
    "vg:vg_db",
    "lv:vg_db/pg",
    "/dev/mapper/mpatha",
    "serial:ZDH1",
    "/dev/sdd",
    "sdd",
)


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("0x5000c500", "0x5000c500*"),  # the beginning of a name, without its *
        ("*5000C500*", "*5000c500*"),
        ("VG_DB/pg", "vg_db/pg"),
        ("mpatha (3600140522d1d6a7a8d74f1cb9e2c3a4b)", SAN),  # a whole line of multipath -ll
        ("/dev/vg_db", "vg:vg_db"),
        ("vg/vg_db", "vg:vg_db"),
        ("by-id/wwn-0x5000c50015ea71ac", "wwn-0x5000c50015ea71ac"),
        ("scsi-SACME_DISK_ZDH1", "serial:ZDH1"),
    ],
)
def test_a_slip_is_answered_with_what_fits(written: str, meant: str) -> None:
    assert nearest(written, NAMES) == meant


@pytest.mark.parametrize("written", ["wwn-0x5000c50015ea71ad", "vg:other", "vg:vg_db2", "/dev/sdx", "*"])
def test_another_device_is_not_offered(written: str) -> None:
    assert nearest(written, NAMES) == ""


SIMILAR = (
    *("wwn-0x5000c500abc", "wwn-0x5000c5", "vg:dbdata", "VG:DBDATA", "vg:db*", "lv:dbdata/a", "serial:Zx99881"),
    *("/dev/mapper/mpatha", "eui-12345678abcdef0123", "foo_dbdata_x", "Zx99881", "sdb", "*data", "a\nbcd"),
)


@given(st.sampled_from(SIMILAR), st.frozensets(st.sampled_from(SIMILAR), max_size=6))
def test_of_many_names_one_is_meant_that_is_meant_if_it_is_the_only_one(mask: str, names: frozenset[str]) -> None:
    alone = {nearest(mask, [name]) for name in names}
    assert nearest(mask, names) in (alone - {""} or {""})
