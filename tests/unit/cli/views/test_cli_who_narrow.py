# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer who`` fits 80 columns, keeps names whole, shows guarded devices first, and takes the names it prints."""

from __future__ import annotations

import re

import pytest
from cli_samples import LEASE, WHO

from enforcer.cli.commands.who import select
from enforcer.cli.main import main

LUN = "wwn-0x600a098038303053453f463045727a51"
VOLUME = f"{LUN}/lv-Xy3kPq7RstUvWx12AbCdEfGh34IjKlMn"
NODE = "database-07.rack-12.frankfurt.example.org"
TARGET = "/srv/customers/database/primary"
GUARDED, SYSTEM = WHO["devices"]


def answers(resource, node):
    lease = {**LEASE, "resource": resource, "liveness": "live", "holder": {**LEASE["holder"], "node": node}}
    lease["facts"] = {"fstype": "xfs", "target": TARGET, "comm": "mount"}
    device = {**GUARDED, "resources": [resource], "seen_by": [node], "named_by": "page 83h", "aliases": ["lv:data/db"]}
    mount = {"device": device, "targets": [TARGET], "fstype": "xfs", "since": LEASE["since"]}
    nodes = [{**WHO["nodes"][1], "node": node, "mounts": [mount]}]
    return {
        "who": {"leases": [lease], "devices": [SYSTEM, device], "nodes": nodes},
        "cluster-mounts": {"nodes": nodes},
        "layers": {"layers": [{**device, "store": {"kind": "etcd", "leases": [lease]}}]},
    }


@pytest.mark.parametrize("words", [["-v"], ["--cluster"], ["sdb1"]])
@pytest.mark.parametrize(("resource", "node"), [(f"{LUN}/p1", "node-1"), (f"{LUN}/p1", NODE), (VOLUME, NODE)])
@pytest.mark.parametrize("width", [80, 60])
def test_lines_fit_and_names_stay_whole(daemon, monkeypatch, capsys, words, resource, node, width):
    monkeypatch.setenv("COLUMNS", str(width))
    daemon.replies = answers(resource, node)
    assert main(["who", *words, "--socket", str(daemon.path)]) == 0
    out = capsys.readouterr().out
    assert all(len(line) <= width or " " not in line.rstrip() for line in out.splitlines())
    shown = re.split(r"[\s,;]+", out)
    assert {node, TARGET} <= set(shown) and {each for each in shown if each.startswith("wwn-0x6")} <= {resource}
    assert resource in shown or words == ["--cluster"]


def test_guarded_devices_come_first(daemon, capsys):
    daemon.replies = answers(LUN, NODE)
    main(["who", "-v", "--socket", str(daemon.path)])
    assert re.findall(r"(?m)^sd\w+", capsys.readouterr().out) == ["sdb1", "sda1"]


@pytest.mark.parametrize(
    "name", [VOLUME, LUN, NODE, TARGET, f"{TARGET}/", "data/db", "db", f"3{LUN[6:]}", f"/dev/disk/by-id/{LUN}"]
)
def test_a_lease_is_found_by_each_name_that_is_printed_or_that_a_rule_takes(name):
    assert [each["resource"] for each in select(answers(VOLUME, NODE)["who"], name)["leases"]] == [VOLUME]
