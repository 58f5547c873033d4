# SPDX-License-Identifier: GPL-2.0-or-later
"""The cache of unpacked packages. Nothing is downloaded here."""

from __future__ import annotations

from pathlib import Path

import pytest

from tools.lab import kernels
from tools.lab.unpacked import unpacked


@pytest.fixture
def downloads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    asked = list[str]()

    def unpack(_: kernels.Apt, package: str, into: Path) -> None:
        asked.append(package)
        if package == "withdrawn":
            raise kernels.KernelError("withdrawn cannot be downloaded")
        (into / package).touch()

    monkeypatch.setenv("ENFORCER_CACHE", str(tmp_path))
    monkeypatch.setattr(kernels, "mirror", lambda: "file:/nowhere")
    monkeypatch.setattr(kernels.Apt, "update", lambda _: None)
    monkeypatch.setattr(kernels.Apt, "unpack", unpack)
    return asked


def test_packages_are_downloaded_once_in_whatever_order_they_are_named(downloads: list[str]) -> None:
    assert unpacked("swtpm", "libtpms0") == unpacked("libtpms0", "swtpm")
    assert sorted(path.name for path in unpacked("swtpm", "libtpms0").iterdir()) == downloads == ["libtpms0", "swtpm"]


def test_half_a_download_is_never_used(downloads: list[str]) -> None:
    for _ in range(2):
        with pytest.raises(kernels.KernelError, match="withdrawn"):
            unpacked("sbd", "withdrawn")
    assert downloads == ["sbd", "withdrawn"] * 2
