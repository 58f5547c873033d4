# SPDX-License-Identifier: GPL-2.0-or-later
"""The units start the revoker for each way to write a cut, and not for the usual settings without one."""

from __future__ import annotations

import subprocess
import tomllib
from pathlib import Path

import pytest

from enforcer import settings
from enforcer.install import layout


def starts_revoker(place: Path, text: str | None) -> bool:
    if text is not None:
        (place / "enforcer.toml").write_text(text)
    (place / "systemctl").write_text('#!/bin/sh\necho "$@"\n')
    (place / "systemctl").chmod(0o755)
    script = layout.shipped(Path("/usr"))["/usr/lib/enforcer/start"].text.replace("/etc/enforcer", str(place))
    script = script.replace("/var/lib/enforcer", str(place))
    command = ["sh", "-c", script, "start", "revoker-if-needed"]
    done = subprocess.run(command, env={"PATH": f"{place}:/usr/bin:/bin"}, capture_output=True, text=True, check=True)
    assert not done.stderr
    return "start enforcer-revoker" in done.stdout


@pytest.mark.parametrize(
    "text",
    [
        '[lost]\ncut = "3s"',
        "[lost]\r\n\tcut='0.5s'\r\n",
        '[lost]\n"cut" = "3s"',
        "[lost]\n'cut' = '3s'",
        '[lost]\ncut = "3s" # cut = "0s"',
        '[lost]\ncut = """\n3s"""',
        '[lost]\n"\\u0063ut" = "3s"',
        'lost.cut = "3s"',
        'lost = { watchdog = "/dev/#", cut = "3s" }',
    ],
)
def test_a_cut_starts_it(tmp_path: Path, text: str) -> None:
    assert tomllib.loads(text)["lost"]["cut"] != "0s"
    assert starts_revoker(tmp_path, text)


@pytest.mark.parametrize(
    "text",
    [
        None,
        settings.listing(),
        '[lost]\ncut   = "0s"',
        "lost.'cut' = '0s'",
        '[lost]\n # cut = "3s"',
        '[node]\nname = "cut"',
    ],
    ids=["no file", "as installed", "zero", "quoted zero", "comment", "value"],
)
def test_other_settings_do_not(tmp_path: Path, text: str | None) -> None:
    assert not starts_revoker(tmp_path, text)


def test_the_rpm_requires_the_programs_that_read_the_settings() -> None:
    """Without one of them the revoker would not start, and nothing would say why. Every Debian has both."""
    spec = (Path(__file__).parents[3] / "tools/packaging/mount-enforcer.spec").read_text()
    required = " ".join(line for line in spec.splitlines() if line.startswith("Requires:"))
    assert {"grep", "sed"} <= set(required.replace(",", " ").split())


def test_a_remembered_cut_starts_it_when_the_settings_are_lost(tmp_path: Path) -> None:
    sample = Path(__file__).parents[2] / "compat/samples/0.4.0/cluster.toml"
    (tmp_path / sample.name).write_text(sample.read_text())
    assert starts_revoker(tmp_path, None)
