# SPDX-License-Identifier: GPL-2.0-or-later
"""An edit of the settings changes the values that it names, and nothing else that somebody has written."""

from __future__ import annotations

import json
import re
import sys
import tomllib
from pathlib import Path

import pytest
import tomlkit
from hypothesis import example, given
from hypothesis import strategies as st

from enforcer import settings
from enforcer.install.pair import settings_file
from enforcer.linux import distribution
from enforcer.settings import StoreKind
from enforcer.util.errors import BadConfiguration, PrerequisiteMissing

FILE = Path("enforcer.toml")
BOM = "\ufeff"
NEW = {("store", "kind"): "etcd", ("store", "endpoints"): ["a", "b"]}


def edited(text: str, new: settings_file.Values = NEW) -> str:
    return settings_file.with_values(FILE, text, new).text


def data(text: str) -> dict:
    return tomllib.loads(text.removeprefix(BOM))


TEXTS = {
    "no file": ("", '[store]\nkind = "etcd"\nendpoints = ["a", "b"]\n'),
    "trailing comments": (
        "[store] # one\n  \"kind\"  = 'sqlite'  # two\nendpoints = [] # three\n",
        '[store] # one\n  "kind"  = "etcd"  # two\nendpoints = ["a", "b"] # three\n',
    ),
    "a comment above the next section": (
        '[store]\nttl = "9s"\n\n# Ask before you change this.\n[lost]\n',
        '[store]\nttl = "9s"\nkind = "etcd"\nendpoints = ["a", "b"]\n\n# Ask before you change this.\n[lost]\n',
    ),
    "dotted keys": (
        'store.kind = "sqlite" # one\nnode.name = "n"\nstore.ttl = "9s"\n\n[lost]\n',
        'store.kind = "etcd" # one\nnode.name = "n"\nstore.ttl = "9s"\nstore.endpoints = ["a", "b"]\n\n[lost]\n',
    ),
    "an inline table": (
        'store = { kind = "sqlite", endpoints = [] } # one\n',
        'store = { kind = "etcd", endpoints = ["a", "b"] } # one\n',
    ),
    "a table below the section": (
        "[store.x]\n[lost]\n[store]\n",
        '[store.x]\n[lost]\n[store]\nkind = "etcd"\nendpoints = ["a", "b"]\n',
    ),
    "no final newline": ("[store] # one", '[store] # one\nkind = "etcd"\nendpoints = ["a", "b"]\n'),
    "saved on Windows": (f"{BOM}[store]\r\n", f'{BOM}[store]\r\nkind = "etcd"\r\nendpoints = ["a", "b"]\r\n'),
    "a list with other items": (
        '[store]\nkind = "etcd"\nendpoints = [\n  # rack 1\n  "x", # one\n  "b", # two\n  "y",\n]\n',
        '[store]\nkind = "etcd"\nendpoints = [\n  # rack 1\n  "a", # one\n  "b", # two\n]\n',
    ),
    "nothing to do": ("store={kind='etcd',endpoints=['a','b']}",) * 2,
}


@pytest.mark.parametrize(("before", "after"), TEXTS.values(), ids=TEXTS)
def test_a_file_keeps_its_style(before: str, after: str) -> None:
    assert edited(before) == after


def test_the_installed_listing_only_gains_the_lines() -> None:
    lines = '[store]\nkind = "etcd"\nendpoints = ["a", "b"]\n'
    assert edited(settings.listing()) == settings.listing().replace("[store]\n", lines)


def test_a_file_of_written_defaults_becomes_that_of_a_pair_and_keeps_its_line_ends(tmp_path: Path) -> None:
    text = re.sub(r"(?m)^# (?!oradata)(\w+ = )", r"\1", settings.listing())
    (file := tmp_path / "enforcer.toml").write_text(BOM + text, newline="\r\n")
    wanted = settings_file.pair_values("/dev/disk/by-id/x", 2, ["wwn-0x5*"])
    settings_file.edit(file, settings.load(file), wanted).write()
    assert settings.load(file).lost.reservation == ("wwn-0x5*",)
    written = file.read_bytes().decode()
    assert written.startswith(BOM) and written.count("\r\n") == written.count("\n") == text.count("\n")
    assert settings_file.edit(file, settings.load(file), wanted).text == written


def test_a_list_that_grows_keeps_the_comments_between_its_brackets() -> None:
    text = edited('[store]\nendpoints = [ # one\n  "a", # two\n  # three\n]\n')
    assert re.findall(r"# (\w+)", text) == ["one", "two", "three"] and data(text)["store"]["endpoints"] == ["a", "b"]


