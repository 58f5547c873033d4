# SPDX-License-Identifier: GPL-2.0-or-later
"""A mask that matches nothing, and a setting without effect, load with a warning that names file, line and remedy."""

from __future__ import annotations

import asyncio
import logging
import re
from pathlib import Path

import pytest

from enforcer import settings
from enforcer.cli.doctor import node_checks
from enforcer.cli.main import main
from enforcer.daemon.config.reload import DaemonConfiguration
from enforcer.frontend.control_client import ControlClient
from enforcer.policy.checks import mask_warnings
from enforcer.policy.checks.lint import lint
from enforcer.policy.parse import PolicyErrors, load, parse

ROOT = Path(__file__).parents[4]
WWN = "wwn-0x5000c50015ea71ac"


def rule(match):
    return f'# site\n[[rule]]\nid = "a"\non = ["mount"]\nmatch = {{ {match} }}\n'


@pytest.mark.parametrize(
    ("match", "said"),
    [
        ('fstype = "XFS"', 'Write "xfs"'),
        ('fstype = ["ext4", "Ext*"]', 'Write "ext*"'),
        ('fstype = "ext4|xfs"', "several masks"),
        ('fstype = "auto"', "no such type"),
        ('fstype = "linux_raid_member"', "no such type"),
        ('target = "/srv/.*$"', "regular expression"),
        ('fstype = "swap"', '"swap" into on'),
        ('fstype = "nfs", device = "vg:a"', "lies on no device"),
        ('fstype = "xfs", source = "a:/b"', "Use device"),
        *((f'device = "{WWN}{between}{WWN}"', "several masks") for between in (" ", ",", ", ", "|", ";")),
        ('device = "vg:a vg:b"', "several masks"),
        ('device = "sdb,sdc"', "several masks"),
        ('device = "/dev/mapper/a /dev/mapper/b"', "several masks"),
        ('device = "vg: data"', "blank"),
        ('device = "vg:"', "no name follows"),
        ('device = "vg:/dev/data"', "no name follows"),
        ('device = "lvm:data"', "begins so"),
        ('device = "/dev//sdb"', "normalized"),
        ('device = "/dev/SDB"', '"/dev/sdb"'),
        ('device = "partuuid:1A2B-01"', "lower case"),
        ('device = "wwn-0x5OOO*"', "hexadecimal"),
        ('device = "^wwn-.*"', "regular expression"),
        ('device = "UUID=1-2"', "matches nothing"),
        ('target = "/srv/a /srv/b"', "several masks"),
        ('target = "/srv/(a|b)"', "regular expression"),
        (r"target = '/srv/a\040b'", "the space itself"),
        ('source = "/dev/sdb"', "Use device"),
        ('source = "nfs://filer/a"', "not a URL"),
        ('source = "a:/x, b:/y"', "several masks"),
        ('subject = { unit = "a.service,b.service" }', "one rule for each"),
        ('subject = { unit = "!backup.timer" }', "no process"),
        ('subject = { unit = "backup.Service" }', "no process"),
        ('subject = { unit = "backup@.service" }', '"backup@*.service"'),
        ('subject = { exe = "/usr/bin/a /usr/bin/b" }', "one rule for each"),
        ('subject = { exe = "/usr/bin/mount -a" }', "arguments"),
        ('subject = { exe = "/usr//bin/dd" }', "normalized"),
        ('subject = { comm = "/usr/bin/dd" }', "Use exe"),
        ('subject = { comm = "dd,tar" }', "one rule for each"),
    ],
)
def test_a_mask_that_matches_nothing_gets_one_warning(match, said):
    policy = parse(rule(match), "50-site.toml")
    (warning,) = mask_warnings.warnings(policy)
    assert str(warning).startswith("50-site.toml:5: rule a: ") and said in str(warning) and warning.remedy
    assert lint(policy).count(warning) == 1


@pytest.mark.parametrize(
    "match",
    [
        f'device = ["{WWN}", "{WWN}/p1", "{WWN}-part1", "wwn-*", "wwn-0x5000C5*", "0x5000C50015EA71AC", "sd[a,b]"]',
        'device = ["partlabel:EFI System", "t10.ATA   Disk 1", "/dev/sdVG/Data", "data/db", "vg:Data", "*-part1"]',
        'fstype = ["xfs", "fuse.MyFS", "[Xx]fs"]',
        'target = ["/", "/srv/my disk", "/srv/a,b", "*/db"]',
        'target = "/srv/samba/print$"',
        r"source = '\\filer\data'",
        'subject = { exe = "/opt/Backup - Agent/run" }',
        'source = ["mon1,mon2:/", "//filer/c$", "*"]',
        'subject = { unit = "backup@*", exe = "/opt/my tool/run", comm = "Web Content" }',
    ],
)
def test_a_mask_that_can_match_gets_none(match):
    assert mask_warnings.warnings(parse(rule(match))) == []


