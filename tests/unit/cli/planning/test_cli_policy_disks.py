# SPDX-License-Identifier: GPL-2.0-or-later
"""policy check and policy which, on a machine with disks: what fits none, and what a use would meet."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from cli_samples import printed
from lab_control import Daemon

from enforcer.cli.main import main
from enforcer.cli.planning import this_node
from enforcer.util.errors import Exit
from tools.rig.machine import Machine, designator, lv_uuid, naa, page83

DISK = "5000c50015ea71ac"
SAN = "600140522d1d6a7a8d74f1cb9e2c3a4b"
USES = 'on = ["mount", "swap", "write-open", "dm-load", "loop"]\n'
Enforcer = Callable[..., int]


def system_disk(made: Machine) -> Machine:
    made.scsi("sda", "8:0", vpd83=page83(naa("5000c50099999999")), serial="SYS")
    made.part("sda", 1, "8:1")
    made.mountinfo("22 1 8:1 / / rw - ext4 /dev/sda1 rw\n")
    return made


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """sda is the system's. sdb and sdc are two paths of a LUN, joined by mpatha. sdd carries the volume vg_db/pg."""
    made = system_disk(Machine(tmp_path / "root"))
    for name, number, wire in (("sdb", "8:16", "rport-3:0-1"), ("sdc", "8:32", "rport-4:0-1")):
        made.scsi(name, number, wire=wire, vpd83=page83(naa(SAN)), serial="S1")
    made.dm(0, "mpatha", f"mpath-3{SAN}", "sdb", "sdc")
    made.scsi("sdd", "8:48", vpd83=page83(naa(DISK), designator(1, b"ATA     ST4000  ZDH1", code_set=2)), serial="ZDH1")
    made.part("sdd", 1, "8:49")
    made.dm(1, "vg_db-pg", lv_uuid("p"), "sdd1")
    return made


@pytest.fixture
def rules(tmp_path: Path) -> Path:
    directory = tmp_path / "rules.d"
    directory.mkdir()
    return directory


@pytest.fixture
def enforcer(machine: Machine, rules: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Enforcer:
    """``enforcer policy ...`` on that machine, with a daemon if there is one in the test."""
    monkeypatch.setattr(this_node, "scan", lambda socket: look(socket, machine.root))
    return lambda *words: main(["--socket", str(tmp_path / "control.sock"), "policy", *words])


look = this_node.scan  # the real one, before a fixture takes its place


def write(rules: Path, *masks: str, name: str = "10-a", more: str = "") -> None:
    listed = ", ".join(f'"{mask}"' for mask in masks)
    text = f'[[rule]]\nid = "{name[3:]}"\n{USES}{more}match = {{ device = [{listed}] }}\n'
    (rules / f"{name}.toml").write_text(text)


def checked(enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str], *more: str) -> dict[str, list[str]]:
    """The messages about disks, by their kind."""
    enforcer("check", "--json", *more, str(rules))
    told = json.loads(printed(capsys))
    return {kind: [each["message"] for each in told[kind] if each["line"]] for kind in ("warnings", "notes")}


def test_a_mask_that_fits_no_disk_is_a_warning_and_with_strict_an_error(
    enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "0x5000c500*", "mpatha", "vg_db/pg", "wwn-0x5000c600*")
    assert enforcer("check", str(rules)) == 0
    text = printed(capsys)
    said = '"wwn-0x5000c600*" fits no device of this node, and no other node was asked.'
    assert f"warning: {rules}/10-a.toml:4: rule a: {said} Run " in text and text.count("fits no device") == 1
    assert enforcer("check", "--strict", str(rules)) == Exit.NOT_CONFIGURED


def test_a_lun_that_another_node_has_published_is_one_that_a_rule_may_name(
    enforcer: Enforcer, rules: Path, daemon: Daemon, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "0x6999*", "0x6888*")
    there = {"node": "node-2", "luns": ["wwn-0x69990000000000000000000000000000"]}
    daemon.replies["status"] = {"node": "node1"}
    daemon.replies["who"] = {"node": "node1", "nodes": [{"node": "node1", "luns": ["wwn-0x6888"]}, there]}
    found = checked(enforcer, rules, capsys)["warnings"]
    assert found == ['rule a: "0x6888*" fits no device of this node, and none that other nodes have published']


def test_without_a_daemon_its_notes_show_what_other_nodes_saw(
    enforcer: Enforcer, rules: Path, machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "0x6999*")
    machine.write("var/lib/enforcer/seen.json", '{"wwn-0x6999": ["node-2"]}')
    assert checked(enforcer, rules, capsys)["warnings"] == []


def test_a_group_that_is_active_elsewhere_fails_no_check(
    enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "vg:other")
    found = checked(enforcer, rules, capsys)
    assert found["warnings"] == [] and '"vg:other" fits no device' in found["notes"][0]


def test_a_mask_with_a_slip_is_answered_with_the_right_one(
    enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "0x5000c500", f"mpatha (3{SAN})", "/dev/vg_db")
    assert enforcer("check", str(rules)) == 0
    text = printed(capsys)
    assert all(f'Did you mean "{right}".' in text for right in ("0x5000c500*", f"wwn-0x{SAN}", "vg:vg_db"))


