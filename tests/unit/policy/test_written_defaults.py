# SPDX-License-Identifier: GPL-2.0-or-later
"""Templates write every key. A documented default that is written out means the same as leaving it out."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from enforcer import settings
from enforcer.policy import parse as policy
from enforcer.policy.checks.lint import lint
from enforcer.settings import SETTINGS, Setting, SettingsErrors, StoreKind

STORES: dict[StoreKind, dict[str, object]] = {
    StoreKind.SQLITE: {},
    StoreKind.ETCD: {"kind": "etcd", "endpoints": ["http://192.0.2.1:2379"]},
    StoreKind.KUBERNETES: {"kind": "kubernetes", "endpoints": ["https://a:6443"], "ca": "/ca", "token_file": "/t"},
    StoreKind.SANLOCK: {"kind": "sanlock", "device": "/dev/disk/by-id/x", "host_id": 1},
    StoreKind.EXTERNAL: {"kind": "external", "socket": "/run/x"},
}
SCHEMA = json.loads((Path(__file__).resolve().parents[3] / "policy/schema.json").read_text())["$defs"]


def pairs(values: dict[str, object], form: str = "{} = {}") -> list[str]:
    return [form.format(key, json.dumps(value)) for key, value in values.items()]


def with_headers(sections: dict[str, dict[str, object]], form: str = "{} = {}") -> str:
    return "".join(f"{line}\n" for name, values in sections.items() for line in (f"[{name}]", *pairs(values, form)))


def written(kind: StoreKind, defaults: Iterable[Setting]) -> dict[str, dict[str, object]]:
    """The least that this store needs, and these defaults."""
    sections = {"store": dict(STORES[kind])}
    for each in defaults:
        sections.setdefault(each.section, {}).setdefault(each.key, each.default)
    return sections


@pytest.mark.parametrize("kind", StoreKind)
def test_each_default_of_the_settings_changes_nothing(kind: StoreKind) -> None:
    without = settings.parse(with_headers(written(kind, ())))
    for each in SETTINGS:
        found = settings.parse(with_headers(written(kind, [each])))
        assert (found, found.warnings) == (without, ()), each.key


STYLES: dict[str, Callable[[dict[str, dict[str, object]]], str]] = {
    "plain": with_headers,
    "Windows": lambda sections: "\ufeff" + with_headers(sections).replace("\n", "\r\n").rstrip(),
    "quoted": lambda sections: with_headers(sections, '  "{}"={} # why').replace('"', "'"),
    "dotted": lambda sections: "\n".join(f"{name}.{pair}" for name in sections for pair in pairs(sections[name])),
    "inline": lambda sections: "\n".join(f"{name} = {{ {', '.join(pairs(sections[name]))} }}" for name in sections),
}


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("kind", StoreKind)
def test_all_defaults_of_the_settings_together_change_nothing(kind: StoreKind, style: str) -> None:
    found = settings.parse(STYLES[style](written(kind, SETTINGS)))
    assert (found, found.warnings) == (settings.parse(with_headers(written(kind, ()))), ())


def test_an_empty_value_that_is_not_the_default_is_an_error() -> None:
    for each in SETTINGS:
        for empty in ('""', "[]", "{}"):
            if empty != json.dumps(each.default):
                with pytest.raises(SettingsErrors, match="<settings>:2: "):
                    settings.parse(f"[{each.section}]\n{each.key} = {empty}")


def test_a_store_misses_an_empty_key_as_it_misses_an_absent_one() -> None:
    for kind, needed in STORES.items():
        for each in SETTINGS:
            if each.section == "store" and each.key in needed.keys() - {"kind"}:
                with pytest.raises(SettingsErrors):
                    settings.parse(with_headers({"store": {**STORES[kind], each.key: each.default}}))


def defaults_of(table: str) -> list[str]:
    """Each default of a table of the policy's schema alone, and then all of them."""
    alone = pairs({key: about["default"] for key, about in SCHEMA[table]["properties"].items() if "default" in about})
    assert alone
    return [*alone, (", " if table == "step" else "\n").join(alone)]


RULE = '[[rule]]\nid = "a"\n'
POLICIES = {
    "defaults": ("defaults", "[defaults]\n%s"),
    "mounts": ("rule", RULE + 'on = ["mount", "write-open"]\nmatch.device = "vg:a"\n%s'),
    "swap": ("rule", RULE + 'on = "swap"\n%s'),
    "nfs": ("rule", RULE + 'on = "mount"\nmatch.source = "a:/b"\n%s'),
    "umounts": ("rule", RULE + 'on = "umount"\non_umount = "report"\n%s'),
    "unit": ("step", RULE + 'on = "mount"\nprepare = [{ %s unit = "a" }]'),
    "iscsi": ("step", RULE + 'on = "mount"\nprepare = [{ %s iscsi = "iqn.a" }]'),
    "run": ("step", RULE + 'on = "mount"\nprepare = [{ %s run = "/a" }]'),
}


@pytest.mark.parametrize(("table", "text"), POLICIES.values(), ids=POLICIES)
def test_the_defaults_of_the_policy_change_nothing(table: str, text: str) -> None:
    without = policy.parse(text % "")
    for lines in defaults_of(table):
        found = policy.parse(text % (f"{lines}," if table == "step" else lines))
        assert (found.digest, lint(found)) == (without.digest, lint(without)), lines


@pytest.mark.parametrize("empty", ["[]", '""', '[""]'])
@pytest.mark.parametrize(
    "key", [*policy.KEYS["rule.match"], *(f"subject.{key}" for key in policy.KEYS["rule.match.subject"])]
)
def test_an_empty_condition_never_means_everything(key: str, empty: str) -> None:
    with pytest.raises(policy.PolicyErrors, match="<policy>:4: "):
        policy.parse(f'{RULE}on = "mount"\nmatch.{key} = {empty}')


def test_no_steps_leave_nothing_to_undo() -> None:
    with pytest.raises(policy.PolicyErrors, match="takes nothing back"):
        policy.parse(f'{RULE}on = "mount"\nprepare = []\nundo_after_use = true')
