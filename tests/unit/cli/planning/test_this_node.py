# SPDX-License-Identifier: GPL-2.0-or-later
"""Commands that look at the disks themselves call them as the daemon does."""

from __future__ import annotations

from pathlib import Path

import pytest

from enforcer import settings
from enforcer.cli.planning.this_node import scan  # the real one, before a fixture takes its place
from tools.rig.machine import Machine


@pytest.mark.parametrize(("store", "alone"), [("sqlite", True), ("external", False)])
def test_a_disk_has_the_name_that_the_settings_give_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, store: str, alone: bool
) -> None:
    file = tmp_path / "enforcer.toml"
    program = 'command = ["/bin/true"]\n' if store == "external" else ""
    file.write_text(f'[store]\nkind = "{store}"\n{program}[disks]\ndb = "by-path:pci-1"\n')
    monkeypatch.setattr(settings, "DEFAULT_PATH", str(file))
    machine = Machine(tmp_path / "root")
    machine.plain("vdb", "254:16")
    (machine.root / "dev/disk/by-path").mkdir(parents=True)
    (machine.root / "dev/disk/by-path/pci-1").symlink_to("../../vdb")
    node = scan(tmp_path / "nobody.sock", machine.root)
    (disk,) = node.devices
    assert [str(resource) for resource in disk.resources] == [
        "given-db"
    ] and disk.named_by == f"{file}:{5 if program else 4}"
    assert node.alone is alone
