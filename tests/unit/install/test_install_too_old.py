# SPDX-License-Identifier: GPL-2.0-or-later
"""No installation replaces a version before 0.6.0 while its gate is loaded, and no daemon takes an older gate over."""

from __future__ import annotations

import contextlib
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from enforcer.kernel import abi, pins, program, upgrade
from enforcer.model.versions import UPGRADE_FIRST
from tools.packaging import deb, rpm, tree
from tools.packaging.bpf import ROOT

PLACES = {
    "deb": deb.MODULES,
    "rpm": f"{rpm.PREFIX.relative_to('/')}/{rpm.MODULES}",
    "make": "opt/own/lib/python3.13/site-packages",
}
PINS = "sys/fs/bpf/enforcer"


def put_version(root: Path, modules: str, version: str) -> None:
    (root / modules / "enforcer").mkdir(parents=True)
    (root / modules / "enforcer/__init__.py").write_text(f'"""Ours."""\n\n__version__ = "{version}"\n')


def install(root: Path, by: str, version: str, gate: str = PINS) -> None:
    put_version(root, PLACES[by], version)
    (root / gate).mkdir(parents=True)
    if by == "make":
        (root / "opt/own/bin").mkdir()
        (root / "usr/sbin").mkdir(parents=True)
        (root / "usr/sbin/enforcer").symlink_to("/opt/own/bin/enforcer")


def is_refused(root: Path, by: str) -> bool:
    """Run the script up to the point where files would be replaced."""
    packaging = ROOT / "tools/packaging"
    before_rpm = tree.script(packaging / "mount-enforcer.spec").partition("\n%pre\n")[2].partition("\n%")[0]
    command = {
        "deb": ["-c", tree.script(packaging / "debian/preinst"), "preinst", "upgrade"],
        "rpm": ["-c", before_rpm.replace('refuse_too_old ""', 'refuse_too_old "$DPKG_ROOT"')],
        "make": [str(packaging / "install.sh"), "no.whl"],  # its next check refuses this PREFIX, with 2
    }[by]
    environment = {"PATH": "/usr/bin:/bin", "DPKG_ROOT": str(root), "DESTDIR": str(root), "PREFIX": "/usr"}
    done = subprocess.run(["/bin/sh", *command], env=environment, capture_output=True, text=True, check=False)
    refused = UPGRADE_FIRST in done.stderr
    assert done.returncode == (1 if refused else 2 if by == "make" else 0), done.stderr
    return refused


@pytest.mark.parametrize(
    ("old", "new"), [("deb", "deb"), ("rpm", "rpm"), ("make", "make"), ("make", "deb"), ("make", "rpm")]
)
@pytest.mark.parametrize(
    ("version", "refused"), [("0.1.0", True), ("0.5.0", True), ("0.6.0", False), ("0.10.0", False)]
)
def test_only_a_version_before_0_6_is_refused_and_only_with_its_gate(tmp_path, old, new, version, refused) -> None:
    install(tmp_path, old, version)
    assert is_refused(tmp_path, new) == refused
    (tmp_path / PINS).rmdir()
    assert not is_refused(tmp_path, new)


@pytest.mark.parametrize(
    "written",
    [
        '[paths]\n# bpffs = "/other"\nbpffs = "/run/pins"  # not bpffs = "/other"\n',
        "paths.bpffs = '/run/pins'\n",
        'paths = { bpffs = "/run/pins", run_dir = "/run/ours" }\n',
        '[paths]\n"bpffs" = "/run/pins"\n',
    ],
)
def test_the_gate_is_found_where_the_settings_put_it(tmp_path: Path, written: str) -> None:
    install(tmp_path, "deb", "0.5.0", "run/pins")
    (tmp_path / "etc/enforcer").mkdir(parents=True)
    (tmp_path / "etc/enforcer/enforcer.toml").write_text(written)
    assert is_refused(tmp_path, "deb")


def test_modules_that_an_earlier_python_has_left_refuse_nothing(tmp_path: Path) -> None:
    install(tmp_path, "make", "0.6.0")
    put_version(tmp_path, "opt/own/lib/python3.11/site-packages", "0.4.0")
    assert not is_refused(tmp_path, "make")


@pytest.mark.parametrize(("number", "understood"), [(8, False), (13, False), (14, True), (abi.ABI + 1, False)])
def test_only_the_tables_of_a_known_abi_are_taken_over(monkeypatch, number: int, understood: bool) -> None:
    monkeypatch.setattr(upgrade, "BpfTable", lambda *_: {0: SimpleNamespace(abi=number)})
    assert upgrade.is_supported_layout(dict.fromkeys(("config", "guard", "ledger", "uses"), -1)) == understood


def test_the_daemon_leaves_an_older_gate_in_force_and_names_the_step(monkeypatch, tmp_path: Path) -> None:
    (tmp_path / "object.o").touch()
    (gate := tmp_path / "enforcer").mkdir()
    tables = dict.fromkeys(("config", "guard", "ledger", "uses"), -1)
    monkeypatch.setattr(pins, "opened", lambda _: contextlib.nullcontext(tables))
    monkeypatch.setattr(upgrade, "BpfTable", lambda *_: {0: SimpleNamespace(abi=13)})
    with pytest.raises(program.StalePins) as refused:
        program.load(tmp_path / "object.o", gate)
    assert refused.value.hint == UPGRADE_FIRST and gate.exists()
