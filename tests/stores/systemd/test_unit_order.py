# SPDX-License-Identifier: GPL-2.0-or-later
"""The boot that the real systemd plans from our units and from stand-ins with the order of Debian's units."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from enforcer.install import layout
from enforcer.install.layout import File
from enforcer.install.node import InstallRoot
from enforcer.model.default_paths import CONTROL_SOCKET
from enforcer.settings import PathSettings
from enforcer.stores.kubernetes import renewal_mark

DAEMON = "enforcerd.service"
IMPORTS = ("zfs-import-cache.service", "zfs-import-scan.service")
POOL = r"enforcer-zfs-import@san-1.a:b_c\x20d.service"
EARLY = {layout.EARLY: layout.early()}
ON_ZFS = {layout.ON_ZFS: layout.on_zfs()}


def service(*order: str) -> str:
    return "\n".join(("[Unit]", *order, "[Service]", "ExecStart=/bin/true", ""))


def early_service(after: str, before: str) -> str:
    return service("DefaultDependencies=no", f"After={after}", f"Before={before}")


DISKS = "systemd-udev-settle.service cryptsetup.target systemd-remount-fs.service"
OTHERS = {
    "zfs-load-module.service": early_service(DISKS, ""),
    **dict.fromkeys(IMPORTS, early_service(f"{DISKS} zfs-load-module.service multipathd.service", "zfs-import.target")),
    "zfs-import.target": "[Unit]\n",
    "zfs-mount.service": early_service(f"{DISKS} zfs-load-module.service zfs-import.target", "local-fs.target"),
    "multipathd.service": early_service("systemd-remount-fs.service", "local-fs-pre.target"),
    "open-iscsi.service": early_service("network-online.target", "remote-fs-pre.target"),
    "sanlock.service": service("Wants=wdmd.service"),
    "wdmd.service": service(),
    # As with NetworkManager, the network comes after the local filesystems.
    "net.service": service("Wants=network.target", "Before=network.target network-online.target"),
}


def systemctl(top: Path, *words: str) -> None:
    subprocess.run(["systemctl", f"--root={top}", *words], capture_output=True, check=True)


class Plan:
    """A boot with all our units. ``datasets``: the mount points for which zfs-mount-generator has written a unit."""

    def __init__(self, top: Path, drop_ins: dict[str, File], *datasets: str) -> None:
        units = dict(OTHERS)
        for place in datasets:
            order = "After=zfs-import.target\nWants=zfs-import.target\nBefore=zfs-mount.service local-fs.target"
            name = place[1:].replace("/", "-") or "-"
            units[f"{name}.mount"] = f"[Unit]\n{order}\n[Mount]\nWhere={place}\nWhat=rpool/data\nType=zfs\n"
        wanted = (DAEMON, "enforcer-revoker.service", POOL, "remote-fs.target", *units)
        units["boot.target"] = f"[Unit]\nWants=basic.target {' '.join(wanted)}\n"
        others = {f"{layout.UNITS}/{name}": File(text) for name, text in units.items()}
        InstallRoot(top).put({**layout.shipped(Path("/usr")), **drop_ins, **others})
        systemctl(top, "enable", DAEMON)
        test = ["/usr/lib/systemd/systemd", "--test", "--system", "--unit=boot.target", "--no-pager"]
        path = {"SYSTEMD_UNIT_PATH": f"{top}/etc/systemd/system:{top}{layout.UNITS}:{layout.UNITS}"}
        user = None if os.geteuid() else 65534  # it refuses root
        done = subprocess.run(test, env=path, user=user, capture_output=True, text=True)
        self.has_cycle = "ordering cycle" in done.stderr
        self._text = done.stdout
        assert self.has_cycle or not done.returncode, done.stderr

    def of(self, unit: str, key: str) -> set[str]:
        """The values of one setting, as systemd has loaded the unit."""
        found = re.search(rf"^\t-> Unit {re.escape(unit)}:\n((?:\t\t.*\n)*)", self._text, re.MULTILINE)
        assert found, f"systemd has not loaded {unit}"
        return set(re.findall(rf"^\t+{key}: (.*?)(?: \(.*\))?$", found[1], re.MULTILINE))

    def waits_for(self, unit: str) -> set[str]:
        """All units that start in this boot, and before this one."""
        started = set(re.findall(r"Action: (\S+) -> start", self._text))
        found = [unit]
        for each in found:
            found += self.of(each, "After") & started - set(found)
        return set(found[1:])


@pytest.fixture
def top() -> Iterator[Path]:
    place = Path(tempfile.mkdtemp())
    place.chmod(0o755)
    yield place
    shutil.rmtree(place)


@pytest.mark.parametrize("datasets", [(), ("/", "/home")], ids=["no generator", "root on ZFS with the generator"])
def test_local_pools_wait_for_the_gate_and_not_for_the_network(top: Path, datasets: tuple[str, ...]) -> None:
    plan = Plan(top, EARLY, *datasets)
    assert not plan.has_cycle
    assert all(DAEMON in plan.waits_for(unit) for unit in IMPORTS)
    assert not {"net.service", POOL} & plan.waits_for("local-fs.target")


@pytest.mark.parametrize("datasets", [(), ("/", "/var", "/var/lib")], ids=["no generator", "generator"])
def test_a_daemon_whose_files_lie_on_a_dataset_waits_for_that(top: Path, datasets: tuple[str, ...]) -> None:
    plan = Plan(top, ON_ZFS, *datasets)
    assert not plan.has_cycle
    assert all("zfs-mount.service" in plan.waits_for(unit) for unit in (DAEMON, "enforcer-keeper.service"))
    assert not {"net.service", POOL} & plan.waits_for("local-fs.target")


def test_the_early_start_would_make_a_cycle_there(top: Path) -> None:
    assert Plan(top, EARLY, "/", "/var/lib").has_cycle


def test_a_shared_pool_comes_after_all_that_it_needs_and_is_bound_to_nothing(top: Path) -> None:
    plan = Plan(top, {})
    assert not plan.has_cycle
    needed = {DAEMON, "enforcer-keeper.service", "net.service", "open-iscsi.service", "multipathd.service"}
    assert needed | {"zfs-mount.service"} <= plan.waits_for(POOL)
    assert {"remote-fs.target", "shutdown.target"} <= plan.of(POOL, "Before")
    assert "shutdown.target" in plan.of(POOL, "Conflicts")
    assert not any(plan.of(DAEMON, key) for key in ("RequiredBy", "BoundBy", "ConsistsOf"))


@pytest.mark.parametrize("drop_ins", [EARLY, {}], ids=["early", "late"])
def test_the_lock_space_is_left_after_the_drain_while_sanlock_reaches_its_disk(top: Path, drop_ins) -> None:
    """Units stop in the reverse order of their start. Nobody has enabled this one."""
    plan, leaving = Plan(top, drop_ins), "enforcer-lock-space.service"
    assert not plan.has_cycle
    assert leaving in plan.waits_for("enforcer-drain.service")
    needed = {"sanlock.service", "wdmd.service", "open-iscsi.service", "multipathd.service", "net.service"}
    assert needed <= plan.waits_for(leaving)
    assert leaving not in plan.waits_for("remote-fs.target")
    assert "shutdown.target" in plan.of(leaving, "Conflicts")
    assert not any(plan.of(leaving, key) for key in ("PartOf", "BindsTo", "Requisite"))


@pytest.mark.parametrize("drop_ins", [EARLY, {}], ids=["early", "late"])
def test_a_boot_without_a_gate_takes_the_kubernetes_label_off_and_does_not_wait_for_that(top: Path, drop_ins) -> None:
    """Nobody has enabled this unit. It must run also with enforcer=off."""
    plan = Plan(top, drop_ins)
    unit = "enforcer-unlabel.service"
    assert not plan.has_cycle and unit in plan.of(DAEMON, "Wants")
    assert {DAEMON, "net.service"} <= plan.waits_for(unit)
    assert unit not in plan.waits_for("remote-fs.target")
    assert not plan.of(unit, "ConditionKernelCommandLine")
    paths = PathSettings()
    assert {each.split()[0] for each in plan.of(unit, "ConditionPathExists")} == {
        f"{paths.state_dir}/{renewal_mark.FILE}",
        f"!{CONTROL_SOCKET}",
        "!/proc/vmcore",
    }


def test_the_one_enabled_unit_brings_the_drain_which_stops_first(top: Path) -> None:
    plan = Plan(top, EARLY)
    drain = "enforcer-drain.service"
    assert not plan.has_cycle and drain in plan.of(DAEMON, "Wants")
    assert {DAEMON, "enforcer-keeper.service", "basic.target", "remote-fs.target"} <= plan.waits_for(drain)
    assert {"multi-user.target", "shutdown.target"} <= plan.of(drain, "Before")
    assert "shutdown.target" in plan.of(drain, "Conflicts")
    assert not any(plan.of(drain, key) for key in ("PartOf", "BindsTo", "Requisite"))


def test_the_drain_can_be_disabled_by_its_name_and_the_one_unit_leaves_no_link(top: Path) -> None:
    InstallRoot(top).put(layout.shipped(Path("/usr")))
    systemctl(top, "enable", DAEMON)
    systemctl(top, "disable", "enforcer-drain")
    assert [each.name for each in (top / "etc/systemd").rglob("*enforcer*")] == [DAEMON]
    systemctl(top, "enable", DAEMON)
    systemctl(top, "disable", DAEMON)
    assert not list((top / "etc/systemd").rglob("*enforcer*"))


def test_a_start_of_the_daemon_does_not_end_an_emergency_shell(top: Path) -> None:
    """sysinit.target conflicts with that shell, and systemd pulls it in before it checks any condition."""
    plan = Plan(top, EARLY)
    started = [DAEMON]
    for unit in started:
        started += (plan.of(unit, "Wants") | plan.of(unit, "Requires")) - set(started)
    assert "enforcer-unlabel.service" in started and "sysinit.target" not in started


def test_only_pacemaker_waits_for_the_store(top: Path) -> None:
    plan, unit = Plan(top, EARLY), "enforcer-before-pacemaker.service"
    assert not plan.has_cycle and unit in plan.of(DAEMON, "Wants") and DAEMON in plan.waits_for(unit)
    assert plan.of(unit, "Before") == {"pacemaker.service", "shutdown.target"}
