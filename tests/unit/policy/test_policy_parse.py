# SPDX-License-Identifier: GPL-2.0-or-later
"""Good files give the policy that they say; bad ones every mistake, at its line, with a remedy."""

from __future__ import annotations

import codecs
import errno
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from enforcer import settings
from enforcer.model.disks.resource import UseKind
from enforcer.policy.checks.cases import load_cases
from enforcer.policy.fields import parse_duration, show_duration
from enforcer.policy.message import FIELDS, render, template_problem
from enforcer.policy.parse import PolicyErrors, load, parse, with_generation
from enforcer.policy.rules import FailMode, Implicit, Mask, MultiAttached, RuleMode, RuleVerdict, UidMask
from enforcer.util.errors import BadConfiguration, Exit

RULE = '[[rule]]\nid = "a"\non = ["mount"]\n'


def test_everything_at_once() -> None:
    policy = parse(
        """
        [defaults]
        implicit = "deny"
        multi_attached = "lease"
        unknown = "allow"
        on_deadline = "deny-guarded"
        on_daemon_dead = "deny"
        deadline = "30s"

        [[rule]]
        id = "san.1"
        mode = "audit"
        on = ["mount", "write-open"]
        match = { device = ["wwn-*", "vg:data"], fstype = "ext4", target = ["/srv/*"],
        """.rstrip().rstrip(",")
        + """, subject = { unit = "!backup.service", uid = "!0", exe = "/usr/*", comm = "mount" } }
        verdict = "deny"
        errno = "EPERM"
        wait = "1.5s"
        message = "{device} {{ {holder} }}"
        multi_attached = true
        """
    )
    assert policy.defaults.implicit is Implicit.REFUSE
    assert policy.defaults.multi_attached is MultiAttached.LEASE
    assert policy.defaults.unknown is Implicit.PERMIT
    assert policy.defaults.on_deadline is FailMode.REFUSE_GUARDED
    assert policy.defaults.on_daemon_dead is FailMode.REFUSE
    assert policy.defaults.deadline_s == 30.0
    rule = policy.rule("san.1")
    assert rule is not None
    assert (rule.mode, rule.verdict, rule.errno, rule.wait_s) == (
        RuleMode.AUDIT,
        RuleVerdict.REFUSE,
        errno.EPERM,
        1.5,
    )
    assert rule.on == {UseKind.MOUNT, UseKind.WRITE_OPEN}
    assert rule.match.device == ("wwn-*", "vg:data")
    assert rule.match.fstype == ("ext4",)
    assert rule.match.subject.unit == Mask("backup.service", True)
    assert rule.match.subject.uid == UidMask(0, True)
    assert rule.multi_attached is True
    assert (rule.file, rule.line) == ("<policy>", 10)


def test_what_is_left_out() -> None:
    policy = parse(RULE, generation=7)
    assert policy.generation == 7
    assert with_generation(policy, 8) == replace(policy, generation=8)
    rule = policy.rules[0]
    assert (rule.mode, rule.verdict, rule.errno, rule.wait_s) == (
        RuleMode.ENFORCE,
        RuleVerdict.LEASE,
        errno.EBUSY,
        0,
    )
    assert rule.match.subject.is_empty
    assert rule.multi_attached is None


def test_any_is_no_condition_but_any_source_is_one() -> None:
    match = parse(RULE + 'match = { device = ["x", "*"], subject = { exe = "*" } }').rules[0].match
    assert match.device == ()
    assert match.subject.is_empty
    assert parse(RULE + 'match = { source = "*" }').rules[0].match.source == ("*",)


