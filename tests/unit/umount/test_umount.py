# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer umount`` with a real systemd, real mounts and real processes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import lab_systemd
import pytest
from lab_systemd import service

from enforcer.storage.mounts import parse
from enforcer.umount.planner import automount_warning

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.skipif(not lab_systemd.possible(), reason="systemd cannot run here in a namespace"),
]
SCENES = Path(__file__).parent / "lab_umount.py"
SOAK = os.environ.get("HYPOTHESIS_PROFILE") == "soak"  # then 200 random cases, as tests/unit/conftest.py has it
IDLE = "/bin/sleep 1000"
STOPS_LATE = "ExecStopPost=/bin/sh -c 'touch {0}/stopped; until [ -e {0}/go ]; do sleep 0.01; done'"


def play(scene: str, where: Path, units: dict[str, str] | None = None) -> Any:
    return lab_systemd.play(SCENES, scene, where, units or {})


def in_db(where: Path, unit: str = "", more: str = "") -> str:
    """A service whose working directory is the filesystem."""
    return service(IDLE, unit, f"WorkingDirectory={where}/db\n{more}")


def everyone(where: Path, more: str = "") -> dict[str, str]:
    return {
        "db.service": in_db(where, more=more),
        "db.socket": "[Unit]\nDefaultDependencies=no\n[Socket]\nListenStream=/run/db.socket\n",
        "web.service": service(IDLE, "Requires=db.service\nAfter=db.service"),
        "needs.service": service(IDLE, f"RequiresMountsFor={where}/db"),
        "bystander.service": service(IDLE, "Wants=db.service"),
    }


