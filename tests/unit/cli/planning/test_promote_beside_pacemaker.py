# SPDX-License-Identifier: GPL-2.0-or-later
"""doctor and promote read the CIB, on a node with the store sqlite."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest
from lab_machine import A, C, D, three_luns
from test_promote_all import Site

from enforcer.cli.planning import survey
from enforcer.settings import StoreKind, ViewKind

SAMPLES = Path(__file__).parents[2] / "cluster/pacemaker/guides"


@pytest.fixture
def node(tmp_path, monkeypatch, daemon):
    made = three_luns(Site(tmp_path / "one", monkeypatch, daemon))
    store = replace(made.settings.store, kind=StoreKind.SQLITE)
    made.settings = replace(made.settings, store=store, cluster=replace(made.settings.cluster, view=ViewKind.PACEMAKER))
    made.reported()
    made.write("usr/sbin/cibadmin", "")
    monkeypatch.setattr(survey, "cluster_configuration", lambda: made.cib.encode())
    return made


def recorded(name, device=""):
    return re.sub(r"/dev/disk/by-id/[\w-]+", device, (SAMPLES / f"{name}.xml").read_text())


def test_a_resource_that_would_not_start_is_named_before_its_rule_enforces(node):
    node.set_up().cib = recorded("nvmet-lun", "/dev/sdc1")
    (check,) = node.doctor()
    assert check.ok and "namespace (nvmet-namespace) would not start" in check.sentence
    assert node.skipped() == {C: "pacemaker"}
    said = node.run("promote", C)
    assert said.code == 0 and "would not start" in said.err
    assert not node.doctor()[0].ok


def test_md_holds_up_each_rule_of_a_standby_until_the_store_is_shared(node):
    node.set_up().cib = recorded("md")
    assert node.skipped() == dict.fromkeys((A, C, D), "pacemaker")
    node.settings = replace(node.settings, store=replace(node.settings.store, kind=StoreKind.ETCD))
    assert node.skipped() == {}


def test_of_the_disks_that_look_local_only_those_in_the_cib_are_enforced(node):
    node.plain("vda", "254:0", serial="shared")
    node.plain("vdb", "254:16", "pci0/virtio2", serial="scratch")
    node.set_up().cib = ""
    found = node.promote()
    assert not found["ok"] and not found["removed"] and "were not checked" in str(found["warnings"])
    node.cib = recorded("crypt", "/dev/vda").replace("/dev/mapper/plain", "/dev/mapper/unknown")
    assert not node.promote()["removed"]
    node.cib = recorded("crypt", "/dev/vda").replace('type="Filesystem"', 'type="mdraid"')
    assert not node.promote()["removed"]
    node.cib = recorded("crypt", "/dev/vda")
    assert node.promote()["removed"] == ["virtio-scratch"] and "vda" in node.enforced()