BAD: list[tuple[str, int, str, str]] = [
    # text, line, a word of the sentence, a word of the remedy
    ('[[rule]]\nid = "a"\non = ["mount"]\nfstypes = "x"', 4, 'unknown key "fstypes"', "Known here"),
    (RULE + 'match = { fstypes = "x" }', 4, 'unknown key "fstypes"', '"fstype"'),
    ("[default]\n", 1, "unknown key", '"defaults"'),
    ("rules = 1\n", 1, "unknown key", '"rule"'),
    ("\n[rule]\nid = 'a'", 2, "not a list of tables", "[[rule]]"),
    ("rule = 5", 1, "not a list of tables", "[[rule]]"),
    ("rule = [5]", 1, "must be a table", "[[rule]]"),
    ("[[rule]]\non = ['mount']", 1, "no id", "id ="),
    ("[[rule]]\nid = 'a b'\non = ['mount']", 2, "not an id", "letters"),
    ("[[rule]]\nid = 3\non = ['mount']", 2, "must be a string, not a number", "Write"),
    (RULE + RULE, 5, "taken by <policy>:1", "another"),
    ("[[rule]]\nid = 'a'", 1, 'no "on"', "write-open"),
    ("[[rule]]\nid = 'a'\non = []", 3, "empty", "at least one"),
    ("[[rule]]\nid = 'a'\non = [\n  'mount',\n  'swapp',\n]", 5, '"swapp"', '"swap"'),
    ("[[rule]]\nid = 'a'\non = ['mount', 4]", 3, "list of strings", "Write"),
    ("[[rule]]\nid = 'a'\non = ['umount']", 3, "never refused", "on_umount"),
    ("[[rule]]\nid = 'a'\non = ['umount', 'swap']\non_umount = 'stop'", 3, "with other uses", "its own"),
    (RULE + "mode = 'monitor'", 4, '"monitor"', '"audit"'),
    (RULE + "mode = true", 4, "not a boolean", "Write"),
    (RULE + "errno = 16", 4, "not a number", "name of an errno"),
    (RULE + "errno = 'EBUZY'", 4, "not the name of an errno", '"EBUSY"'),
    (RULE + "errno = 'EINTR'", 4, "cannot be a refusal", "EPERM"),
    (RULE + "errno = 'ENOSYS'", 4, "mount(8)", "EPERM"),
    (RULE + "wait = 5", 4, "duration with its unit", '"5s"'),
    (RULE + "wait = '5 sec'", 4, "not a duration", "500ms"),
    (RULE + "wait = '25s'", 4, "longer than the deadline of 20s", "raise deadline"),
    (RULE + "message = 'held by {who}'", 4, '"{who}"', "{holder}"),
    (RULE + "message = '{device.name}'", 4, "unknown field", "{device}"),
    (RULE + "message = '{device!r}'", 4, "no format", "{device}"),
    (RULE + "message = '{device'", 4, "not closed", "{{"),
    (RULE + 'message = "a\\nb"', 4, "newline", "one line"),
    (RULE + "multi_attached = 'yes'", 4, "true or false", "Write"),
    (RULE + "verdict = 'allow'", 4, '"allow"', 'mode = "off"'),
    (RULE + "prepare = [{ run = [] }]", 4, "empty", "at least one"),
    (RULE + "prepare = 'x.service'", 4, "must be a list of steps", "[{ unit"),
    (RULE + "prepare = [{}]", 4, "does nothing", "unit"),
    (RULE + "prepare = [{ unit = 'a', drbd = 'r0' }]", 4, "does one thing", "Name one"),
    (RULE + "prepare = { unit = '--force' }", 4, "cannot be", "name of a unit"),
    (RULE + "prepare = { lvm = 'data' }", 4, "cannot be", "group/volume"),
    (RULE + "prepare = { iscsi = 'lun1' }", 4, "cannot be", "iqn."),
    (RULE + "prepare = { iscsi = 'iqn.x:1', portal = '-x' }", 4, "cannot be", "address"),
    (RULE + "prepare = { drbd = 'r0; reboot' }", 4, "cannot be", "drbdadm"),
    (RULE + "prepare = { mount = 'srv' }", 4, "cannot be", "fstab"),
    (RULE + "prepare = { unit = 'a', undo = '/bin/true' }", 4, "belongs to", "Remove"),
    (RULE + "prepare = { unit = 'a', timeout = '1 hour' }", 4, "not a duration", "2min"),
    (RULE + "prepare = { run = 'ready' }", 4, "not the path", "full path"),
    (RULE + "prepare = { run = ['/sbin/mkfs.ext4', '{source}'] }", 4, "what is on a disk", "by hand"),
    (RULE + "prepare = { run = ['/bin/sh', '-ec', 'x'] }", 4, "not be a shell command", "script"),
    (RULE + "prepare = { run = ['/bin/x', '{tarjet}'] }", 4, "unknown", '"target"'),
    (RULE + "prepare = { run = ['/bin/x', '{target'] }", 4, "not closed", "{{"),
    (RULE + "undo_after_use = true", 4, "takes nothing back", "Remove"),
    (RULE.replace("mount", "swap") + "prepare = { unit = 'a' }", 4, '"on" has no mount', "Add"),
    (RULE + "on_lost = ['cut']", 4, "not supported by this version", "Remove it"),
    (RULE + "on_mounted = ['tell']", 4, "is not the path of a program", "full path"),
    (RULE + "on_gone = ['/bin/sh', '-c', 'tell']", 4, '"on_gone" must not be a shell', "script"),
    (RULE + "on_gone = ['/bin/tell', '{unit}']", 4, 'unknown "{unit}"', "Known here: device, event"),
    (RULE + "prepare = { run = ['/bin/tell', '{event}'] }", 4, 'unknown "{event}"', "Known here"),
    ('[[rule]]\nid = "a"\non = ["swap"]\non_gone = ["/bin/tell"]', 4, "never runs", "Add"),
    (RULE + "on_umount = 'stop'", 3, "for umounts", 'on = ["umount"]'),
    (RULE.replace("mount", "umount") + "on_umount = 'kill'", 4, "cannot be", "migrate"),
    (RULE + "match = 'x'", 4, "must be a table", "Write"),
    (RULE + "match = { device = [] }", 4, "empty", "leave the key out"),
    (RULE + "match = { device = '' }", 4, "matches nothing", "Leave"),
    (RULE + "match = { device = 'a ' }", 4, "white space", "Remove"),
    (RULE + "match = { device = '/dev/disk/by-id/x' }", 4, "can never match", "wwn-"),
    (RULE + "match = { device = 'wwn-[0' }", 4, "without its ]", "Close"),
    (RULE + "match = { device = 'wwn-[9-0]' }", 4, "never match", "low to high"),
    (RULE + "match = { device = '{a,b}' }", 4, "braces", "list"),
    (RULE + "match = { device = '!a' }", 4, "subjects only", "off"),
    (RULE + "match = { fstype = 'ext4,xfs' }", 4, "one word", "list"),
    (RULE + "match = { target = 'srv' }", 4, "absolute", '"/srv"'),
    (RULE + "match = { target = '/srv/' }", 4, "slash", '"/srv"'),
    (RULE + "match = { target = '/a//b' }", 4, "normalized", "without"),
    (RULE + "match = { subject = { unit = 'backup' } }", 4, "suffix", "backup.service"),
    (RULE + "match = { subject = { exe = 'mount' } }", 4, "absolute", "/usr/bin"),
    (RULE + "match = { subject = { comm = '0123456789abcdef' } }", 4, "15 characters", "exe"),
    (RULE + "match = { subject = { comm = '!*' } }", 4, "nobody", "Remove"),
    (RULE + "match = { subject = { uid = 'root' } }", 4, "user id", "number"),
    (RULE + "match = { subject = { uid = true } }", 4, "user id", "number"),
    (RULE + "match = { subject = { uid = -1 } }", 4, "user id", "number"),
    (RULE + "match = { source = 'a:/b', device = 'x' }", 4, "never match", "two rules"),
    ("[[rule]]\nid = 'a'\non = ['swap']\n[rule.match]\n\ntarget = '/srv'", 6, "no mount", "remove target"),
    ("[[rule]]\nid='a'\non = ['mount', 'swap']\nmatch = {source = 'a:*'}", 3, "other uses", "another rule"),
    ("[defaults]\nimplicit = 'refus'", 2, '"refus"', '"refuse"'),
    ("[defaults]\n\ndeadline = '31s'", 3, "outside of 100ms to 30s", "Choose"),
    ("[defaults]\ndeadline = '0s'", 2, "outside", "100ms"),
    ("[defaults]\non_daemon_dead = 'allow'", 2, '"allow"', "audit"),
    ("defaults = 1", 1, "must be a table", "Write"),
    ("[[rule]]\nid = \n", 2, "is not TOML: Invalid value, column", "toml.io"),
    ("a = 1\na = 2", 2, "is not TOML", "toml.io"),
    ("a = '''", 1, "end of the file", "toml.io"),
    ("a = " + "[" * 5000, 1, "nested too deeply", "Four"),
    ("\n" + "a." * 12_000 + "a = 1", 2, "more than 32 dotted parts", "quotes"),
    ("[" + '"a" . ' * 32 + "'a']", 1, "more than 32 dotted parts", "quotes"),
    ("x = { " + "a." * 32 + "a = 1 }", 1, "more than 32 dotted parts", "quotes"),
    ("a." * 31 + "a = 1", 1, 'unknown key "a"', ""),
]


