# SPDX-License-Identifier: GPL-2.0-or-later
"""A plan holds all that the real systemd stops, and never a host of other guests."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import lab_systemd
import pytest
from lab_systemd import service

from enforcer.umount import protected_units
from enforcer.umount.units import USES, UnitStops, mount_unit

SCENES = Path(__file__).parent / "lab_spreading.py"
PLAIN = "[Unit]\nDefaultDependencies=no\n"
real = pytest.mark.skipif(not lab_systemd.possible(), reason="systemd cannot run here in a namespace")


def idle(unit: str = "", more: str = "") -> str:
    return service("/bin/sleep 1000", unit, more)


def play(scene: str, where: Path, units: dict[str, str], start: object) -> Any:
    (where / "start").write_text(json.dumps(start))
    return lab_systemd.play(SCENES, scene, where, units)


@real
@pytest.mark.thorough
def test_the_plan_names_exactly_what_systemd_stops(tmp_path: Path) -> None:
    db = mount_unit(bytes(tmp_path / "db"))
    unneeded = "StopWhenUnneeded=yes"
    wants = "Wants=t-helper.service t-shared.service\nPropagatesStopTo=t-told.service"
    stopping = {
        "t-db.service": idle(wants, f"WorkingDirectory={tmp_path}/db\nSlice=t-own.slice"),
        r"t\x2drequires.service": idle("Requires=t-db.service"),
        "t-requisite.service": idle("Requisite=t-db.service\nAfter=t-db.service"),
        "t-bound.service": idle(r"BindsTo=t\x2drequires.service"),
        "t-part.service": idle("PartOf=t-bound.service"),
        "t-told.service": idle(),
        "t-on-mount.service": idle(f"BindsTo={db}\nAfter={db}"),
        "t-told-by-mount.service": idle(f"StopPropagatedFrom={db}"),
        "t-of-helper.service": idle("PartOf=t-deeper.service"),
    }
    pulled_in = {
        "t-helper.service": idle(f"{unneeded}\nRequires=t-deeper.service"),
        "t-deeper.service": idle(unneeded),
        "t-own.slice": f"{PLAIN}{unneeded}\n",
    }
    staying = {
        "t-bystander.service": idle("Wants=t-db.service t-shared.service"),
        "t-behind-idle.service": idle("PartOf=t-idle.service"),
        "t-requires-mount.service": idle(f"Requires={db}"),
    }
    others = {"t-idle.service": idle("PartOf=t-db.service"), "t-shared.service": idle(unneeded)}
    found = play("compared", tmp_path, stopping | pulled_in | staying | others, [*stopping, *staying])
    named = sorted(said.split()[0] for step in found["plan"]["steps"] for said in step["affects"])
    assert named == found["by systemd"] == found["by the plan"] == sorted(stopping | pulled_in)
    assert found["done"][0] == 0, found["done"]


@real
@pytest.mark.thorough
def test_what_would_start_it_again_is_stopped_or_named(tmp_path: Path) -> None:
    timer = f"{PLAIN}[Timer]\nOnActiveSec=1d\nUnit="
    units = {
        "t-db.service": idle(more=f"WorkingDirectory={tmp_path}/db"),
        r"t\x2dnightly.timer": f"{timer}t-db.service\n",
        "t-watch.path": f"{PLAIN}[Path]\nPathExists=/run/never\nUnit=t\\x2dnightly.timer\n",
        "t-blank.service": idle(f'RequiresMountsFor="{tmp_path}/db/a b"'),
        "t-report.timer": f"{timer}t-report.service\n",
    }
    found = play("compared", tmp_path, units | {"t-report.service": idle("Requires=t-db.service")}, [*units])
    assert found["by the plan"] == sorted(units.keys() - {"t-report.timer"})
    assert "t-report.timer may start t-report.service later, and t-db.service with it" in str(found["plan"])


@real
@pytest.mark.thorough
def test_a_stop_that_would_reach_too_far_is_a_blocker(tmp_path: Path) -> None:
    there, db = f"WorkingDirectory={tmp_path}/db", mount_unit(bytes(tmp_path / "db"))
    other, spare = (mount_unit(bytes(tmp_path / name)) for name in ("other-fs", "spare-fs"))
    tmpfs = "\n[Mount]\nWhat=none\nType=tmpfs\nWhere="
    units = {
        "t-db.service": idle(more=there),
        other: f"{PLAIN}Requires=t-db.service{tmpfs}{tmp_path}/other-fs\n",
        "t-wants.service": idle(f"Wants={spare}", there),
        spare: f"{PLAIN}StopWhenUnneeded=yes{tmpfs}{tmp_path}/spare-fs\n",
        "libvirt-guests.service": idle(f"RequiresMountsFor={tmp_path}/db"),
        "t-tells.service": idle(f"PropagatesStopTo={db}", there),
        "xendomains.service": idle(f"Requires={db}"),
        "t-keeps.service": idle(f"Upholds={db}"),
        "t-next.service": idle("OnSuccess=t-db.service", there),
    }
    cases = {
        ("t-db.service", other): f"{other} depends on t-db.service, but it could not be started again",
        ("t-wants.service",): f"{spare} stops when t-wants.service no longer needs it",
        ("libvirt-guests.service",): f"libvirt-guests.service needs it mounted, but {protected_units.TAKES_GUESTS}",
        ("t-tells.service", "xendomains.service"): "xendomains.service depends on t-tells.service, but other virtual",
        ("t-keeps.service",): f"t-keeps.service would start {db} again",
        ("t-next.service",): "t-next.service uses it, but its end would start t-db.service",
    }
    for (said,), wanted in zip(play("blocked", tmp_path, units, [*cases]), cases.values(), strict=True):
        assert said.startswith(wanted)


@real
@pytest.mark.thorough
def test_systemds_helpers_for_one_filesystem_or_one_service_do_not_block(tmp_path: Path) -> None:
    db = mount_unit(bytes(tmp_path / "db"))
    grow, journal = "systemd-growfs@db.service", "systemd-journald@db.socket"  # of x-systemd.growfs and LogNamespace=
    units = {
        "t-db.service": idle(f"Requires={journal}", f"WorkingDirectory={tmp_path}/db"),
        grow: service("/bin/true", f"BindsTo={db}\nAfter={db}", "Type=oneshot\nRemainAfterExit=yes"),
        journal: f"{PLAIN}StopWhenUnneeded=yes\n[Socket]\nListenStream=/run/journal-db\n",
        "systemd-journald@db.service": idle(),
    }
    found = play("compared", tmp_path, units, ["t-db.service", grow])
    assert found["plan"]["in_the_way"] == [] and found["done"][0] == 0, found
    assert grow in str(found["plan"]) and journal in str(found["plan"])


@real
@pytest.mark.thorough
def test_an_end_that_sets_off_an_action_is_a_blocker_and_a_label_may_be_no_unit(tmp_path: Path) -> None:
    db = mount_unit(bytes(tmp_path / "db"))
    units = {
        "t-db.service": idle("SuccessAction=exit", f"WorkingDirectory={tmp_path}/db"),
        db: f"{PLAIN}SuccessAction=exit\n[Mount]\nWhat=none\nType=tmpfs\nWhere={tmp_path}/db\n",
    }
    in_the_way, states = play("only_planned", tmp_path, units, ["t-db.service"])
    action = "but its end would make systemd do this: exit (SuccessAction)"
    assert in_the_way == [f"t-db.service uses it, {action}", f"{db} has to end, {action}"]
    assert states == ["active", None, None, None, None, "inactive"]


@real
@pytest.mark.thorough
@pytest.mark.skipif(not shutil.which("dbus-daemon"), reason="dbus-daemon is not installed")
def test_a_user_gets_the_same_answers_through_the_bus_daemon(tmp_path: Path) -> None:
    units = {
        "dbus.socket": f"{PLAIN}[Socket]\nListenStream=/run/dbus/system_bus_socket\n",
        "dbus.service": service(
            f"{shutil.which('dbus-daemon')} --system --address=systemd: --nofork --nopidfile --systemd-activation",
            "Requires=dbus.socket\nAfter=dbus.socket",
        ),
        r"t\x2dodd.service": idle('RequiresMountsFor="/srv/a b"'),
    }
    assert play("by_the_bus", tmp_path, units, []) == [[[r"t\x2dodd.service"], ["/srv/a b"], None]] * 2


@pytest.mark.parametrize(
    "name",
    [
        *("libvirt-guests", "libvirtd", "virtqemud", "pve-guests", "xendomains", "vboxautostart-service", "docker"),
        *("containerd", "lxc", "lxc@web", "incus-startup", "snap.lxd.daemon", "kubelet", "k3s-agent", "podman-restart"),
    ],
)
def test_a_host_of_guests_is_never_stopped(name: str) -> None:
    assert protected_units.protection_reason(f"{name}.service") == protected_units.TAKES_GUESTS


@pytest.mark.parametrize("name", ["postgresql@15-main", "docker-registry", "xenon", "container-web"])
def test_a_service_with_a_similar_name_may_be_stopped(name: str) -> None:
    assert not protected_units.protection_reason(f"{name}.service")


def test_a_mount_unit_is_recognised_by_its_escaped_name() -> None:
    units = {"db.service": {"LoadState": "loaded", "ActiveState": "active", "RequiredBy": r"srv-a\x2db.mount"}}
    stops = UnitStops(units, protected_units.protection_reason, (), {mount_unit(b"/srv/a-b")})
    stops.add_all({"db.service": USES})
    assert stops.blockers == [r"srv-a\x2db.mount depends on db.service, but it could not be started again"]
