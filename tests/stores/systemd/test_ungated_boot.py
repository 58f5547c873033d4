# SPDX-License-Identifier: GPL-2.0-or-later
"""Boots with ``enforcer=off`` or ``enforcer=audit``, as the real systemd plans them."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from lab_boot import PREPARE, Node, installed

from enforcer.boot.generator import ungated

SETTINGS = "etc/enforcer/enforcer.toml"
LINE = "/dev/sdx /srv/db ext4 x-enforcer 0 2"
POOL = "enforcer-zfs-import@tank.service"


@pytest.fixture
def node() -> Iterator[Node]:
    with installed() as made:
        made.put(SETTINGS, '[store]\nkind = "sanlock"\n')
        yield made


def started(node: Node) -> set[str]:
    return set(re.findall(r"Action: (\S+) -> start", node.plan))


def is_barred(node: Node, unit: str, kind: str = "Assert") -> bool:
    return "!enforcer=off untested" in node.of(unit, f"{kind}KernelCommandLine")


def enable(node: Node, unit: str) -> None:
    link = node.top / "etc/systemd/system/remote-fs.target.wants" / unit
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(f"../{unit}")


@pytest.mark.parametrize("switch", ["enforcer=off", "enforcer=audit", 'enforcer="off" enforcer=on'])
def test_the_boot_leaves_out_our_lines_and_their_users_and_says_so(node: Node, switch: str) -> None:
    options = [
        "x-enforcer",
        "_netdev,nofail,x-enforcer,x-systemd.makefs",
        "x-enforcer,x-systemd.automount",
        "x-enforcer,x-systemd.wanted-by=basic.target",
        "x-enforcer,x-systemd.required-by=local-fs.target",
        "_netdev,x-systemd.requires=enforcer-prepare@shared5.service",
        "x-systemd.requires=enforcerd.service",
    ]
    ours = "".join(f"/dev/shared{n} /shared{n} ext4 {each} 0 2\n" for n, each in enumerate(options))
    users = "/shared0/www /shared-www none bind\n/dev/shared0 /shared-again ext4 defaults\n"
    node.boot(f"{ours}{users}/dev/sdy /own ext4 x-systemd.after=/shared0 0 2", switch)
    assert not [unit for unit in started(node) if "shared" in unit]
    assert {"own.mount", "local-fs.target", "remote-fs.target"} <= started(node)
    assert node.said.count("so it leaves the line out") == len(options) and "/etc/fstab:8 too" in node.said


def test_a_service_cannot_pull_the_line_in_nor_its_check(node: Node) -> None:
    node.put("etc/systemd/system/db.service", "[Unit]\nRequiresMountsFor=/srv/db\n[Service]\nExecStart=/bin/true\n")
    enable(node, "db.service")
    node.boot(LINE.replace("x-enforcer", "x-enforcer,x-systemd.makefs"), "enforcer=off")
    assert is_barred(node, "srv-db.mount") and not is_barred(node, "srv-db.mount", "Condition")
    assert all(is_barred(node, unit, "Condition") for unit in (node.fsck(), PREPARE, "systemd-makefs@dev-sdx.service"))


def test_swap_is_left_out(node: Node) -> None:
    """In a container, systemd's generator ignores swap. So the unit is the test's."""
    node.put("etc/systemd/system/dev-sdx.swap", "[Swap]\nWhat=/dev/sdx\n")
    node.put("etc/systemd/system/db.service", "[Unit]\nWants=dev-sdx.swap\n[Service]\nExecStart=/bin/true\n")
    enable(node, "db.service")
    node.boot("/dev/sdy none swap sw\n/dev/sdx none swap x-enforcer", "enforcer=off")
    assert is_barred(node, "dev-sdx.swap") and "dev-sdx.swap" not in node.of("swap.target", "Requires")


@pytest.mark.parametrize(("mounts", "unlocks"), [("x-enforcer", "luks"), ("defaults", "x-enforcer")])
def test_an_encrypted_disk_stays_locked(node: Node, mounts: str, unlocks: str) -> None:
    node.boot(f"/dev/mapper/db /srv/db ext4 {mounts}", "enforcer=off", f"db /dev/sdx none {unlocks}\nown /dev/sdy")
    assert not [unit for unit in started(node) if "db" in re.split(r"\W", unit)]
    assert "systemd-cryptsetup@own.service" in started(node) and "/etc/crypttab:1" in node.said


def test_no_pool_is_imported(node: Node) -> None:
    enable(node, POOL)
    node.boot("", "enforcer=audit")
    assert POOL not in started(node) and f"{POOL} relies on the gate" in node.said


def test_a_service_cannot_pull_a_pool_in(node: Node) -> None:
    node.put("etc/systemd/system/db.service", f"[Unit]\nRequires={POOL}\n[Service]\nExecStart=/bin/true\n")
    enable(node, "db.service")
    node.boot("", "enforcer=off")
    assert is_barred(node, POOL) and not is_barred(node, POOL, "Condition")


@pytest.mark.parametrize("settings", ["[store]\n", '\ufeff[store]\r\nkind = "sqlite"'], ids=["plain", "from Windows"])
def test_a_lone_node_mounts_as_without_us_and_a_missing_disk_is_no_emergency(node: Node, settings: str) -> None:
    node.put(SETTINGS, settings)
    node.boot(LINE, "enforcer=off")
    (command,) = node.of(node.fsck(), "Command Line")
    assert "systemd-fsck" in command and not node.is_local("srv-db.mount")
    assert "srv-db.mount" in started(node) and not is_barred(node, "srv-db.mount")
    assert node.said == "" and ungated.dangers(node.top / "etc") == []


@pytest.mark.parametrize("settings", ['[cluster]\nview = "pacemaker"', "[store", "store = 1"])
def test_a_node_that_may_have_others_is_not_alone_and_removal_has_the_journal_message(node: Node, settings: str):
    node.put(SETTINGS, settings)
    node.boot(LINE, "enforcer=off")
    (warning,) = ungated.dangers(node.top / "etc")
    assert "srv-db.mount" not in started(node) and warning in node.said


def test_a_filesystem_of_the_system_itself_is_still_mounted(node: Node) -> None:
    node.boot("/dev/sdx /var ext4 x-enforcer 0 2", "enforcer=off")
    assert "var.mount" in started(node) and not is_barred(node, "var.mount") and "uses it anyway" in node.said
