# SPDX-License-Identifier: GPL-2.0-or-later
"""A driver's own names lead to one claim, and the names that other programs use lead to none."""

from __future__ import annotations

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.intent import Caller, Intent
from enforcer.model.workload import Pod, Workload
from enforcer.stores.kubernetes.workloads.volume_paths import keys_of
from enforcer.stores.kubernetes.workloads.waiting_pods import keys_in_names, with_claim, with_key

PV = "pvc-0c1f6c1e-5b0a-4d53-9d3b-6a7c1f2e8b90"
DB = Workload((Pod("shop", "db", "1"),), "shop/data")
WEB = Workload((Pod("blog", "web", "2"),), "blog/data")
WAITING = [(keys_of(PV, {"csi": {"volumeHandle": "4711"}}), DB), (keys_of("data", {}), WEB)]


def keys(*arguments: str, alias: str = "sdb") -> frozenset[str]:
    device = Device(DevNum(8, 16), "sdb", (), (alias,))
    return keys_in_names(Intent(1, UseKind.MOUNT, Caller(1, 1, 0, "mount"), device=device, arguments=arguments))


@pytest.mark.parametrize(
    "word", [f"/var/lib/osd/mounts/{PV}", f"/dev/longhorn/{PV}", f"luks-{PV}", "/k/plugins/hpe.com/mounts/4711/"]
)
def test_a_name_of_a_driver_finds_its_pod(word):
    assert with_key(WAITING, keys("program", word)) == [DB]


def test_the_name_of_a_map_does_too():
    assert with_key(WAITING, keys(alias=f"dm:luks-{PV}")) == [DB]


@pytest.mark.parametrize("words", [["/mnt/data"], ["4711"], [f"{PV}-clone"], [PV, "/k/plugins/x/data"]], ids=" ".join)
def test_a_short_name_a_longer_one_and_two_volumes_find_nobody(words):
    assert with_key(WAITING, keys(*words)) == []


def test_a_claim_counts_with_its_namespace_and_a_lease_without_one_names_no_pod():
    inline = (frozenset[str](), Workload((Pod("shop", "inline", "3"),)))
    assert with_claim([*WAITING, inline], {"blog/data", ""}) == [WEB]


@given(st.binary(max_size=400) | st.text("-_:=/a", max_size=400).map(str.encode))
def test_any_argument_gives_few_keys(argument):
    assert len(keys(os.fsdecode(argument))) <= 10
