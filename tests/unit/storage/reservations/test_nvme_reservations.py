# SPDX-License-Identifier: GPL-2.0-or-later
"""The reservation report of NVMe, and the veto that reads it."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.disks.resource import DevNum
from enforcer.storage.commands.nvme import parse_report
from enforcer.storage.marks import medium, reservation
from enforcer.storage.marks.marks import Mark
from enforcer.storage.reservations import commands
from tools.rig.array import WE, WEAR, WERO, Array, NvmePath, nvme_report
from tools.rig.disks import LabDisks

DEV = DevNum(259, 0)
KEYS = st.dictionaries(st.text("abc", min_size=1, max_size=8), st.integers(0, 2**64 - 1), min_size=1, max_size=5)


def disks_with(array: Array, *, short: bool = False) -> LabDisks:
    disks = LabDisks()
    disks.write(DEV, 0, b"")
    disks.targets[DEV] = NvmePath(array, "me", short=short)
    return disks


def marks(array: Array, *, short: bool = False) -> tuple[Mark, ...]:
    with medium.open_medium(disks_with(array, short=short), DEV) as disk:
        return reservation.read_marks(disk.reserve_in, frozenset)


@given(KEYS, st.sampled_from([WE, 3, WERO, 6]), st.booleans(), st.booleans(), st.data())
def test_a_report_is_read_whole_or_not_at_all(
    keys: dict[str, int], kind: int, persists: bool, extended: bool, data: st.DataObject
) -> None:
    holder = data.draw(st.sampled_from(sorted(keys)))
    report = nvme_report(Array(keys, kind, holder, persists=persists), extended=extended)
    found = parse_report(report, extended=extended)
    assert (found.type, found.persists) == (kind, persists)
    hosts = [(host.identifier.rstrip(b"\0").decode(), host.key, host.holds) for host in found.hosts]
    assert hosts == [(who, key, who == holder) for who, key in keys.items()]
    with pytest.raises(OSError, match="cannot be read"):
        parse_report(report[: data.draw(st.integers(0, len(report) - 1))], extended=extended)


@given(st.binary(max_size=7), st.binary(max_size=300), st.booleans())
def test_any_bytes_are_a_report_or_an_os_error(head: bytes, rest: bytes, extended: bool) -> None:
    with contextlib.suppress(OSError):
        parse_report(head.ljust(7, b"\0") + rest if rest else head, extended=extended)


def test_a_report_of_more_than_a_page_is_read_whole() -> None:
    with commands.open_port(disks_with(Array({f"host-{n}": n for n in range(1, 101)})), DEV) as port:
        assert port.report().keys == frozenset(range(1, 101))


@pytest.mark.parametrize("short", [False, True])
@pytest.mark.parametrize(
    ("array", "objects"),
    [
        (Array(), False),
        (Array(unknown={"read"}), False),
        (Array({"other": 1}), False),
        (Array({"me": 1}, WE, "me"), False),
        (Array({"other": 1, "me": 2}, WERO, "other"), False),
        (Array({"other": 1, "me": 2}, WEAR, "other"), False),
        (Array({"other": 1, "me": 2}, WE, "other"), True),
        (Array({"other": 1}, WEAR, "other"), True),
    ],
)
def test_the_veto_objects_if_the_namespace_would_refuse_this_host(array: Array, objects: bool, short: bool) -> None:
    found = marks(array, short=short)
    assert len(found) == objects
    assert all(
        "NVMe reservation" in x.description and b"other".hex() in x.description and "nvme resv" in x.remedy
        for x in found
    )
