# SPDX-License-Identifier: GPL-2.0-or-later
"""doctor warns of a Pacemaker whose fencing frees no lease."""

from __future__ import annotations

import pytest

from enforcer.cli.doctor.node_checks import check_storage_fencing
from enforcer.util.errors import EnforcerError


def configured(agents, *levels):
    devices = "".join(f'<primitive id="{name}" class="stonith" type="fence_{name}"/>' for name in agents.split())
    topology = "".join(f'<fencing-level target="node-1" devices="{level}"/>' for level in levels)
    return lambda: f"<configuration><resources>{devices}</resources>{topology}</configuration>".encode()


@pytest.mark.parametrize(
    ("configuration", "agent"),
    [
        (configured("scsi"), "fence_scsi"),
        (configured("mpath ipmilan"), "fence_mpath"),
        (configured("scsi ipmilan", "scsi", "ipmilan"), "fence_scsi"),
    ],
)
def test_an_agent_with_keys_of_its_own_gets_a_warning_with_the_remedy(configuration, agent):
    (check,) = check_storage_fencing(configuration)
    assert check.ok and agent in check.sentence and "fence_enforcer" in check.remedy


def stopped():
    raise EnforcerError("cibadmin failed")


@pytest.mark.parametrize(
    "configuration", [configured("enforcer"), configured("scsi ipmilan", "scsi,ipmilan"), bytes, stopped]
)
def test_any_other_cluster_gets_none(configuration):
    assert check_storage_fencing(configuration) == []
