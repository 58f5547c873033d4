# SPDX-License-Identifier: GPL-2.0-or-later
"""By which names the marks on disks may call this node."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.storage.marks import local_names


def tree(root: Path, **files: str) -> Path:
    for name, text in files.items():
        path = root / name.replace("__", "/").replace("_dot_", ".")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return root


def test_the_nodes_of_o2cb() -> None:
    text = "cluster:\n\tname = mg\n\n" + "".join(
        f"node:\n\tip_port = 7777\n\tnumber = {number}\n\tname = {name}\n\tcluster = {cluster}\n\n"
        for number, name, cluster in ((1, "ha1", "mg"), (2, "ha2", "mg"), (2, "db2", "other"), (3, "ha3", "mg"))
    )
    assert local_names.ocfs2_nodes(text) == {1: "ha1", 3: "ha3"}


def test_the_initiators_of_this_node(tmp_path: Path) -> None:
    tree(
        tmp_path,
        sys__class__iscsi_session__session1__initiatorname="iqn.2026-11.mg:Node1\n",
        sys__class__fc_host__host3__port_name="0x5001438012345678\n",
        **{
            "sys__class__sas_phy__phy-0:1__sas_address": "0x500605b000000001\n",
            "sys__class__sas_phy__phy-0:0:7__sas_address": "0x500605b000000002\n",  # of an expander
        },
    )
    assert set(local_names.initiators(tmp_path)) == {
        "iqn.2026-11.mg:node1",
        "fc.5001438012345678",
        "sas.500605b000000001",
    }
    learnt = local_names.read_local_names("node-1", root=tmp_path)
    assert "node-1" in learnt.names and len(learnt.initiators) == 3


@given(st.text(max_size=300))
def test_any_configuration(text: str) -> None:
    local_names.ocfs2_nodes(text)


def test_nothing_is_known_of_a_machine_without_these_files(tmp_path: Path) -> None:
    assert (
        local_names.read_local_names("", root=tmp_path).ocfs2 == {}
        and "" not in local_names.read_local_names("", root=tmp_path).names
    )


def test_lvm_settings_in_another_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """LVM itself goes by this variable, so the daemon does too."""
    tree(tmp_path, srv__lvm__lvm_dot_conf='global/system_id_source = "lvmlocal" local/system_id = "there"')
    assert "there" not in local_names.read_local_names("node-1", root=tmp_path).names
    monkeypatch.setenv("LVM_SYSTEM_DIR", "/srv/lvm")
    assert "there" in local_names.read_local_names("node-1", root=tmp_path).names
    monkeypatch.setenv("LVM_SYSTEM_DIR", "")
    assert "set global/system_id_source" in local_names.read_local_names("node-1", root=tmp_path).no_system_id
