# SPDX-License-Identifier: GPL-2.0-or-later
"""Read the value of a key by the kind of its setting, and report problems with file and line."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable

from enforcer.policy.fields import TomlTable
from enforcer.settings.eviction import Eviction
from enforcer.settings.lost import HypervisorPauses
from enforcer.settings.sections import OnConflict, Setting, StoreKind, ViewKind

_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,252}[A-Za-z0-9])?")  # it becomes part of a key in the store
_URL = re.compile(r"(?:(\w+)://)?([\w.-]+|\[[0-9A-Fa-f:.]+\])(?::([0-9]+))?(/.*)?", re.ASCII)


def is_name(value: str) -> bool:
    return _NAME.fullmatch(value) is not None


def _read_name(table: TomlTable, setting: Setting) -> str:
    value = table.string(setting.key)
    if isinstance(table.data[setting.key], str) and not is_name(value):
        remedy = "Use letters, digits, dots, dashes and underscores, a letter or digit first and last"
        table.problem(setting.key, f"{value!r} is not a name", remedy)
    return value


def path_problem(value: str) -> str:
    if not value.startswith("/"):
        return "is not an absolute path"
    if value != os.path.normpath(value) or not value.isprintable():
        return "is not a normalized path"
    return ""


def _read_path(table: TomlTable, setting: Setting) -> str:
    value = table.string(setting.key)
    if isinstance(table.data[setting.key], str) and (what := path_problem(value)):
        secret = setting.key in ("password_file", "token_file", "exec_file")  # perhaps it is the secret itself
        named = "its value" if secret else f'"{value}"'
        table.problem(setting.key, f"{named} {what}", "Write an absolute path, without //, ./ and ../")
    return value


def _read_paths(table: TomlTable, setting: Setting) -> tuple[str, ...]:
    values = table.strings(setting.key, one=False)
    for index, value in enumerate(values):
        if what := path_problem(value):
            table.problem((setting.key, index), f'"{value}" {what}', "Write an absolute path, without //, ./ and ../")
    return values


def urls_in(pasted: str) -> list[str]:
    """Split a list of URLs from a shell, JSON, YAML or a web page. Errors stay in it."""
    words = re.split(r"""[\s,;"'`\\\u2018\u2019\u201c\u201d\u200b\ufeff]+""", pasted)
    around = r"(?i)^[\w-]*(endpoints|client.urls)=|^\[(?=http|$)|^[]-]$|(?<=/)\]$"
    bare = (re.sub(r"(://(\[.*\])?[^[]*)\]$", r"\1", re.sub(around, "", word)) for word in words)
    return [re.sub(r"^\w+://", lambda scheme: scheme[0].lower(), word) for word in bare if word]


def _url_problem(url: str, usual_port: int) -> tuple[str, str] | None:
    """Return a URL's problem and remedy, or None.

    Neither scheme nor port is guessed: one decides on TLS, and proxies use 443.
    """
    if re.match(r"[\w.-]+=http", url):
        return "it looks like a peer URL of --initial-cluster", "Write the client URL, as etcdctl member list shows it"
    if not (found := _URL.fullmatch(url)):
        return "it is not a URL", f'Write "https://192.0.2.1:{usual_port}", and an IPv6 address in brackets'
    scheme, host, port, path = found.groups("")
    has_port = 0 < len(port) <= 5 and int(port) < 1 << 16
    remedy = f'Write "{"http" if scheme == "http" else "https"}://{host}:{port if has_port else usual_port}"'
    if scheme not in ("http", "https"):
        return "it begins with neither https:// nor http://", remedy
    if not has_port:
        return "its port is above 65535" if port else "it has no port", remedy
    return ("it has a path", remedy) if path not in ("", "/") else None


def _read_endpoints(table: TomlTable, key: str) -> tuple[str, ...]:
    found = []
    usual_port = 6443 if table.data.get("kind") == StoreKind.KUBERNETES else 2379
    for index, value in enumerate(table.strings(key)):
        if "@" in value:  # before it is split, or a part of the password would be shown
            table.problem((key, index), "an endpoint names a user", "Write them as username and password_file")
            continue
        for url in urls_in(value) or [value]:
            found.append(url)
            if wrong := _url_problem(url, usual_port):
                table.problem((key, index), f'"{url}" is not an endpoint: {wrong[0]}', wrong[1])
    return tuple(found)


