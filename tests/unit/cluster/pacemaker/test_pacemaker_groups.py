# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk of a volume group that Pacemaker manages is managed too, also while no volume of the group is active."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest
from test_pacemaker_view import DEV, HEALTHY, Cluster

from enforcer.cluster.view import Opinion, UseQuery
from enforcer.model.disks.resource import DevNum, ResourceId, UseKind

CONFIGURATION = """<configuration><resources><primitive id="fs" type="LVM-activate"><instance_attributes id="a">
<nvpair id="b" name="vgname" value="data"/></instance_attributes></primitive></resources></configuration>"""
USE = UseQuery(DEV, (ResourceId("wwn-b", ("p1",)),), kind=UseKind.WRITE_OPEN)


def said(cluster: Cluster, group: str | OSError, configuration: str = CONFIGURATION) -> Opinion:
    """Of a write to a disk that belongs to this group, while "fs" is active on another node."""
    cluster.says("crm_mon", HEALTHY)
    cluster.says("cibadmin", configuration)

    async def group_of(_dev: DevNum) -> str:
        if isinstance(group, OSError):
            raise group
        return group

    return cluster.opinion(USE, group_of=group_of)


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    return Cluster(tmp_path, monkeypatch)


def test_a_disk_of_the_group_is_refused_and_another_is_not(cluster: Cluster) -> None:
    assert said(cluster, "data").reason == "fs is active on ha1"
    assert not said(cluster, "other").objects and not said(cluster, "").objects


def test_a_disk_that_cannot_be_read_is_refused_where_it_could_matter(cluster: Cluster) -> None:
    opinion = said(cluster, OSError(errno.EIO, "Input/output error"))
    assert opinion.objects and "Input/output error" in opinion.reason
    assert said(cluster, TimeoutError()).objects
    assert not said(cluster, TimeoutError(), CONFIGURATION.replace("vgname", "ip")).objects