@pytest.mark.usefixtures("any_owner")
def test_a_rule_that_fits_the_systems_own_disks_says_that_they_are_not_guarded(
    enforcer: Enforcer,
    rules: Path,
    machine: Machine,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    devices = tuple(
        replace(each, system="holds /") if each.name.startswith("sda") else each for each in machine.ids().resolve_all()
    )
    monkeypatch.setattr(this_node, "scan", lambda _socket: this_node.NodeSnapshot(devices, None))
    write(rules, "wwn-*")
    assert enforcer("check", "--strict", str(rules)) == 0
    assert "rule a: fits sda, sda1 too, which the system itself needs: never guarded" in printed(capsys)


@pytest.mark.usefixtures("any_owner")
def test_a_machine_with_no_disk_but_its_own_says_once_that_it_cannot_decide(
    enforcer: Enforcer, rules: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Where policies are written, and tested before they are rolled out."""
    laptop = system_disk(Machine(tmp_path / "laptop")).ids().resolve_all()
    own = tuple(replace(device, system="holds /") for device in laptop)
    monkeypatch.setattr(this_node, "scan", lambda _socket: this_node.NodeSnapshot(own, None))
    write(rules, "wwn-0x5000c6*", "wwn-0x5000c7*", "vg:data")
    assert enforcer("check", "--strict", str(rules)) == 0
    text = printed(capsys)
    assert text.count("note: ") == 1 and "this machine has only system disks" in text and "0 warnings" in text


def test_an_exception_for_a_volume_that_lies_on_a_named_lun_is_reported_as_dead(
    enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "wwn-0x5000c500*")
    write(rules, "vg:vg_db", name="20-b", more='mode = "off"\n')
    found = checked(enforcer, rules, capsys)["warnings"]
    assert found == [f"rule b: is never reached on this node: decided before by a ({rules}/10-a.toml:1)"]


def asked(enforcer: Enforcer, capsys: pytest.CaptureFixture[str], rules: Path, *words: str) -> dict[str, object]:
    assert enforcer("which", "--json", "--dir", str(rules), *words) == 0
    found = json.loads(printed(capsys))
    assert isinstance(found, dict)
    return found


def test_which_names_the_rule_its_place_and_why_not_the_others(
    enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "mpatha", name="10-map")
    (rules / "20-types.toml").write_text(f'[[rule]]\nid = "types"\n{USES}match = {{ fstype = "xfs" }}\n')
    write(rules, "0x5000C500*", name="30-san", more='mode = "audit"\n')
    write(rules, "vg:vg_db", name="40-late")
    words = ("sdd1", "--fstype", "ext4")
    found = asked(enforcer, capsys, rules, *words)
    assert (found["verdict"], found["mode"], found["rule"]) == ("lease", "enforce", "san")
    assert found["guarded_by"] == "types"  # other uses of the device have no filesystem type, so it may mean them
    (rules / "20-types.toml").write_text('\n[[rule]]\nid = "types"\non = ["swap"]\n')
    found = asked(enforcer, capsys, rules, *words)
    assert (found["rule"], found["file"], found["line"]) == ("san", f"{rules}/30-san.toml", 1)
    told = [(each["rule"], each["matches"], each["conditions"], each["asked"]) for each in found["rules"]]
    assert told == [
        ("map", "no", ["device"], True),
        ("types", "no", ["on"], True),
        ("san", "yes", [], True),
        ("late", "no", ["device"], False),
    ]
    (rules / "20-types.toml").unlink()
    assert enforcer("which", "--dir", str(rules), *words) == 0
    text = printed(capsys)
    assert "mount of sdd1 (8:49): needs the lease, but only recorded (mode audit)" in text
    assert f"decided by rule san, {rules}/30-san.toml:1, mode audit" in text
    assert "does not hold: device = mpatha" in text
    assert f"wwn-0x{DISK}-part1" in text and "enforcerd does not answer" in text


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "device"),
    [
        ("sdb", "sdb"),
        ("8:16", "sdb"),
        ("mpatha", "dm-0"),
        ("/dev/mapper/mpatha", "dm-0"),
        (f"0x{SAN}", "dm-0"),
        (f"3{SAN}", "dm-0"),
        (f"/dev/disk/by-id/wwn-0x{SAN}", "dm-0"),
        (f"wwn-0x{DISK}", "sdd"),
        (f"/dev/disk/by-id/wwn-0x{DISK}-part1", "sdd1"),
        ("ata-ST4000_ZDH1", "sdd"),
        ("ZDH1", "sdd"),
        ("vg_db/pg", "dm-1"),
        ("/dev/vg_db/pg", "dm-1"),
        ("vg_db-pg", "dm-1"),
        ("VG:vg_db", "dm-1"),
    ],
)
def test_which_knows_a_device_by_any_name(
    name: str, device: str, enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "wwn-*")
    assert asked(enforcer, capsys, rules, name)["device"]["name"] == device


def test_which_refuses_a_name_of_no_device_or_of_several(
    enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "wwn-*")
    for name, said in (("sdx", "there is no block device sdx"), ("wwn-*", "wwn-* means 8 devices: sda, ")):
        assert enforcer("which", "--dir", str(rules), name) == Exit.FAILURE
        assert said in capsys.readouterr().err


@pytest.mark.parametrize("use", ["mount", "swap", "write-open", "dm-load", "loop"])
def test_which_answers_for_every_use(
    use: str, enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "mpatha", more='verdict = "refuse"\n')
    found = asked(enforcer, capsys, rules, "mpatha", "--on", use)
    error = "EPERM" if use == "loop" else "EBUSY"  # losetup would try again and again otherwise
    assert (found["use"], found["verdict"], found["errno"]) == (use, "refuse", error)


def test_which_says_of_a_loop_device_what_setting_it_up_meets(
    enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The disk is opened for writing first. Then only a rule that refuses loop devices has more to say."""
    (rules / "10-loops.toml").write_text(
        '[[rule]]\nid = "loops"\non = "loop"\nmode = "audit"\nverdict = "refuse"\nmatch = { device = "mpatha" }\n'
    )
    write(rules, "mpatha", name="20-san")
    found = asked(enforcer, capsys, rules, "mpatha", "--on", "loop")
    assert (found["verdict"], found["mode"], found["rule"]) == ("lease", "enforce", "san")


def test_which_says_if_the_daemon_runs_another_policy_and_what_sharing_would_change(
    enforcer: Enforcer, rules: Path, daemon: Daemon, capsys: pytest.CaptureFixture[str]
) -> None:
    (rules / "90-default.toml").write_text("[defaults]\n")
    assert enforcer("which", "--dir", str(rules), "mpatha") == 0
    assert "if another node sees it too: refused" in printed(capsys)
    daemon.replies["status"] = {"node": "node1", "policy_digest": "ab", "generation": 7}
    daemon.replies["who"] = {"node": "node1", "nodes": [{"node": "node-2", "luns": [f"wwn-0x{SAN}"]}]}
    found = asked(enforcer, capsys, rules, "mpatha")
    assert (found["verdict"], found["default"], found["seen_by"]) == ("refuse", "multi_attached", ["node-2"])
    assert "another policy (generation 7)" in str(found["daemon"])
    daemon.replies["status"] = {"node": "node1", "policy_digest": found["digest"], "generation": 7}
    assert asked(enforcer, capsys, rules, "mpatha")["daemon"] == ""


def test_the_which_command_trusts_the_daemon_about_the_nodes_that_see_a_disk(
    enforcer: Enforcer, rules: Path, daemon: Daemon, capsys: pytest.CaptureFixture[str]
) -> None:
    """Other nodes may know it by a name that only the daemon has compared."""
    (rules / "90-default.toml").write_text("[defaults]\n")
    daemon.replies["status"] = {"node": "node1", "policy_digest": "ab", "generation": 7}
    daemon.replies["who"] = {"node": "node1", "nodes": [], "devices": []}
    dev = asked(enforcer, capsys, rules, "mpatha")["device"]["dev"]
    daemon.replies["who"]["devices"] = [{"dev": dev, "seen_by": ["node-2"]}]
    assert asked(enforcer, capsys, rules, "mpatha")["seen_by"] == ["node-2"]


def test_which_and_show_list_the_transport(enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (rules / "10-a.toml").write_text(f'[[rule]]\nid = "a"\n{USES}match = {{ transport = ["fc"] }}\n')
    enforcer("which", "--dir", str(rules), "--json", "mpatha")
    told = json.loads(printed(capsys))
    assert (told["verdict"], told["device"]["transports"]) == ("lease", ["fc"])
    enforcer("which", "--dir", str(rules), "sdd1")
    text = printed(capsys)
    assert "transport = fc" in text and "or by transport: local" in text
    enforcer("show", "--dir", str(rules))
    assert "transport=fc" in printed(capsys)


def test_which_says_that_a_rule_calls_a_disk_a_copy(
    enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(rules, "0x5000C500*", name="10-backup", more="copy = true\n")
    write(rules, "wwn-*", name="20-san")
    for name, is_copy in (("sdd1", True), ("mpatha", False)):
        assert enforcer("which", "--dir", str(rules), name) == Exit.OK
        assert ("rule backup calls it a copy" in capsys.readouterr().out) is is_copy


@pytest.mark.parametrize(("mode", "is_copy"), [("audit", True), ("off", False)])
def test_which_takes_the_first_rule_that_leases_and_not_the_strictest(
    enforcer: Enforcer, rules: Path, capsys: pytest.CaptureFixture[str], mode: str, is_copy: bool
) -> None:
    text = f'[[rule]]\nid = "backup"\nmode = "{mode}"\non = ["mount"]\ncopy = true\n'
    (rules / "10-backup.toml").write_text(text + 'match = { device = "0x5000C500*" }\n')
    write(rules, "wwn-*", name="20-san")
    assert enforcer("which", "--dir", str(rules), "sdd1") == Exit.OK
    assert ("rule backup calls it a copy" in capsys.readouterr().out) is is_copy
