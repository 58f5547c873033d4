# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands of ``enforcer-zfs-import@``, with a scripted daemon and a script for zpool."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from enforcer.boot import main, pools, waiting
from enforcer.util.errors import EnforcerError, NotRunning, UsageError

AWAY = {"waits_for": "the lease store: no answer"}
DOWN = NotRunning("enforcerd is not running")
IMPORT = "import|-o|cachefile=none|tank|"
# Each line of the file "failures" fails one import or export.
ZPOOL = """#!/bin/sh
cd "${0%/*}"
[ "$1" != list ] || exec test -e imported
{ printf '%s|' "$@"; echo; } >> calls
if [ -s failures ]; then
    head -n 1 failures >&2
    if head -n 1 failures | grep -q 'cannot mount'; then touch imported; fi
    sed -i 1d failures
    exit 1
fi
if [ "$1" = import ]; then touch imported; else rm imported; fi
"""


class Node:
    """Stands for the daemon, systemd and ZFS. ``outlooks`` are the next answers; after them, nothing is missing."""

    def __init__(self, place: Path) -> None:
        self.outlooks: list[object] = []
        self.comes = True
        self.booting = False
        self.boot_went_on = 0
        self.imported = place / "imported"
        self._place = place

    def ask(self, verb: str, fields: dict[str, str]) -> object:
        assert verb == "prepare-outlook" and fields["device"], "without a device, the daemon names nothing to wait for"
        answer = self.outlooks.pop(0) if self.outlooks else {}
        if isinstance(answer, Exception):
            raise answer
        return answer

    def is_daemon_expected(self) -> bool:
        return self.comes

    def is_booting(self) -> bool:
        return self.booting

    def let_boot_go_on(self, *, holds_target: bool) -> bool:
        self.boot_went_on += holds_target
        return holds_target

    def fail(self, *sentences: str) -> None:
        (self._place / "failures").write_text("".join(f"{each}\n" for each in sentences))

    def calls(self) -> list[str]:
        return (self._place / "calls").read_text().splitlines()

    def run(self, verb: str, instance: str = "tank") -> int:
        return main.run([f"{verb}-pool", instance], [], self, self, Path("/nonexistent"))


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    (tmp_path / "zpool").write_text(ZPOOL)
    (tmp_path / "zpool").chmod(0o755)
    (tmp_path / "calls").touch()
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    monkeypatch.setattr(waiting, "POLL_S", 0)
    monkeypatch.setattr(waiting, "RETRY_S", 0)
    monkeypatch.setattr(pools, "_POLL_S", 0)
    return Node(tmp_path)


def test_the_import_waits_for_daemon_and_store_and_the_boot_is_released_once(node: Node, monkeypatch, capsys) -> None:
    monkeypatch.setattr(waiting, "BOOT_TIMEOUT_S", 0)
    node.outlooks = [DOWN, AWAY, AWAY]
    assert node.run("import") == 0
    assert node.calls() == [IMPORT] and not node.outlooks and node.boot_went_on == 1
    assert capsys.readouterr().out.count("pool tank waits for the lease store: no answer") == 1


def test_nothing_is_imported_if_the_daemon_stays_down(node: Node) -> None:
    node.outlooks = [DOWN]
    node.comes = False
    node.booting = True
    with pytest.raises(NotRunning):
        node.run("import")
    assert not node.calls()


def test_a_pool_that_is_imported_already_needs_no_store(node: Node) -> None:
    node.imported.touch()
    node.outlooks = [AWAY]
    assert node.run("import") == 0 and node.outlooks and not node.calls()


def test_a_refused_import_is_not_forced(node: Node) -> None:
    node.fail("last accessed by node-2; use -f")
    with pytest.raises(EnforcerError, match="pool tank is not imported: last accessed by node-2"):
        node.run("import")
    assert node.calls() == [IMPORT]


def test_a_refusal_does_not_count_while_the_store_is_away(node: Node) -> None:
    node.fail("refused")
    node.outlooks = [{}, AWAY, AWAY]
    assert node.run("import") == 0 and node.imported.exists()


def test_at_boot_late_disks_are_tried_again_and_the_boot_does_not_wait_for_that(node: Node) -> None:
    node.booting = True
    node.fail("no such pool available", "no such pool available")
    assert node.run("import") == 0 and node.calls() == [IMPORT] * 3 and node.boot_went_on == 1


def test_a_dataset_that_cannot_be_mounted_does_not_cost_the_pool(node: Node, capsys) -> None:
    node.fail("cannot mount tank/a")
    assert node.run("import") == 0 and "cannot mount tank/a" in capsys.readouterr().out


def test_a_busy_pool_is_exported_when_its_users_have_gone_and_only_once(node: Node) -> None:
    node.imported.touch()
    node.fail("pool is busy")
    assert node.run("export") == 0 and node.run("export") == 0
    assert node.calls() == ["export|tank|"] * 2 and not node.imported.exists()


def test_a_pool_that_stays_busy_is_named(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(pools, "_BUSY_TIMEOUT_S", 0)
    node.imported.touch()
    node.fail("pool is busy")
    with pytest.raises(EnforcerError, match="pool tank is not exported: pool is busy"):
        node.run("export")


@pytest.mark.parametrize("instance", ["san/1.a:b_c d", "san-1.a:b_c d"], ids=["plain dash", "escaped dash"])
def test_every_character_of_a_name_reaches_zpool(node: Node, instance: str) -> None:
    assert node.run("import", instance) == 0 and node.calls() == [IMPORT.replace("tank", "san-1.a:b_c d")]


@pytest.mark.parametrize("instance", ["", "/f", "-a", "123", "tank\n", "a@b"])
def test_what_is_no_name_never_reaches_zpool(node: Node, instance: str) -> None:
    with pytest.raises(UsageError) as caught:
        node.run("import", instance)
    assert "systemd-escape" in caught.value.hint and not node.calls()
