# SPDX-License-Identifier: GPL-2.0-or-later
"""A shared LUN that needs a lease is a finding if the settings reserve others, but not this one."""

from __future__ import annotations

import pytest
from lab_node import A, B, make_node, run

from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.health.unreserved import UnreservedLuns


@pytest.mark.parametrize(("masks", "missed"), [([A.lun], [B.lun]), ([B.lun], [A.lun]), (["*"], []), ([], [])])
def test_a_shared_lun_that_the_masks_miss(tmp_path, monkeypatch, masks, missed):
    devices = make_node(tmp_path, monkeypatch).devices
    unreserved = UnreservedLuns(devices, ReservedLuns(masks, tmp_path, "boot"))
    assert unreserved.findings() == [], "no other node sees them"
    run(devices.classifier.set_seen_by(dict.fromkeys((A.lun, B.lun), frozenset({"node-2"}))))
    assert [(each.code, each.subject) for each in unreserved.findings()] == [("lun-not-reserved", x) for x in missed]
