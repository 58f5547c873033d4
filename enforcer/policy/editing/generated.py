# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the output of ``policy generate`` in policy files, and rewrite it for enforcement.

Generated rules differ between nodes: their ids come from mount points, and a node groups only the LUNs whose stack it
runs. One rule for all shared LUNs depends on neither. It also fits each volume, array or pool that spans several of
them, which the default would refuse if each LUN had its own rule.
"""

from __future__ import annotations

import glob
import json
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from enforcer.policy.checks import spellings
from enforcer.policy.document import MAX_BYTES, byte_order_mark, parse_bytes
from enforcer.policy.editing.generate import LEASE_KEY, LENIENT_DEFAULTS
from enforcer.policy.rules import RULE_USES
from enforcer.util.escape import for_terminal

JOINED_RULE_ID = "shared-disks"  # the id of the one rule
# Released versions begin their files so too. Only what follows this comment counts as generated.
_MARK = re.compile(r'\s*#\s*(?:A first policy|Rules), by "enforcer policy generate')
_ADVICE = re.compile(r"\s*#\s*After some days, ")
_JOINED_HEAD = '# Rules, by "enforcer policy generate", joined by "enforcer policy promote --all".'


def _normalized(line: str) -> str:
    """Remove what editors and formatters change: blanks and quotes."""
    return re.sub(r"""[\s"']""", "", line)


_TABLE_COMMENT, _TABLE_HEADER, *_TABLE_KEYS = map(_normalized, LENIENT_DEFAULTS.splitlines())


@dataclass(frozen=True, slots=True)
class GeneratedRule:
    """A rule with no more than ``policy generate`` writes. It leases whole LUNs and volume groups."""

    id: str
    luns: tuple[str, ...]
    groups: tuple[str, ...]  # "vg:NAME"
    lines: range  # from 0