@pytest.mark.parametrize("quote", ['"', "'", '"""\n', "'''\n"])
def test_dots_in_a_text_or_a_comment_are_no_parts_of_a_key(quote: str) -> None:
    dots = "a." * 50
    parse(f'# {dots}\n[[rule]]\nid = "a"\non = ["mount"]\nmessage = {quote}{dots}{quote.strip()}')


@pytest.mark.thorough
@pytest.mark.parametrize(("text", "line", "word", "remedy"), BAD, ids=[f"{i}-{b[2][:20]}" for i, b in enumerate(BAD)])
def test_bad(text: str, line: int, word: str, remedy: str) -> None:
    with pytest.raises(PolicyErrors) as caught:
        parse(text)
    found = [problem for problem in caught.value.problems if word in problem.message]
    assert found, str(caught.value)
    assert (found[0].file, found[0].line) == ("<policy>", line)
    assert remedy in found[0].remedy
    assert f"<policy>:{line}: {found[0].message}. {found[0].remedy}." in str(caught.value)
    assert caught.value.exit_code is Exit.NOT_CONFIGURED
    assert isinstance(caught.value, BadConfiguration)


def test_not_utf8() -> None:
    with pytest.raises(PolicyErrors, match="<policy>:3: is not UTF-8"):
        parse(b"# a\n# b\n# \xff\n")


