# SPDX-License-Identifier: GPL-2.0-or-later
"""A node that was removed in order may join a new, empty store. Any other node takes that for a restored copy.

The scripts of both packages and the chart's installer run ``package.remove``, and the Ansible role removes a package.
"""

from __future__ import annotations

import shlex
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from enforcer import settings
from enforcer.chart.installer import ChartHost
from enforcer.install import layout, package
from enforcer.install.node import InstallRoot
from enforcer.stores.kubernetes import renewal_mark
from tools.lab import pace
from tools.lab.kubernetes.node import Node

TTL_S = 8
WAYS = {"package": partial(package.main, ["remove"]), "chart": ChartHost(InstallRoot(Path("/nowhere"))).end_enforcement}


@pytest.fixture
def node(kubernetes, tmp_path_factory, monkeypatch):
    """It has a volume mounted. This machine is not touched: systemctl does nothing, and all files are its own."""
    with Node(kubernetes.plane, "node-1", tmp_path_factory.mktemp("n"), ttl_s=TTL_S) as made:
        made.boot().attach(1)
        assert made.mount(1, within_s=60) == ""
        monkeypatch.setattr(settings, "DEFAULT_PATH", str(made.place / "enforcer.toml"))
        (made.place / "systemctl").symlink_to("/bin/true")
        monkeypatch.setenv("PATH", str(made.place), prepend=":")
        monkeypatch.setattr(package, "has_systemd", lambda: False)
        monkeypatch.setattr(package, "_ENABLED", made.place)
        for name in ("EARLY", "ON_ZFS"):
            monkeypatch.setattr(layout, name, str(made.place / "none" / name))
        yield made


def marks(node):
    return sorted(path.parent.name for path in node.place.glob(f"*/{renewal_mark.FILE}"))


def drain(node):
    node.umount(1)
    pace.until(60, (node.place / "run/no-lease-in-kubernetes").exists, "the lease stays")
    node.stop("daemon")


def joins_an_empty_store(kubernetes, node):
    """Return the reason for which it stops the store, or "" if it gets a volume."""
    kubernetes.plane.wipe()
    node.boot().attach(2)
    pace.until(60, lambda: kubernetes.names("storestates") or not node.mount(2), "no outcome", every_s=1)
    return "".join(each["spec"].get("stopped", "") for each in kubernetes.admin("GET", "storestates")["items"])


def test_the_marks_go_only_after_the_keeper_and_then_the_node_joins_an_empty_store(kubernetes, node, capsys):
    drain(node)
    package.remove()
    assert "enforcer-keeper still runs" in capsys.readouterr().err
    node.stop("keeper")
    copies = {path: path.read_bytes() for path in node.place.glob(f"*/{renewal_mark.FILE}")}
    for way, remove in WAYS.items():
        for path, content in copies.items():
            path.write_bytes(content)
        assert marks(node) == ["run", "state"]
        assert not remove()
        assert marks(node) == [], way
    assert "remembers" not in capsys.readouterr().err
    assert joins_an_empty_store(kubernetes, node) == ""


@pytest.mark.soak
def test_a_detach_keeps_them_and_so_does_a_removal_that_leaves_a_lease_behind(kubernetes, node, capsys):
    node.stop("daemon")
    node.stop("keeper")
    program = "import os, sys; os.geteuid = lambda: 0; from enforcer.daemon import main; sys.exit(main.main())"
    command = [sys.executable, "-c", program, "--config", node.place / "enforcer.toml", "--detach"]
    subprocess.run(command, check=True, timeout=120)
    package.remove()
    assert marks(node) == ["run", "state"]
    said = next(line for line in capsys.readouterr().err.splitlines() if "it may still hold leases" in line)
    assert {*map(Path, shlex.split(said.partition("rm -f ")[2]))} == {*node.place.glob(f"*/{renewal_mark.FILE}")}
    assert "went back in time" in joins_an_empty_store(kubernetes, node)
