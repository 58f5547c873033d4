# SPDX-License-Identifier: GPL-2.0-or-later
"""ZFS for the lab: what is fetched, what is kept, and what is said if it cannot be had. Nothing is compiled here."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tools.lab import kernels, zfs

_VERSION = "6.12.117+deb13-amd64"
_FLAVOUR = f"usr/src/linux-headers-{_VERSION}"
_KBUILD = "linux-kbuild-6.12.95+deb12"
_FILES = {
    f"{_FLAVOUR}/Makefile": "include /usr/src/linux-headers-6.12.117+deb13-common/Makefile\n",
    f"{_FLAVOUR}/.kernelvariables": "CC = $(CROSS_COMPILE)gcc-14\n",
    f"{_FLAVOUR}/include/config/auto.conf": "CONFIG_DEBUG_INFO=y\nCONFIG_DEBUG_INFO_BTF=y\nCONFIG_MODVERSIONS=y\n",
    "usr/src/linux-headers-6.12.117+deb13-common/Makefile": "",
    "usr/src/zfs-2.3.2/configure": "#!/bin/sh\necho no compiler; exit 1\n",
    "sbin/zpool": "",
    "sbin/zfs": "",
    "sbin/zdb": "",
    "usr/sbin/zgenhostid": "",
    "lib/x86_64-linux-gnu/libzfs.so.6": "",
    "lib/x86_64-linux-gnu/libzfs.so.6.0.0": "",
    "lib/systemd/system/zfs.target": "",
    "lib/udev/rules.d/90-zfs.rules": "",
}


def _lay_out(tree: Path) -> None:
    for name, text in _FILES.items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(text)
        (tree / name).chmod(0o755)


def _refuse(*_: object) -> None:
    raise kernels.KernelError("zfs-dkms cannot be downloaded")


@pytest.fixture(autouse=True)
def _no_mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ENFORCER_CACHE", str(tmp_path))
    monkeypatch.setattr(kernels, "mirror", lambda: "file:/nowhere")
    monkeypatch.setattr(kernels.Apt, "update", lambda _: None)
    monkeypatch.setattr(kernels.Apt, "names", lambda _: [_KBUILD])
    monkeypatch.setattr(kernels.Apt, "unpack", _refuse)


def test_the_newest_build_tools_of_debian_12_are_chosen() -> None:
    others = ["linux-kbuild-6.12.117+deb13", "linux-kbuild-6.12.9+deb12", "linux-kbuild-6.1.200+deb12"]
    assert zfs.kbuild_package([*others, _KBUILD]) == _KBUILD
    with pytest.raises(zfs.ZfsError, match="the mirror has no linux-kbuild"):
        zfs.kbuild_package(others[:1])


def test_headers_work_where_they_were_unpacked(tmp_path: Path) -> None:
    _lay_out(tmp_path)
    flavour, common = (tmp_path / "usr/src" / name for name in zfs.header_packages(_VERSION))
    (flavour / "scripts").symlink_to("../../lib/of-another-version/scripts")
    zfs.adapt_headers(flavour, common, tmp_path / "kbuild")
    assert (flavour / "Makefile").read_text() == f"include {common}/Makefile\n"
    assert (flavour / "scripts").readlink() == tmp_path / "kbuild/scripts"
    assert (flavour / ".kernelvariables").read_text() == "CC = $(CROSS_COMPILE)gcc\n"
    assert (flavour / "include/config/auto.conf").read_text() == "CONFIG_DEBUG_INFO_BTF=y\nCONFIG_MODVERSIONS=y\n"


def test_programs_libraries_units_and_rules_are_kept(tmp_path: Path) -> None:
    _lay_out(tmp_path / "tree")
    kept = tmp_path / "kept"
    zfs.collect(tmp_path / "tree", kept)
    assert {str(path.relative_to(kept)) for path in kept.rglob("*") if path.is_file()} == {
        *(f"sbin/{name}" for name in zfs.PROGRAMS),
        "lib/libzfs.so.6",
        "debian/systemd/zfs.target",
        "debian/udev/90-zfs.rules",
    }


def test_a_missing_program_is_named(tmp_path: Path) -> None:
    with pytest.raises(zfs.ZfsError, match="zpool"):
        zfs.collect(tmp_path, tmp_path / "kept")


def test_another_series_is_refused() -> None:
    with pytest.raises(zfs.ZfsError, match=r"6\.12 only, not for 6\.18"):
        zfs.built("6.18.15+deb13-amd64")


def test_a_missing_package_is_named() -> None:
    with pytest.raises(zfs.ZfsError, match="zfs-dkms cannot be downloaded"):
        zfs.built(_VERSION)


def test_a_failed_build_names_its_log_and_is_not_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels.Apt, "unpack", lambda _apt, _package, tree: _lay_out(tree))
    with pytest.raises(zfs.ZfsError, match="the build failed") as caught:
        zfs.built(_VERSION)
    assert Path(str(caught.value).partition("see ")[2]).read_text() == "no compiler\n"
    assert not (tmp_path / "zfs" / _VERSION).exists()


@pytest.mark.timeout(300, method="signal")
def test_a_build_has_its_own_time_limit_and_the_case_keeps_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    during = []

    def unpack(_apt, _package, tree):
        during.append(signal.getitimer(signal.ITIMER_REAL)[0])
        _lay_out(tree)

    monkeypatch.setattr(kernels.Apt, "unpack", unpack)
    with pytest.raises(zfs.ZfsError, match="the build failed"):
        zfs.built(_VERSION)
    assert 0 < signal.getitimer(signal.ITIMER_REAL)[0] <= 300 < min(during)


def test_a_cached_build_needs_no_mirror(tmp_path: Path) -> None:
    root = tmp_path / "zfs" / _VERSION
    root.mkdir(parents=True)
    (root / zfs.MARKER).touch()
    assert zfs.built(_VERSION) == root