_WORDS = 8 * ["\n"] + sorted({word for bad in BAD for word in bad[0].replace("=", " = ").split()} | {"[defaults]"})


@example(b"a = " + b"9" * 5000)
@example(b"a = " + b"{a=" * 3000)
@example(b"\xef\xbb\xbf")
@example(b"\0")
@example(b"'\v\0")
@example(b"rule = [[]]")
@example(b"rule = 1979-05-27")
@given(st.binary(max_size=200) | st.lists(st.sampled_from(_WORDS), max_size=25).map(lambda w: " ".join(w).encode()))
def test_arbitrary_bytes_raise_only_policy_errors(content: bytes) -> None:
    try:
        parse(content)
    except PolicyErrors as error:
        assert error.problems
        assert all(0 <= problem.line <= content.count(b"\n") + 1 for problem in error.problems)


_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-5, 5) | st.sampled_from(["", "a", "*", "[", "!x", "mount", "EBUSY", "5s"]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["device", "subject", "unit", "uid", "id", "x"]), inner, max_size=3)
    ),
    max_leaves=5,
)
_RULE_KEYS = ["id", "mode", "on", "match", "verdict", "errno", "wait", "message", "multi_attached", "prepare", "x"]


def _toml(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {_toml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_toml, value)) + "]"
    return "1.5" if value is None else repr(value)


@given(st.lists(st.dictionaries(st.sampled_from(_RULE_KEYS), _VALUES, max_size=6), max_size=3))
def test_wrong_types_raise_only_policy_errors(rules: list[dict[str, object]]) -> None:
    text = "".join("[[rule]]\n" + "".join(f"{k} = {_toml(v)}\n" for k, v in rule.items()) for rule in rules)
    tomllib.loads(text)
    try:
        parse(text)
    except PolicyErrors as error:
        assert str(error)


