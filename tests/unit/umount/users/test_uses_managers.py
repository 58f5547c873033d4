# SPDX-License-Identifier: GPL-2.0-or-later
"""Units and cluster resources that need a filesystem, by what their managers print."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from enforcer.model.disks.resource import DevNum
from enforcer.umount.users import managers
from enforcer.umount.users.namespaces import read_all
from enforcer.umount.users.subject import ExpandedSubject, NamespaceMounts, by_path
from enforcer.util.errors import EnforcerError

DISK = DevNum(253, 3)
RUNS = [b"systemd", b"pacemaker-based"]
CIB = """<cib validate-with="pacemaker-3.7" epoch="1" num_updates="0" admin_epoch="0">
<configuration><crm_config/><nodes/>
<resources>
  <primitive id="vg_db" class="ocf" provider="heartbeat" type="LVM-activate"><instance_attributes id="a">
    <nvpair id="a1" name="vgname" value="vg-a"/></instance_attributes></primitive>
  <primitive id="vg_other" class="ocf" provider="heartbeat" type="LVM-activate"><instance_attributes id="b">
    <nvpair id="b1" name="vgname" value="other"/></instance_attributes></primitive>
</resources><constraints/></configuration><status/></cib>"""


@pytest.fixture
def mounts() -> NamespaceMounts:
    return NamespaceMounts(read_all(Path("/proc"), ()))


def test_a_unit_that_requires_the_mount_is_named(tmp_path: Path, mounts: NamespaceMounts) -> None:
    required = {
        "db.service": ["/proc", str(tmp_path)],
        "other.service": ["/proc", "[unprintable]"],
        "plain.service": [],
    }
    here = ExpandedSubject(by_path(bytes(tmp_path), mounts).filesystems, frozenset())
    found = managers._needing(here, mounts, required)
    assert [str(need) for need in found] == ["db.service needs it mounted (RequiresMountsFor)"]


def test_without_systemd_it_is_not_asked(tmp_path: Path, mounts: NamespaceMounts) -> None:
    assert list(managers.active_units(ExpandedSubject(frozenset(), frozenset()), mounts, tmp_path)) == []


@pytest.mark.skipif(not shutil.which("cibadmin"), reason="Pacemaker is not installed")
def test_a_cluster_resource_of_the_volume_group_is_named(tmp_path: Path, mounts: NamespaceMounts) -> None:
    """By cibadmin itself, which reads the CIB from a file here."""
    (tmp_path / "cib.xml").write_text(CIB)
    device = tmp_path / "sys/devices/virtual/block/dm-3"
    (device / "dm").mkdir(parents=True)
    (device / "dm/name").write_text("vg--a-lv\n")
    (tmp_path / "sys/dev/block").mkdir(parents=True)
    (tmp_path / f"sys/dev/block/{DISK}").symlink_to(device)

    def ask(words: tuple[str, ...]) -> bytes:
        environment = {"CIB_file": str(tmp_path / "cib.xml"), "PATH": "/usr/sbin:/usr/bin"}
        return subprocess.run(words, env=environment, capture_output=True, check=True).stdout

    found = managers.resources(ExpandedSubject(frozenset(), frozenset({DISK})), mounts, RUNS, tmp_path, ask)
    assert [str(need) for need in found] == ["cluster resource vg_db manages it (Pacemaker)"]


def test_without_pacemaker_it_is_not_asked(tmp_path: Path, mounts: NamespaceMounts) -> None:
    assert (
        list(managers.resources(ExpandedSubject(frozenset(), frozenset()), mounts, [b"sh"], tmp_path, pytest.fail))
        == []
    )


@pytest.mark.parametrize(("words", "said"), [(("false",), "exit code 1"), (("no-such-program",), "No such file")])
def test_a_manager_that_fails_is_an_error_in_one_sentence(words: tuple[str, ...], said: str) -> None:
    with pytest.raises(EnforcerError, match=said):
        managers.output(words)
