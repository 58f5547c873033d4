# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer who --cluster``: where each filesystem is mounted, since when, by whom, and for what."""

from __future__ import annotations

import json
from typing import Any

import pytest
from lab_control import Daemon

from enforcer.cli.main import main
from enforcer.model.mounted import GuardedMount, MountedBy
from enforcer.util.errors import Exit

DB = GuardedMount(
    "8:16@1", "8:16", "sdb", ("wwn-b/p1",), "ext4", True, ("/srv/db",), "", MountedBy("session-3.scope", "mount", 0)
)
WWW = GuardedMount("8:32@1", "8:32", "sdc", ("wwn-c",), "xfs", False, ("/srv\x1b[2J",), "")


def _node(name: str, *mounts: GuardedMount, **more: Any) -> dict[str, Any]:
    facts = {"boot_id": "b", "live": True, "told_by": "node", "older": False} | more
    return {"node": name, "mounts": [mount.as_json() for mount in mounts], **facts}


@pytest.fixture
def answered(daemon: Daemon) -> Daemon:
    nodes = [
        _node("node-1", DB),
        _node("node-2", WWW, live=False),
        _node("node-3", told_by="leases", older=True),
    ]
    daemon.replies["cluster-mounts"] = {"node": "node-1", "nodes": nodes, "trouble": ""}
    return daemon


def test_each_mount_is_a_row(answered: Daemon, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["who", "--cluster", "--socket", str(answered.path)]) == Exit.OK
    _, first, second, *notes = capsys.readouterr().out.splitlines()
    assert all(
        word in first for word in ("node-1", "sdb", "/srv/db", "ext4, read-only", "mount (session-3.scope, root)")
    )
    assert "node-2" in second and "/srv\\x1b[2J" in second
    assert "node-2 is not alive" in notes[0] and "node-3 is of an older version" in notes[1]


@pytest.mark.parametrize("name", ["node-1", "sdb", "/dev/sdb", "8:16", "/srv/db", "wwn-b", "wwn-b/p1"])
def test_a_name_picks_what_it_means(answered: Daemon, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["who", "--cluster", name, "--json", "--socket", str(answered.path)]) == Exit.OK
    told = json.loads(capsys.readouterr().out)
    assert [(node["node"], len(node["mounts"])) for node in told["nodes"]] == [("node-1", 1)]


def test_a_name_that_nobody_has_mounted_says_so(answered: Daemon, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["who", "--cluster", "wwn-x", "--socket", str(answered.path)]) == Exit.FAILURE
    assert "no node has wwn-x mounted" in capsys.readouterr().err


def test_without_a_lease_store_only_this_node_is_shown(daemon: Daemon, capsys: pytest.CaptureFixture[str]) -> None:
    daemon.replies["cluster-mounts"] = {"node": "node-1", "nodes": [_node("node-1")], "trouble": "it is away"}
    main(["who", "--cluster", "--socket", str(daemon.path)])
    out = capsys.readouterr().out
    assert "nothing is mounted" in out and "only this node is shown, the store did not answer: it is away" in out