@pytest.fixture(scope="module")
def everybody(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    where = tmp_path_factory.mktemp("everybody")
    found: dict[str, Any] = play("everybody", where, everyone(where))
    return found


def test_the_plan_names_each_command_in_order(everybody: dict[str, Any]) -> None:
    steps = everybody["before"]["steps"]
    commands = [" ".join([*step["command"][:-1], Path(step["command"][-1]).name]) for step in steps]
    assert commands == [
        "systemctl stop -- web.service",
        "systemctl stop -- db.socket db.service",
        "systemctl stop -- needs.service",
        "umount --no-canonicalize -- wal",
        "umount --no-canonicalize -- db",
    ]
    assert [step["affects"] for step in steps[:3]] == [
        ["web.service depends on db.service"],
        ["db.service uses it", "db.socket would start db.service again"],
        ["needs.service needs it mounted"],
    ]


def test_it_is_unmounted_and_only_what_was_named_has_stopped(everybody: dict[str, Any]) -> None:
    code, said, wrong = everybody["done"]
    assert (code, wrong, everybody["mounted"]) == (0, "", ["", ""])
    assert "to undo it: systemctl start -- db.socket db.service\n" in said
    assert everybody["after"] == {"bystander.service": everybody["first"]["bystander.service"]}


def test_another_plan_than_the_confirmed_one_does_nothing(everybody: dict[str, Any]) -> None:
    code, said, wrong = everybody["stale"]
    assert code == 1 and "differs from the confirmed one" in wrong
    assert f"plan {everybody['blocked']['digest']}\n" in said
    assert everybody["still"] == everybody["first"]


def test_nothing_is_done_while_an_unmanaged_program_blocks(everybody: dict[str, Any]) -> None:
    (said,) = everybody["blocked"]["in_the_way"]
    assert "intruder): this command runs in it" in said
    code, _, wrong = everybody["refused"]
    assert code == 1 and "no step can stop" in wrong


def test_after_a_failed_umount_everything_runs_again(tmp_path: Path) -> None:
    found = play("busy", tmp_path, everyone(tmp_path, STOPS_LATE.format(tmp_path)))
    code, said, wrong = found["done"]
    assert code == 1 and "target is busy" in wrong and "what was stopped runs again" in wrong
    assert f"in the way: scene.service ({found['pid']} late)\n" in said
    assert set(found["after"]) == set(found["before"])
    assert found["after"]["bystander.service"] == found["before"]["bystander.service"]
    assert found["after"]["db.service"] != found["before"]["db.service"]
    assert found["mounted"][0] == found["mounted"][1] and "nosuid" in found["mounted"][1][0]


def test_ctrl_c_ends_it_after_the_step_and_starts_again_what_was_stopped(tmp_path: Path) -> None:
    found = play("interrupted", tmp_path, everyone(tmp_path, STOPS_LATE.format(tmp_path)))
    assert found["code"] == 1 and "it was interrupted" in found["wrong"]
    assert "umount" not in found["said"]
    assert set(found["after"]) == set(found["before"])


def test_blockers_stop_for_a_caller_waiting_in_the_kernel_and_all_run_again_if_it_fails(tmp_path: Path) -> None:
    found = play("waiting", tmp_path, everyone(tmp_path))
    everybody_runs = ["bystander.service", "db.service", "db.socket", "needs.service", "web.service"]
    report = found["report "]
    assert any("db.service" in each for each in report["said"]["in_the_way"])
    assert [sorted(each) for each in report["runs"]] == [everybody_runs] * 3
    for outcome in ("stop busy", "stop "):  # the umount has failed; the daemon is gone
        before, during, after = map(sorted, found[outcome]["runs"])
        assert (before, during, after) == (everybody_runs, ["bystander.service"], everybody_runs), outcome
        assert found[outcome]["mounted"][0] == found[outcome]["mounted"][1]
    for outcome in ("stop unmounted", "stop gone"):  # the umount has succeeded; so it has, and the daemon is gone
        _, during, after = found[outcome]["runs"]
        assert during == after == ["bystander.service"] and found[outcome]["mounted"][1] == ["", ""], outcome
    assert "systemctl start -- db.socket db.service" in found["stop unmounted"]["said"]["left"]


def test_on_a_terminal_it_asks(tmp_path: Path) -> None:
    found = play("on_terminal", tmp_path)
    assert found["n"][0] == 1 and "1. umount" in found["n"][1] and found["n"][2]
    assert found["y"][0] == 0 and "is unmounted" in found["y"][1] and not found["y"][2]


def test_a_unit_that_may_not_be_stopped_or_could_not_be_started_again_is_no_step(tmp_path: Path) -> None:
    units = {
        "corosync.service": in_db(tmp_path),
        "under-sbd.service": in_db(tmp_path),
        "sbd.service": service(IDLE, "Requires=under-sbd.service\nAfter=under-sbd.service"),
        "by-hand.service": in_db(tmp_path, "RefuseManualStart=yes"),
        "upheld.service": in_db(tmp_path),
        "keeper.service": service(IDLE, "Upholds=upheld.service"),
        "cron.service": in_db(tmp_path, more="KillMode=process"),
        "web.service": service(IDLE),
        "spreads.service": in_db(tmp_path, "PropagatesStopTo=scene.service"),  # in which the command runs
        "starter.service": service(IDLE, "Wants=by-hand.service\nAfter=by-hand.service"),
    }
    found = play("not_to_be_stopped", tmp_path, units)
    assert found == {
        "corosync": ["corosync.service uses it, but the node or its cluster needs it"],
        "under-sbd": ["sbd.service depends on under-sbd.service, but the node or its cluster needs it"],
        "by-hand": ["by-hand.service uses it, but it may not be stopped and started by hand"],
        "upheld": ["upheld.service uses it, but keeper.service would start it again"],
        "cron": ["cron.service uses it, but what it has started would go on (KillMode)"],
        "made": ["made.service uses it, but it could not be started again"],
        "spreads": ["scene.service depends on spreads.service, but this command runs in it"],
    }


def test_names_stay_data(tmp_path: Path) -> None:
    found, made = play("hostile", tmp_path)
    assert made == []
    for planned, code, said, wrong, mounted in found:
        assert (planned, code, wrong, mounted) == (0, 0, "", False)
        assert said.count("\n") == 2 and said.isascii()


def test_what_the_node_needs_and_what_is_no_mount_point_is_refused(tmp_path: Path) -> None:
    found = play("wrong_targets", tmp_path)
    said = {target.removeprefix(f"{tmp_path}"): wrong.splitlines()[0] for target, (_, _, wrong) in found.items()}
    assert {code for code, _, _ in found.values()} == {1}
    needed = "enforcer: this filesystem holds {}, and the node needs that"
    assert said["/"] == said["/db/below"] == needed.format("/")
    assert (said["/run"], said["/proc"]) == (needed.format("/run"), needed.format("/proc"))
    assert said[""].startswith(f"enforcer: {tmp_path} is not a mount point; it lies on /")
    assert said["/no"].endswith("/no: No such file or directory")


def test_a_copy_of_the_mount_that_keeps_the_lease_is_reported(tmp_path: Path) -> None:
    in_the_way, code, said, _ = play("elsewhere", tmp_path)
    assert (in_the_way, code) == ([], 0)
    where = f"{tmp_path}/db in the mount namespace of scene.service"
    assert f"but its lease stays here for now: {where}\n" in said


def test_an_automounter_that_would_mount_it_again_is_reported() -> None:
    """This kernel has no autofs, so by a table of mounts alone."""
    waits, db, other = parse(
        b"30 1 0:40 / /srv/my-db rw - autofs systemd-1 rw\n"
        b"31 30 8:17 / /srv/my-db rw - ext4 /dev/sdb1 rw\n"
        b"32 1 8:18 / /srv/other rw - ext4 /dev/sdb2 rw\n"
    )
    (said,) = automount_warning(db, (waits, db, other))
    assert said.endswith(r"systemctl stop 'srv-my\x2ddb.automount'")
    assert automount_warning(other, (waits, db, other)) == ()


def test_below_it_only_the_users_of_that_very_mount_count(tmp_path: Path) -> None:
    found = play("in_chroot", tmp_path)
    (said,) = found["blocked"]
    assert "reader)" in said
    assert found["found"]["in_the_way"] == [] and len(found["found"]["steps"]) >= 3
    assert found["done"][0] == 0 and not found["is"]


@pytest.mark.parametrize("machine", range(20 if SOAK else 1))
def test_exactly_the_units_of_the_plan_stop_and_after_a_failure_all_run_again(tmp_path: Path, machine: int) -> None:
    (tmp_path / "rounds").write_text("10" if SOAK else "4")
    for uses, needs, before, code, wrong, after, mounted in play("at_random", tmp_path):
        stop = set(uses)
        while more := {name for name, on in needs.items() if stop & set(on)} - stop:
            stop |= more
        bystanders = {name: run for name, run in before.items() if name not in stop}
        assert {name: run for name, run in after.items() if name not in stop} == bystanders
        if mounted:
            assert code == 1 and "busy" in wrong and set(after) == set(before)
        else:
            assert code == 0 and set(after) == set(bystanders)
