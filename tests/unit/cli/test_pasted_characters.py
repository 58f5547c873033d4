# SPDX-License-Identifier: GPL-2.0-or-later
"""A character from a web page is named with its line, and no edit garbles a file."""

from __future__ import annotations

import os
import random

import pytest
from lab_day import enforcer

from enforcer import settings
from enforcer.boot.fstab import garbled
from enforcer.cli.doctor import node_checks
from enforcer.cli.planning import sbd_settings
from enforcer.cli.setup import kubernetes
from enforcer.install.pair.services import OPTIONS, PairServices
from enforcer.policy import parse
from enforcer.policy.checks import cases, mask_warnings
from enforcer.policy.document import LocatedErrors
from enforcer.util.errors import EnforcerError
from tests.unit.cli.planning.test_next_boot import PLAIN, node  # noqa: F401, a fixture

# Each test names the imported fixture again.
# ruff: noqa: F811
UNSEEN = "\xa0\u2009\u202f\u3000\u200b\u2060\xad"
RULE = '[[rule]]\nid = "san"\non = ["mount"]\nmatch = { device = ["wwn-0x5*", "vg:data"], fstype = "xfs" }\n'
SETTINGS = '[store]\nkind = "sanlock"\nhost_id = 1\ndevice = "/dev/x"\n[lost]\nreservation = ["wwn-0x5*"]\n'
COMMENT = "# \u201ca\u201d\xa0b's\n"


def code(character):
    return f"U+{ord(character):04X}"


@pytest.mark.parametrize(
    ("table", "text", "odd"),
    [
        ("crypttab", "vault /dev/sdc1 none luks{0}", "\xa0"),
        ("crypttab", "vault{0}/dev/sdc1{0}none{0}luks", "\xa0"),
        ("crypttab", "vault /dev/sdc1 /etc/key{0}luks", "\xa0"),
        ("fstab", "/dev/sdc1 /srv xfs defaults{0}{0}", "\r"),
        ("fstab", "/dev/sdc1 /srv{0}xfs noatime", "\xa0"),
        ("fstab", "/dev/sdc1 /srv{0} xfs defaults", "\xa0"),
        ("fstab", "/dev/sdc1 /srv xfs logbufs=8{0}0 2", "\xa0"),
        ("fstab", "/dev/sdc1{0} /srv xfs defaults", "\u200b"),
        ("fstab", "/dev/sdc1 /srv xfs x{0}enforcer", "\u2011"),
        ("fstab", "/dev/sdc1 /srv xfs context={0}a{0}", "\u201d"),
    ],
)
def test_a_garbled_line_is_named_and_left_as_it_is(node, table, text, odd):
    before = node.has({table: COMMENT + text.format(odd) + "\n"}).etc()
    said = node.fix("--yes")
    assert said.code == 1 and node.etc() == before
    for told in (said.out, node_checks.check_fstab(node.root)[0].sentence):
        assert f"/etc/{table}:2 has" in told and code(odd) in told


@pytest.mark.parametrize("target", ["/my\xa0disk", "/ann\u2019s", "/exists\xa0"])
def test_a_comment_and_a_real_mount_point_may_have_any_character(node, target):
    (node.root / "exists\xa0").mkdir()
    node.has(f"{COMMENT}/dev/sdc1 {target} btrfs subvol=a\xa0b 0 0 {COMMENT}")
    assert node.findings() and node.noted().fix("--yes").code == 0
    assert not node.findings() and not [*garbled.read(node.root)]


def test_a_garbled_line_of_another_disk_is_only_a_note(node):
    said = node.has(PLAIN + "tmpfs /a tmpfs\xa0defaults\n").noted().fix("--yes")
    assert said.code == 0 and "U+00A0" in said.out and not node.findings()


@pytest.mark.parametrize(("table", "text"), [("fstab", PLAIN), ("crypttab", "vault UUID=1 /etc/key luks")])
def test_an_odd_character_in_any_gap_of_a_line_is_found(tmp_path, table, text):
    (tmp_path / "etc").mkdir()
    chance = random.Random(1)
    for _ in range(300):
        odd = chance.choice(UNSEEN)
        line = "".join(chance.choice([" ", " ", odd, f" {odd}", f"{odd} "]) + word for word in text.split())
        (tmp_path / "etc" / table).write_bytes(line.encode())
        assert [each.character for each in garbled.read(tmp_path)] == [odd] * (odd in line), line


@pytest.mark.parametrize(
    ("text", "warnings"),
    [(RULE, lambda x: mask_warnings.warnings(parse.parse(x))), (SETTINGS, lambda x: settings.parse(x).warnings)],
    ids=["policy", "settings"],
)
def test_an_odd_character_anywhere_in_toml_is_named_with_its_line(text, warnings):
    assert not warnings(COMMENT + text)
    chance = random.Random(3)
    for at, old in enumerate(text):
        edits = [(chance.choice(UNSEEN), at), *([(chance.choice("\u201c\u201d"), at + 1)] if old == '"' else [])]
        for odd, rest in edits:
            try:
                found = warnings(COMMENT + text[:at] + odd + text[rest:])
            except LocatedErrors as error:
                found = error.problems
            assert text.count("\n", 0, at) + 2 in [x.line for x in found if code(odd) in x.message], (text[:at], found)


def test_a_rule_may_name_a_real_mount_point_and_have_typography_in_its_message():
    text = RULE.replace('fstype = "xfs"', 'target = "/ann\u2019s"') + 'message = "\u201cno\u201d"\n'
    assert not mask_warnings.warnings(parse.parse(text))


def test_a_mask_with_a_typographic_dash_gets_a_warning_that_names_it():
    assert "an en dash" in mask_warnings.warnings(parse.parse(RULE.replace("vg:data", "vg:my\u2013data")))[0].message


def test_a_case_file_names_it(tmp_path):
    (file := tmp_path / "cases.toml").write_bytes("[[case]]\n\xa0name = 'a'\n".encode())
    with pytest.raises(LocatedErrors, match=r":2: .*no-break space"):
        cases.load_cases([file])


def test_a_kubeconfig_names_it_and_is_not_quoted(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(kubernetes, "_this_node", lambda: kubernetes.KubernetesSetupHost(tmp_path, None))
    (tmp_path / "proc").mkdir()
    (file := tmp_path / "config").write_bytes(f"{COMMENT}clusters: []\ntoken:\xa0secret\n".encode())
    said = enforcer("setup", "--kubernetes", "--kubeconfig", file).err
    assert f"{file}:3 has a no-break space" in said and "secret" not in said


@pytest.mark.parametrize("text", ["\xa0SBD_DEVICE=/dev/a", "SBD_DEVICE=\u201c/dev/a\u201d", "SBD_DEVICE=/dev/a\u200b"])
def test_the_settings_of_sbd_name_it(text):
    assert "(U+" in next(sbd_settings.parse(text.encode())).why


def test_the_edit_of_sanlocks_options_changes_the_option_or_nothing(tmp_path):
    (file := tmp_path / OPTIONS).parent.mkdir(parents=True)
    file.write_text('sanlock_opts="-w 0" # was -w 0\n')
    assert PairServices(root=tmp_path).sanlock_options().text == 'sanlock_opts="-w 1" # was -w 0\n'
    file.write_bytes('sanlock_opts="-U sanlock\xa0-w 0"\n'.encode())
    with pytest.raises(EnforcerError, match=":1 has a no-break space"):
        PairServices(root=tmp_path).sanlock_options()
