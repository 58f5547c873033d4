# SPDX-License-Identifier: GPL-2.0-or-later
"""The lab uses KVM wherever a guest boots with it."""

import pytest

from tools.lab.machines.kvm import TCG, accelerator


@pytest.fixture
def device(tmp_path, monkeypatch):
    monkeypatch.setenv("ENFORCER_CACHE", str(tmp_path))
    monkeypatch.delenv("LAB_KVM", raising=False)
    (tmp_path / "kvm").touch()
    return tmp_path / "kvm"


def untried(_kernel):
    raise AssertionError("a guest was booted")


@pytest.mark.parametrize(("boots", "chosen"), [(True, "kvm"), (False, TCG)])
def test_one_guest_decides_for_this_boot_of_the_host(device, boots, chosen):
    assert accelerator(None, device, lambda _: boots) == chosen
    assert accelerator(None, device, untried) == chosen


def test_no_guest_tries_it_without_the_device(device):
    assert accelerator(None, device.with_name("none"), untried) == TCG


def test_it_can_be_turned_off_where_it_works(device, monkeypatch):
    accelerator(None, device, lambda _: True)
    monkeypatch.setenv("LAB_KVM", "0")
    assert accelerator(None, device, untried) == TCG
