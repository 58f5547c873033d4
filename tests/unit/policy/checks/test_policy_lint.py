# SPDX-License-Identifier: GPL-2.0-or-later
"""Warnings: what is allowed in a policy but hardly meant, and nothing else."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

from hypothesis import given, settings
from policy_samples import device
from policy_strategies import policies

from enforcer.model.disks.resource import Device, ResourceId
from enforcer.policy.checks.lint import check_reachable, lint
from enforcer.policy.parse import load, parse
from enforcer.policy.rules import Policy


class TestLint:
    def messages(self, text: str, *devices: Device) -> list[str]:
        return [str(problem) for problem in lint(parse(text, "f"), devices)]

    ALL = 'on = ["mount", "swap", "write-open", "dm-load"]\n'

    def test_unreached(self) -> None:
        text = f'[[rule]]\nid = "a"\n{self.ALL}match = {{ device = "wwn-*" }}\n[[rule]]\nid = "b"\n{self.ALL}'
        assert self.messages(text) == []
        found = self.messages(text + 'match = { device = ["wwn-1", "wwn-2*"], subject = { uid = 0 } }')
        assert len(found) == 1
        assert "f:5: rule b: is never reached: decided before by a (f:1)" in found[0]

    def test_unreached_only_if_every_use_is(self) -> None:
        text = '[[rule]]\nid = "a"\non = ["mount"]\nmode = "off"\n[[rule]]\nid = "b"\n' + self.ALL
        assert self.messages(text) == []
        both = text.replace(
            'id = "b"', 'id = "c"\nmode = "off"\non = ["swap", "write-open", "dm-load"]\n[[rule]]\nid = "b"'
        )
        assert "decided before by" in self.messages(both)[0]

    def test_a_type_rule_after_a_catch_all(self) -> None:
        text = f'[[rule]]\nid = "a"\n{self.ALL}[[rule]]\nid = "b"\non = ["mount"]\n'
        assert "never reached" in self.messages(text + 'match = { fstype = "ext4" }')[0]
        assert self.messages(text + 'match = { fstype = "nfs" }\nverdict = "deny"') == []

    def test_missing_uses(self) -> None:
        found = self.messages('[[rule]]\nid = "a"\non = ["mount", "write-open"]\nmatch = { device = "w" }')
        assert "leaves swap, dm-load" in found[0]

    def test_nothing_to_lease(self) -> None:
        assert "nothing to lease" in self.messages('[[rule]]\nid = "a"\non = ["mount"]\nmatch = { fstype = "nfs" }')[0]

    def test_steps_for_a_mount_point_alone(self) -> None:
        text = '[[rule]]\nid = "a"\non = ["mount"]\nprepare = { unit = "x" }\nmatch = { target = "/srv" %s}'
        assert "before other mounts, too" in " ".join(self.messages(text % ""))
        assert not [each for each in self.messages(text % ', device = "vg:data"') if "before other mounts" in each]

    def test_comm(self) -> None:
        text = '[[rule]]\nid = "a"\n' + self.ALL + 'match = { subject = { comm = "!fsck" } }'
        assert "by comm" in self.messages(text)[0]

    def test_kernel_names(self) -> None:
        for name, warned in (
            ("/dev/sd*", 1),
            ("sdb1", 1),
            ("dm-3", 1),
            ("dm-uuid-mpath-35000c50015ea71ac", 0),
            ("dm:data", 0),
            ("vg:sd", 0),
            ("wwn-1", 0),
        ):
            text = '[[rule]]\nid = "a"\n' + self.ALL + f'match = {{ device = "{name}" }}'
            assert len(self.messages(text)) == warned, name

    def test_system_device(self) -> None:
        text = '[[rule]]\nid = "a"\n' + self.ALL + 'match = { device = "wwn-a" }'
        lun = ResourceId("wwn-a")
        found = self.messages(text, device(lun, name="sda", system="holds /"), device(lun, name="sdb"))
        assert len(found) == 1
        assert "matches sda, which holds /" in found[0]

    def test_who_may_change_the_files(self, tmp_path: Path) -> None:
        file = tmp_path / "10-a.toml"
        file.write_text("[defaults]")
        tmp_path.chmod(0o755)
        file.chmod(0o664)
        found = [str(problem) for problem in lint(load([tmp_path], euid=1000)) if "written" in problem.message]
        assert found == [f"{file}: can be written by its group. Run: chmod go-w {file}."]
        file.chmod(0o644)
        tmp_path.chmod(0o777)
        found = [str(problem) for problem in lint(load([tmp_path])) if "written" in problem.message]
        assert found == [f"{tmp_path}: can be written by everybody. Run: chmod go-w {tmp_path}."]
        tmp_path.chmod(0o700)

    def test_a_file_that_is_passed_over_for_its_ending(self, tmp_path: Path) -> None:
        for name in ("10-a.toml", "20-SAN.TOML", "30-b.toml.txt", "40-c.toml.rpmsave", "notes.txt"):
            (tmp_path / name).write_text("[defaults]")
        found = [str(problem) for problem in lint(load([tmp_path])) if "not read" in problem.message]
        assert found == [
            f'{tmp_path}/20-SAN.TOML: is not read: its name does not end in .toml. Rename it to "20-san.toml".',
            f'{tmp_path}/30-b.toml.txt: is not read: its name does not end in .toml. Rename it to "30-b.toml".',
        ]

    def test_a_mask_whose_meaning_is_not_clear_is_told_the_right_forms(self) -> None:
        for mask, right in (
            ("vg_db", 'Write "vg:vg_db", "lv:GROUP/vg_db", "/dev/mapper/vg_db" or "serial:vg_db"'),
            ("lv:pg", 'Write "lv:GROUP/pg"'),
            ("5000c5*", 'Write "0x5000c5*" for the WWN'),
            ("lvm-pv-uuid-a1", 'Run "enforcer policy which /dev/disk/by-id/lvm-pv-uuid-a1"'),
            ("UUID=ab", "Name the LUN"),
            ("8:16", "Name the LUN"),
            ("nvme-SSD_980_S64ANX0R_1", 'Write "serial:S64ANX0R"'),
            *(
                (clear, "")
                for clear in ("3600140a*", "scsi-3600140*", "naa.6*", "mpatha", "vg_db/pg", "VG:db", "vg:db")
            ),
        ):
            found = self.messages(f'[[rule]]\nid = "r"\n{self.ALL}match = {{ device = "{mask}" }}')
            assert len(found) == bool(right), (mask, found)
            assert all(text.startswith("f:4: ") and mask in text and right in text for text in found)

    def test_an_exception_behind_the_group_that_it_is_in_is_never_reached(self) -> None:
        """Also if the two rules name it in different ways."""
        text = f'[[rule]]\nid = "named"\n{self.ALL}match = {{ device = ["WIDE"] }}\n'
        text += '[[rule]]\nid = "exception"\nmode = "off"\non = ["mount"]\nmatch = { device = "NARROW" }\n'
        for wide, narrow, dead in (
            ("vg:db", "lv:db/scratch", True),
            ("vg:db", "db/scratch", True),
            ("vg:db", "/dev/db/scratch", True),
            ("VG:db", "/dev/mapper/db-scratch", True),
            ("vg:d*", "lv:db/s*", True),
            ("wwn-0x5000c500a", "0x5000C500A-part1", True),
            ("50:00:c5:00:*", "wwn-0x5000c500a/p1", True),
            ("vg:db", "lv:db2/scratch", False),
            ("lv:db/scratch", "vg:db", False),
            ("db", "lv:db/scratch", False),  # perhaps another device
            ("wwn-0x5000c500a/p1", "wwn-0x5000c500a", False),
        ):
            found = self.messages(text.replace("WIDE", wide).replace("NARROW", narrow))
            assert any("exception: is never reached: decided before by named" in each for each in found) is dead, narrow

    def test_the_remedy_for_a_rule_that_is_never_reached_names_the_file_to_come_before(self, tmp_path: Path) -> None:
        for name, volume in (("10-san", "vg:db"), ("20-exceptions", "lv:db/scratch")):
            text = f'[[rule]]\nid = "{name}"\n{self.ALL}match = {{ device = "{volume}" }}\n'
            (tmp_path / f"{name}.toml").write_text(text)
        found = [str(problem) for problem in lint(load([tmp_path])) if problem.line]
        assert len(found) == 1 and found[0].endswith("a lower number than 10-san.toml, or remove it.")


@settings(max_examples=2 * settings.default.max_examples)
@given(policies)
def test_the_rules_that_are_never_reached_are_those_that_comparing_every_two_rules_finds(some: Policy) -> None:
    rules = [replace(rule, line=place) for place, rule in enumerate(some.rules, start=1)]
    every_two = [warning for place, rule in enumerate(rules) for warning in check_reachable(rule, rules[:place])]
    told = lint(replace(some, rules=tuple(rules)))
    assert [warning for warning in told if "is never reached" in warning.message] == every_two


def test_the_command_of_a_warning_works_as_typed_on_a_path_with_a_blank(tmp_path: Path) -> None:
    directory = tmp_path / "our rules"
    directory.mkdir()
    (directory / "10-a.toml").write_text("[defaults]")
    directory.chmod(0o775)
    (found,) = (each for each in lint(load([directory])) if "written" in each.message)
    subprocess.run(["sh", "-c", found.remedy.removeprefix("Run: ")], check=True)
    assert not directory.stat().st_mode & 0o020