def test_messages() -> None:
    assert template_problem("".join(f"{{{name}}}" for name in FIELDS)) is None
    assert (
        render("{device}: {{{holder}}} {since}", {"device": "{node}", "holder": "n1", "since": ""}) == "{node}: {n1} ?"
    )


@pytest.mark.parametrize(("text", "seconds"), [("0s", 0), ("500ms", 0.5), ("20s", 20), ("1.5s", 1.5), ("2min", 120)])
def test_durations(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds
    assert parse_duration(show_duration(seconds)) == seconds


@pytest.mark.parametrize("text", ["", "s", "5", "5 s", "-5s", "1e3s", "5h", "\u0665s", "9" * 10 + "s"])
def test_no_durations(text: str) -> None:
    with pytest.raises(ValueError, match="duration"):
        parse_duration(text)


class TestFilesAsPeopleSaveThem:
    text = '[[rule]]\r\nid = "r"\r\non = ["mount"]\r\n'

    def test_a_byte_order_mark_and_line_ends_of_windows(self, tmp_path: Path) -> None:
        file = tmp_path / "10-a.toml"
        file.write_bytes(codecs.BOM_UTF8 + self.text.encode())
        assert [(rule.id, rule.line) for rule in load([tmp_path]).rules] == [("r", 1)]
        cases = tmp_path / "cases.toml"
        cases.write_bytes(codecs.BOM_UTF8 + b'[[case]]\r\nname = "x"\r\nexpect = { verdict = "permit" }\r\n')
        assert [case.name for case in load_cases([cases])] == ["x"]
        assert settings.parse(codecs.BOM_UTF8 + b'[node]\r\nname = "n1"\r\n').node.name == "n1"

    @pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8])
    def test_a_byte_that_is_no_utf_8_is_named_with_its_line(self, mark: bytes) -> None:
        with pytest.raises(PolicyErrors, match=r"f:3: is not UTF-8: it seems to have a no-break space.*Save it as"):
            parse(mark + b"#\n\n\xa0", "f")

    @pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
    def test_utf_16_is_refused_with_cause_and_remedy(self, encoding: str) -> None:
        with pytest.raises(PolicyErrors) as caught:
            parse(self.text.encode(encoding), "f")
        assert str(caught.value) == "f:1: is UTF-16, not UTF-8. Save it as UTF-8 in your editor."


def test_a_rule_names_commands_for_what_happens() -> None:
    command = ["/bin/tell", "{target}", "--event={event}", "$(x)"]
    (rule,) = parse(RULE + f"on_mounted = {command}\non_gone = '/bin/tell'").rules
    assert rule.on_mounted == tuple(command) and rule.on_gone == ("/bin/tell",)
    assert parse(RULE).digest == parse(RULE + "on_gone = ['/bin/tell']").digest, "no verdict hangs on it"


@pytest.mark.parametrize("target", ["iqn.2000-01.org.example:NAS.Target_1", "eui.02004567A425678D", "naa.52004567BA64"])
@pytest.mark.parametrize("portal", ["192.0.2.1:3260,1", "[fe80::1%eth0]:3260", "san_a.example.org"])
def test_an_iscsi_step_keeps_its_names_as_they_are_written(target: str, portal: str) -> None:
    (step,) = parse(f"{RULE}prepare = {{ iscsi = '{target}', portal = '{portal}' }}").rules[0].prepare
    assert (step.words, step.portal) == ((target,), portal)


def test_the_case_of_a_target_does_not_change_the_digest() -> None:
    """Version 0.2.0 has the name in small letters, and nodes of both versions compare their digests."""
    names = ("iqn.2000-01.org.example:nas", "iqn.2000-01.org.example:NAS", "iqn.2000-01.org.example:other")
    small, capitals, other = (parse(f"{RULE}prepare = {{ iscsi = '{name}' }}").digest for name in names)
    assert small == capitals != other
