# SPDX-License-Identifier: GPL-2.0-or-later
"""The generator, doctor and the removal of the package read the lines of fstab that name the gate."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.boot.fstab import tables
from enforcer.boot.fstab.links import LinkResolver
from enforcer.boot.generator import generator
from enforcer.cli.doctor import node_checks
from enforcer.install import layout, package
from enforcer.install.node import InstallRoot
from enforcer.linux.processes.trusted_programs import PREPARED_FOR

WORDS = st.sampled_from([b"/dev/a", b"/srv", b"/", b"LABEL=", b"\\012", b"\\", b"..", b"\n", b"#", b"\0", b"\xff"])
FIELD = st.lists(WORDS | st.binary(max_size=3), min_size=1, max_size=4).map(b"".join)


@given(st.lists(st.tuples(FIELD, FIELD), max_size=4))
def test_no_name_in_fstab_breaks_the_generator_or_adds_a_setting(names: list[tuple[bytes, bytes]]) -> None:
    lines = list(tables.parse(b"".join(b"%s /%s ext4 _netdev,x-enforcer 0 2\n" % pair for pair in names)))
    with tempfile.TemporaryDirectory() as place:
        list(generator.generate(lines, Path(place), Path(place), "/usr", ()))
        written = [line for file in Path(place).glob("*/60-*") for line in file.read_text().split("\n")]
    known = ("#", "[", "Requires=", "After=", "ExecStart=", "Syslog", "SourcePath=", f"Environment={PREPARED_FOR}=")
    assert all(line.startswith((*known, "Wants=enforcer-")) for line in written if line)


def generated(place: Path, fstab: str) -> Path:
    """Run the generator with ``place`` for /etc. Returns the directory of its units."""
    (units := place / "units").mkdir()
    list(generator.generate(list(tables.parse(fstab.encode())), units, units, "/usr", (), place))
    return units


@pytest.mark.parametrize(
    ("fstab", "units"),
    [
        ("/dev/a /a xfs _netdev,x-enforcer,x-systemd.automount 0 2", "a.mount fsck@dev-a makefs@dev-a"),
        ("/dev/r / xfs\n/dev/a /a xfs x-systemd.automount", "a.mount fsck@dev-a makefs@dev-a"),
        ("/dev/a /a xfs noauto\n/a/b /b none bind,x-systemd.automount", "a.mount b.mount fsck@dev-a makefs@dev-a"),
        ("/dev/a /a xfs _netdev,x-enforcer 0 2", ""),
        ("server:/a /a nfs x-systemd.automount", ""),
    ],
    ids=range(5),
)
def test_all_that_the_automount_of_a_disk_starts_has_no_start_limit(tmp_path: Path, fstab: str, units: str) -> None:
    files = (file for file in generated(tmp_path, fstab).glob("*.d/*") if file.is_file())
    found = (file.parent.stem for file in files if "[Unit]\nStartLimitIntervalSec=0" in file.read_text())
    assert sorted(name.removeprefix("systemd-").removesuffix(".service") for name in found) == units.split()


@pytest.mark.parametrize("is_held", [True, False])
def test_the_hold_is_given_the_devices_of_the_lines_that_start_the_system(tmp_path: Path, is_held: bool) -> None:
    if is_held:
        (tmp_path / "udev").mkdir()
        (tmp_path / "udev/enforcer-hold.conf").touch()
    fstab = (
        "/dev/r / xfs\nLABEL=a\\040b /var xfs\n/dev/b /boot xfs\n/dev/i /i xfs x-initrd.mount\n"
        "/dev/t /t xfs\n/t/tmp /tmp none bind\n/dev/data /srv xfs\n/dev/db /var/lib/db xfs"
    )
    told = [file.read_text() for file in generated(tmp_path, fstab).glob("enforcer.needed")]
    assert told == ["/dev/b /dev/disk/by-label/a\\x20b /dev/i /dev/r /dev/t\n"] * is_held


@pytest.mark.parametrize(("own", "units"), [("Nice=1", ["dev-a.device", "enforcer-hold.service"]), ("After=etcd", [])])
def test_under_the_hold_a_held_device_and_the_services_wait_for_the_daemon_unless_it_starts_late(tmp_path, own, units):
    files = {"udev/enforcer-hold.conf": "", "udev/enforcer-hold.json": '{"waiting": ["/dev/a", "/dev/var"]}'}
    for name, text in {**files, "systemd/system/enforcerd.service.d/own.conf": own}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    made = generated(tmp_path, "/dev/a /srv xfs\n/dev/var /var xfs\n/dev/local /home xfs")
    assert sorted(each.parent.stem for each in made.glob("*.d/*") if "unseal" not in each.name) == units


def doctor(root: Path, fstab: str) -> list[tuple[bool, str]]:
    (root / "etc").mkdir(exist_ok=True)
    (root / "etc/fstab").write_text(fstab)
    return [(check.ok, check.sentence) for check in node_checks.check_fstab(root)]


def test_doctor_names_the_lines_that_wait_and_misses_the_generator(tmp_path: Path) -> None:
    fstab = "/dev/a / ext4 defaults\n/dev/b /srv/db ext4 x-enforcer\n"
    assert doctor(tmp_path, "/dev/a / ext4 defaults # x-enforcer\n") == []
    assert doctor(tmp_path, fstab) == [(False, f"{layout.GENERATOR} is missing")]
    InstallRoot(tmp_path).put(layout.shipped(Path("/usr")))
    assert doctor(tmp_path, fstab) == [(True, "these lines wait for the gate: 2")]


def test_doctor_names_a_misspelt_option_and_a_line_that_cannot_wait(tmp_path: Path) -> None:
    assert doctor(tmp_path, "/dev/a /srv/db ext4 x-enforcer=yes\n/dev/b none swap x-enforcer\n") == [
        (False, "/etc/fstab:1 does not wait for the gate: there is no option x-enforcer=yes"),
        (False, "/etc/fstab:2 does not wait for the gate: swap starts before the network"),
    ]


def test_the_removal_says_what_becomes_of_each_line() -> None:
    options = (b"x-systemd.requires=enforcer-prepare@a.service", b"_netdev,x-enforcer", b"x-enforcer", b"defaults")
    lines = list(tables.parse(b"".join(b"/dev/a /a ext4 %s\n" % each for each in options)))
    required, remote, local = package.left_in_fstab(lines)
    assert required.startswith("/etc/fstab:1 requires a unit")
    assert remote.endswith("without a lease") and local.endswith("unless you add _netdev")


@pytest.mark.parametrize(
    ("fstab", "crypttab"),
    [("/dev/s none swap sw", ""), ("/dev/s /s xfs\n/s/file none swap sw", ""), ("/dev/s /s xfs", "c /dev/c /s/key")],
)
def test_nothing_that_the_daemon_may_follow_is_ordered_after_it(tmp_path, fstab, crypttab):
    (tmp_path / "udev").mkdir()
    (tmp_path / "udev/enforcer-hold.conf").touch()
    (tmp_path / "udev/enforcer-hold.json").write_text('{"waiting": ["/dev/a", "/dev/s"]}')
    (tmp_path / "crypttab").write_text(crypttab)
    lines = [*tables.parse(f"/dev/a /a xfs\n{fstab}".encode()), *tables.read_crypttab(tmp_path / "crypttab")]
    assert [*generator.generate(lines, tmp_path, tmp_path, "/usr", (), tmp_path)] == []
    assert [each.name for each in tmp_path.glob("*.device.d")] == ["dev-a.device.d"]


def test_links_in_a_mount_point_are_followed_up_to_an_automount_which_is_never_accessed(tmp_path):
    mounts = tmp_path / "proc/self/mountinfo"
    mounts.parent.mkdir(parents=True)
    (tmp_path / "srv").symlink_to("auto")
    (tmp_path / "auto").symlink_to("/looked-at")
    mounts.write_text("2 1 0:9 / /auto rw shared:1 - autofs systemd-1 rw\n")
    assert LinkResolver(tmp_path, enters_mounts=True).resolve("/srv/db") == "/auto/db"
    mounts.write_text(mounts.read_text() + "3 2 8:0 / /auto rw - ext4 /dev/sda rw\n")
    assert LinkResolver(tmp_path, enters_mounts=True).resolve("/srv/db") == "/looked-at/db"


@pytest.mark.parametrize("text", ["a /dev/a /k _ {}", "a /dev/a /k_ {}", "a_/dev/a_/k_{}", "a /dev/a /k {}_# note"])
def test_a_line_of_crypttab_keeps_its_option_and_its_key_beside_a_no_break_space(text):
    (line,) = tables.parse_crypttab(text.replace("_", "\xa0").format("luks,x-enforcer").encode())
    assert line.asks_for_gate and line.fields[:3] == ("a", "/dev/a", "/k")