def _read_strings(table: TomlTable, setting: Setting) -> tuple[str, ...]:
    if setting.key == "endpoints":
        return _read_endpoints(table, setting.key)
    values = table.strings(setting.key, one=False)
    for index, value in enumerate(values):
        if not value or "\0" in value:
            table.problem((setting.key, index), f'"{setting.key}" holds an empty word', "Remove it")
    return values


def _read_groups(table: TomlTable, setting: Setting) -> tuple[str, ...]:
    values = tuple(re.sub(r"(?i)^vg:", "", value) for value in table.strings(setting.key, one=False))
    for index, value in enumerate(values):
        if not re.fullmatch(r"[\w+.*?-]+", value, re.ASCII):
            table.problem((setting.key, index), f"{value!r} is not a volume group name", "Write it as vgs shows it")
    return values


def _read_codes(table: TomlTable, setting: Setting) -> tuple[str, ...]:
    from difflib import get_close_matches

    from enforcer.model.findings import CODES, NEVER_ACCEPTED

    values = tuple("".join(map(str.strip, value.partition(":"))) for value in table.strings(setting.key, one=False))
    for index, code in enumerate(value.partition(":")[0] for value in values):
        if code == NEVER_ACCEPTED:
            table.problem((setting.key, index), f'"{code}" cannot be accepted: it destroys data', "Remove it")
        elif code not in CODES:
            near = get_close_matches(code.lower()[:100], CODES, n=1)
            remedy = f'Write "{near[0]}"' if near else "Copy the code from the brackets in enforcer status"
            table.problem((setting.key, index), f"{code!r} is not a finding code", remedy)
    return values


def _read_word(table: TomlTable, setting: Setting) -> str:
    value = table.string(setting.key)
    if isinstance(table.data[setting.key], str) and (not value.strip() or not value.isprintable()):
        table.problem(setting.key, f'"{setting.key}" is empty or not printable', "Write it out, or leave it out")
    return value


def _read_duration(table: TomlTable, setting: Setting) -> float:
    return table.duration(setting.key, 1.0, minimum=0.1, maximum=3600.0)


def _read_budget(table: TomlTable, setting: Setting) -> float:
    return table.duration(setting.key, 0.0, maximum=3600.0)


def _read_eviction(table: TomlTable, setting: Setting) -> Eviction:
    return table.choice(setting.key, Eviction, Eviction.AUTO)


def _read_pauses(table: TomlTable, setting: Setting) -> HypervisorPauses:
    return table.choice(setting.key, HypervisorPauses, HypervisorPauses.AUTO)


def _read_number(table: TomlTable, setting: Setting) -> int:
    value = table.data[setting.key]
    if type(value) is not int:
        table.problem(setting.key, f'"{setting.key}" is not a whole number', "Write it without quotes")
        return 0
    return value


def _read_boolean(table: TomlTable, setting: Setting) -> bool:
    return table.boolean(setting.key) is True


def _read_store(table: TomlTable, setting: Setting) -> StoreKind:
    return table.choice(setting.key, StoreKind, StoreKind.SQLITE)


def _read_conflict(table: TomlTable, setting: Setting) -> OnConflict:
    return table.choice(setting.key, OnConflict, OnConflict.ALERT)


def _read_view(table: TomlTable, setting: Setting) -> ViewKind:
    return table.choice(setting.key, ViewKind, ViewKind.NONE)


READERS: dict[str, Callable[[TomlTable, Setting], object]] = {
    "name": _read_name,
    "word": _read_word,
    "path": _read_path,
    "paths": _read_paths,
    "strings": _read_strings,
    "groups": _read_groups,
    "codes": _read_codes,
    "number": _read_number,
    "boolean": _read_boolean,
    "duration": _read_duration,
    "budget": _read_budget,
    "eviction": _read_eviction,
    "pauses": _read_pauses,
    "store": _read_store,
    "conflict": _read_conflict,
    "view": _read_view,
}


def read_values(table: TomlTable, settings: Iterable[Setting]) -> dict[str, object]:
    """Read these settings from the table, by attribute.

    An empty default that is written out counts as left out. Any other empty value is an error: a template may have
    lost its variable, and ``cluster = ""`` must not lead into the default cluster.
    """
    return {
        each.attribute: READERS[each.kind](table, each)
        for each in settings
        if table.has(each.key) and not (each.default in ("", []) and table.data[each.key] == each.default)
    }