class PolicyFile:
    """An editor for one valid policy file that keeps its comments, line ends and indentation."""

    def __init__(self, name: str, content: bytes) -> None:
        self._document = parse_bytes(content, name)
        self._byte_order_mark = byte_order_mark(content.decode())
        self._text = content.decode("utf-8-sig")
        self._lines = re.split(r"\r?\n", self._text)
        if self._lines[-1]:
            self._lines.append("")  # the place for what is appended, which no other change touches
        self._changed: dict[int, list[str]] = {}
        self._mark = next((at for at, line in enumerate(self._lines) if _MARK.match(line)), None)
        self.is_generated = self._mark is not None
        self.rules = {each.id: each for each in self._generated_rules()}
        self._defaults = self._generated_defaults()
        self.has_defaults = bool(self._defaults)

    def content(self) -> bytes:
        """Return the file with all changes."""
        ends = re.findall(r"\r?\n", self._text) or ["\n"]
        text = self._byte_order_mark + "".join(
            new + ends[min(at, len(ends) - 1)]
            for at, old in enumerate(self._lines)
            for new in self._changed.get(at, [old] if at < len(self._lines) - 1 else [])
        )
        return (text if self._text.endswith("\n") else text.rstrip("\r\n")).encode()

    def replace_defaults(self) -> None:
        """Replace the generated lines of [defaults] by the default that leases.

        Added or changed keys stay.
        """
        self._changed |= {at: [] for at in self._defaults}
        for at in (at for at in self._defaults if _normalized(self._lines[at]) == _TABLE_KEYS[0]):
            self._changed[at] = [self._indent(at) + LEASE_KEY]
            self._changed.pop(self._document.line(("defaults",)) - 1, None)

    def retire(self, rule: GeneratedRule, why: str) -> None:
        """Replace a rule by a comment that names its disks."""
        names = ", ".join(dict.fromkeys((rule.id, *rule.groups, *rule.luns)))
        self._replace(rule, [f"{self._indent(rule.lines[0])}# {for_terminal(names, MAX_BYTES)}: {why}"])

    def put_joined(self, name: str, luns: Collection[str], behind: GeneratedRule | None) -> None:
        """Write the joined rule: after a retired rule, in place of its earlier version, or at the end."""
        if behind and behind.id == name and {*behind.luns, *behind.groups} == {*luns} and self._enforces(name):
            return
        outer, inner = map(self._indent, behind.lines[:2]) if behind else ("", "")
        masks = [f"    {json.dumps(glob.escape(lun))}," for lun in sorted(luns)]
        keys = [f'id    = "{name}"', 'mode  = "enforce"', f"on    = {json.dumps(RULE_USES)}"]
        table = [f"{outer}[[rule]]", *(inner + line for line in (*keys, "match = { device = [", *masks, "] }"))]
        if behind is None:
            self._changed[len(self._lines) - 1] = ["", *table]
        elif behind.id == name:
            self._replace(behind, table)
        else:
            self._changed[behind.lines[-1]] += ["", *table]
        if self._mark is not None and _ADVICE.match(self._lines[self._mark + 1]):
            self._changed |= {self._mark: [self._indent(self._mark) + _JOINED_HEAD], self._mark + 1: []}

    def _enforces(self, name: str) -> bool:
        tables: Any = self._document.data["rule"]
        return any(table["id"] == name and table["mode"] == "enforce" for table in tables)

    def _indent(self, at: int) -> str:
        return self._lines[at].removesuffix(self._lines[at].lstrip())

    def _replace(self, rule: GeneratedRule, lines: list[str]) -> None:
        comments = (self._lines[at].partition("#")[2] for at in rule.lines)
        self._changed |= {at: [] for at in rule.lines}
        self._changed[rule.lines[-1]] = [
            *(f"{self._indent(rule.lines[0])}#{each}" for each in comments if each),
            *lines,
        ]

    def _generated_rules(self) -> Iterator[GeneratedRule]:
        tables: Any = self._document.data.get("rule", []) if self._mark is not None else []
        for index, table in enumerate(tables):
            first = self._document.line(("rule", index)) - 1
            names = _names(table)
            if names and first > (self._mark or 0) and _normalized(self._lines[first]).startswith("[[rule]]"):
                groups = tuple(name for name in names if name.startswith("vg:"))
                luns = tuple(name for name in names if name not in groups)
                yield GeneratedRule(table["id"], luns, groups, range(first, self._end(index, first)))

    def _end(self, index: int, first: int) -> int:
        """Find the end of a rule's table. The comments before the next table belong to that one."""
        headers = (self._document.lines.get(path, 0) - 1 for path in (("rule", index + 1), ("defaults",)))
        end = min((at for at in headers if at > first), default=len(self._lines))
        while self._lines[end - 1].strip()[:1] in ("", "#"):
            end -= 1
        return end

    def _generated_defaults(self) -> list[int]:
        table: Any = self._document.data.get("defaults", {})
        header = self._document.line(("defaults",)) - 1
        lines = (self._document.line(("defaults", key)) - 1 for key in table)
        keys = [at for at in lines if _normalized(self._lines[at]) in _TABLE_KEYS]
        if not keys:
            return []
        comment = [at for at in range(header) if _normalized(self._lines[at]) == _TABLE_COMMENT]
        is_empty = len(keys) == len(table) and _normalized(self._lines[header]) == _TABLE_HEADER
        return [*comment, *keys, *([header] if is_empty else [])]


def _names(table: Mapping[str, Any]) -> list[str]:
    """List the LUNs and groups of a rule. Empty if it says anything else, or is off."""
    if table.keys() != {"id", "mode", "on", "match"} or table["match"].keys() != {"device"}:
        return []
    masks = table["match"]["device"]
    if table["mode"] == "off" or set(table["on"]) != set(RULE_USES) or not isinstance(masks, list):
        return []
    names = [re.sub(r"\[([*?[])\]", r"\1", mask) for mask in masks]
    is_whole = all(name.startswith((*spellings.LUNS, "vg:")) and not re.search(r"/|-part\d+$", name) for name in names)
    return names if is_whole and [*map(glob.escape, names)] == masks else []
