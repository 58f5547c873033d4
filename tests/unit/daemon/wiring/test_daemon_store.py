# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon's own store and view of the cluster, as the settings want them."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from enforcer.cluster.pacemaker.pacemaker import PacemakerView
from enforcer.cluster.view import NoCluster
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.config.backends import GuaranteeSource, is_multi_attached, make_store, make_view
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.known import KnownDevice
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.lease import Holder
from enforcer.policy.engine import DeviceGuard, PolicyFacts
from enforcer.policy.rules import Defaults, Policy
from enforcer.settings import parse


@pytest.mark.parametrize(("store", "lease_store"), [("sqlite", False), ("external", True)])
def test_the_view_of_the_settings_knows_whether_a_store_for_several_nodes_stands_beside_it(
    tmp_path: Path, store: str, lease_store: bool
) -> None:
    text = f"""
        [node]
        name = "node-1"
        [store]
        kind = "{store}"
        {'socket = "/run/none"' if lease_store else ""}
        [cluster]
        view = "pacemaker"
        [paths]
        state_dir = "{tmp_path}"
        run_dir = "{tmp_path}"
        policy_dirs = ["{tmp_path}"]
    """
    nowhere: Any = None
    view = make_view(parse(text), nowhere, nowhere, disks=None, configured=lambda _: None, named=lambda *_: None)
    assert isinstance(view, PacemakerView) and view._lease_store is lease_store
    assert isinstance(
        make_view(
            parse(text.replace('"pacemaker"', '"none"')),
            nowhere,
            nowhere,
            disks=None,
            configured=lambda _: None,
            named=lambda *_: None,
        ),
        NoCluster,
    )


@pytest.mark.parametrize(("attached_by", "shared"), [("fc", True), ("local", False)])
def test_the_hardware_says_whether_other_nodes_see_a_lun(attached_by: str, shared: bool) -> None:
    """The store of one node leases none that they see (tests/unit/daemon/requests/stages/test_manager_stage.py)."""
    device = Device(DevNum(8, 0), "sda", (ResourceId("wwn-a"),), (), attached_by=attached_by)
    devices: Any = SimpleNamespace(catalogue=Catalogue())
    devices.catalogue.remember(KnownDevice(device, DeviceGuard(True), PolicyFacts()))
    policy = CurrentPolicy(Policy(rules=(), defaults=Defaults(), generation=1))
    assert is_multi_attached(devices, policy, "wwn-a") is shared


def test_a_sanlock_store_is_the_one_of_the_settings_and_its_disk_is_never_guarded(tmp_path: Path) -> None:
    for name in ("state", "run", "policy"):
        (tmp_path / name).mkdir()
    text = f"""
        [node]
        name = "node-1"
        [store]
        kind = "sanlock"
        device = "/dev/disk/by-id/lun"
        host_id = 2
        io_timeout = "5s"
        [paths]
        state_dir = "{tmp_path}/state"
        run_dir = "{tmp_path}/run"
        policy_dirs = ["{tmp_path}/policy"]
    """
    settings = parse(text)
    store = make_store(settings, Holder("node-1", "boot-1", "s1"), None, GuaranteeSource(sources=None))
    assert (store.name, store.ttl_s) == ("sanlock", None)
    assert settings.store.renews, "its leases have a deadline in the kernel"
    assert settings.store.deadlines().ttl_s == 40