def test_only_what_changes_is_listed() -> None:
    new = {("store", "kind"): StoreKind.ETCD, ("store", "endpoints"): ("a",), ("daemon", "protect"): True}
    made = settings_file.with_values(FILE, "store.kind = 'etcd'\ndaemon.protect = 1", new)
    assert made.lines == ('[store] endpoints = ["a"]', "[daemon] protect = true")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("\n[store", ":2: is not TOML"),
        ("\nstore = 1", ':2: "store" must be a table'),
        ("[[store]]", ':1: "store" must'),
    ],
)
def test_a_blocking_error_is_named_with_its_line(text: str, said: str) -> None:
    with pytest.raises(BadConfiguration, match=f"enforcer.toml{said}"):
        edited(text)


def test_a_result_that_says_something_else_is_never_offered(monkeypatch: pytest.MonkeyPatch) -> None:
    right = tomlkit.TOMLDocument.as_string
    monkeypatch.setattr(tomlkit.TOMLDocument, "as_string", lambda self: right(self).replace("ours", "default"))
    with pytest.raises(BadConfiguration, match="cannot be edited safely") as caught:
        edited('[store]\ncluster = "ours"\n')
    assert caught.value.hint.endswith('[store] kind = "etcd"; [store] endpoints = ["a", "b"]')


def test_a_value_that_is_no_utf_8_is_refused() -> None:
    with pytest.raises(BadConfiguration):
        edited("", {("store", "ca"): "/\udcff"})


@pytest.mark.parametrize("in_venv", [True, False])
def test_without_tomlkit_the_error_says_how_to_get_it(monkeypatch: pytest.MonkeyPatch, in_venv: bool) -> None:
    monkeypatch.setitem(sys.modules, "tomlkit", None)
    monkeypatch.setattr(sys, "base_prefix", "/another" if in_venv else sys.prefix)
    monkeypatch.setattr(distribution, "read", lambda: distribution.Distribution(("debian",)))
    with pytest.raises(PrerequisiteMissing, match="tomlkit is missing") as caught:
        edited("")
    assert caught.value.hint.endswith("-m pip install tomlkit" if in_venv else "apt install python3-tomlkit")


SECTIONS = st.sampled_from(["node", "store", "lost"])
KEYS = st.sampled_from(["kind", "ttl", "ca", "endpoints"])
WORDS = st.text(st.characters(blacklist_categories=["Cs"], blacklist_characters="#"), max_size=4)
VALUES = WORDS | st.integers(0, 99) | st.booleans() | st.lists(WORDS, max_size=2)


@st.composite
def files(draw: st.DrawFn) -> str:
    """Write sections with headers, dotted keys or inline, in any spelling, with numbered comments."""

    def any_of(*texts: str) -> str:
        return draw(st.sampled_from(texts))

    def name(word: str) -> str:
        return any_of(word, f'"{word}"', f"'{word}'")

    def pair(key: str, value: object) -> str:
        written = json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")
        return name(key) + any_of(" = ", "=", "\t=  ") + written

    top: list[str] = []
    tables: list[list[str]] = []
    for section, values in draw(st.dictionaries(SECTIONS, st.dictionaries(KEYS, VALUES))).items():
        pairs = [pair(key, value) for key, value in values.items()]
        style = any_of("header", "dotted", "inline")
        if style == "inline":
            top.append(f"{name(section)} = {{{any_of('', ' ')}{any_of(', ', ',').join(pairs)}{any_of('', ' ')}}}")
            continue
        if style == "dotted":
            top += [f"{name(section)}{any_of('.', ' . ')}{each}" for each in pairs]
        else:
            tables.append([f"[{name(section)}]", *pairs])
        if draw(st.booleans()):
            tables.append([f"[{section}.below]", "x = 1"])
    lines = [*draw(st.permutations(top)), *(line for table in draw(st.permutations(tables)) for line in table)]
    text = "".join(
        any_of("", "\n", f"# above {n}\n") + any_of("", "  ") + line + any_of("", f" # beside {n}") + "\n"
        for n, line in enumerate(lines)
    )
    return any_of("", BOM) + (text + any_of("", "# last 0")).replace("\n", any_of("\n", "\r\n"))


@given(files(), st.dictionaries(st.tuples(SECTIONS, KEYS), VALUES, min_size=1))
@example("[node]\n[lost.below] # beside 1\nx = 1\n", {("lost", "kind"): 1})
def test_the_edited_text_is_the_old_data_plus_the_change(text: str, new: settings_file.Values) -> None:
    expected = data(text)
    for (section, key), value in new.items():
        expected.setdefault(section, {})[key] = value
    after = edited(text, new)
    assert json.dumps(data(after), sort_keys=True) == json.dumps(expected, sort_keys=True)
    for section, table in data(text).items():
        assert [key for key in data(after)[section] if key in table] == list(table)
    assert re.findall(r"# \w+ \d+", after) == re.findall(r"# \w+ \d+", text)
    assert settings_file.with_values(FILE, after, new) == settings_file.FileEdit(FILE, after, ())