def test_a_warning_names_the_line_of_its_key_or_of_its_mask_in_a_list(tmp_path):
    (tmp_path / "10-a.toml").write_text(rule('fstype = "xfs"'))
    lines = ("[[rule]]", 'id = "b"', 'on = ["swap"]', "[rule.match]", "device = [", '"sdb",', '"vg:",', '"db",', "]")
    (tmp_path / "20-b.toml").write_text("\n".join((*lines, 'subject.uid = 0\nsubject.unit = "a.timer"')))
    found = {each.line: each.message for each in lint(load([tmp_path])) if each.line}
    del found[1]  # warnings about the whole rule
    wanted = {7: '"vg:"', 8: '"db" may be', 11: "a.timer"}
    assert found.keys() == wanted.keys() and all(wanted[line] in found[line] for line in wanted)


def test_a_negated_mount_point_is_not_advised_to_begin_with_a_slash():
    with pytest.raises(PolicyErrors, match="for subjects only"):
        parse(rule('target = "!/srv"'))


def test_a_program_behind_a_linked_bin_is_named_by_its_real_path():
    found = mask_warnings.warnings(parse(rule('subject = { exe = "/bin/dd" }')))
    assert [each.remedy for each in found] == ['Write "/usr/bin/dd"'] * Path("/bin").is_symlink()


ETCD = '[store]\nkind = "etcd"\nendpoints = ["http://127.0.0.1:2379"]\n'
SANLOCK = '[store]\nkind = "sanlock"\ndevice = "/dev/a"\nhost_id = 1\n'
EXTERNAL = '[store]\nkind = "external"\nsocket = "/run/a"\n'


@pytest.mark.parametrize(
    ("before", "line"),
    [
        ("[store]\n", 'endpoints = ["http://127.0.0.1:2379"]'),
        ("[store]\n", 'cluster = "web"'),
        ("[store]\n", 'ttl = "60s"'),
        ("[store]\n", "host_id = 2"),
        (ETCD, 'path = "/var/a"'),
        (ETCD, 'socket = "/run/a"'),
        (ETCD + "[lost]\n", 'watchdog_timeout = "20s"'),
        (ETCD + 'ttl = "90s"\n[lost]\nhypervisor_pauses = "yes"\n', 'watchdog = "/dev/watchdog1"'),
        (SANLOCK, 'renew = "2s"'),
        (EXTERNAL, 'io_timeout = "5s"'),
        (EXTERNAL + "[lvm]\n", 'whole_groups = ["a"]'),
        ("[lost]\n", 'hypervisor_pauses = "no"'),
        ("[cluster]\n", 'power_agents = ["fence_a"]'),
    ],
)
def test_a_setting_without_effect_gets_one_warning(before, line):
    (warning,) = settings.parse(before + line, "a.toml").warnings
    assert str(warning).startswith(f'a.toml:{before.count(chr(10)) + 1}: "{line.split()[0]}" has no effect')
    assert settings.parse(before).warnings == ()


def test_the_disk_of_a_sanlock_store_that_is_not_used_is_reported_as_staying_unguarded():
    (warning,) = settings.parse(ETCD + 'device = "/dev/a"').warnings
    assert "this disk is never guarded" in warning.message


def test_defaults_that_are_written_out_and_the_shipped_files_get_none():
    written_out = re.sub(r"(?m)^# (\w+ = (?!\"\"|\[\]|\"fs-uuid))", r"\1", settings.listing())
    assert "\nttl = " in written_out and settings.parse(written_out).warnings == ()
    texts = [file.read_text() for file in (ROOT / "policy").rglob("[0-9][0-9]-*.toml*")]
    assert texts and [each for text in texts for each in mask_warnings.warnings(parse(text))] == []


@pytest.fixture
def config(tmp_path):
    (tmp_path / "50-site.toml").write_text(rule('fstype = "XFS"'))
    file = tmp_path / "enforcer.conf"
    paths = f'[paths]\npolicy_dirs = ["{tmp_path}"]\nrun_dir = "{tmp_path}"\n'
    file.write_text(f'[store]\nendpoints = ["http://127.0.0.1:2379"]\n{paths}')
    return file


def test_the_checks_show_the_warnings_and_pass(config, capsys):
    assert main(["config", "check", str(config)]) == main(["policy", "check", str(config.parent)]) == 0
    out = capsys.readouterr().out
    assert f'warning: {config}:2: "endpoints" has no effect' in out and '50-site.toml:5: rule a: fstype "XFS"' in out
    checks = node_checks.check(config, ControlClient(config.parent / "nobody"))
    assert [each.name for each in checks if each.ok and each.remedy] == ["settings", "policy"]


def test_the_daemon_logs_each_warning_once(config, caplog):
    with caplog.at_level(logging.WARNING):
        configuration = DaemonConfiguration(settings.load(config), audit_only=False, policy_given=False)
        asyncio.run(configuration.reload(2))
    assert ["endpoints" in each for each in caplog.messages] == [True, False] and "XFS" in caplog.messages[1]
