# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps that start units, with a real systemd."""

from __future__ import annotations

import os
from pathlib import Path

import lab_systemd
import pytest
from lab_systemd import service

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.skipif(not lab_systemd.possible(), reason="systemd cannot run here in a namespace"),
]
SCENES = Path(__file__).parent / "lab_preparing_units.py"
IDLE = "/bin/sleep 1000"


def test_units_are_started_with_what_they_need_and_only_those_are_stopped_again(tmp_path: Path) -> None:
    units = {
        "san.service": service(IDLE, "Requires=log\\x2din.service\nAfter=log\\x2din.service"),
        "log\\x2din.service": service(IDLE),
    }
    found = lab_systemd.play(SCENES, "steps", tmp_path, units)
    assert (found["why"], found["left"]) == ("", [])
    assert sorted(found["during"]) == ["log\\x2din.service", "san.service", "scene.service"]
    assert found["after"] == ["scene.service"], "it ran before"
    assert {"san.service", "log\\x2din.service"} <= set(found["units"]), "their mounts never wait for this run"
    assert "/enforcer-prepare-" in found["cgroup"], "it outlives the daemon"


def test_a_unit_that_does_not_start_is_named(tmp_path: Path) -> None:
    broken = service("/bin/false", more="Type=oneshot")
    found = lab_systemd.play(SCENES, "failing", tmp_path, {"broken.service": broken})
    assert "step 1 of 1 failed: systemctl start -- broken.service" in found["why"], found


def test_arguments_reach_a_command_as_they_are(tmp_path: Path) -> None:
    words = b"$PATH\n${PATH}\n$$\n/srv/a$b\n%n\n100%\n\\x2d\n\xff"
    (tmp_path / "words").write_bytes(words)
    assert lab_systemd.play(SCENES, "verbatim", tmp_path, {}) == [os.fsdecode(words + b"\n")] * 2
