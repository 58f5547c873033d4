# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes a first policy for the disks of a node. Its comments say why each disk is in it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from enforcer.policy.rules import RULE_USES, RuleMode
from enforcer.util.escape import for_terminal

LENIENT_DEFAULTS = """\
# Remove this table when all rules enforce. Then disks that no rule names are protected, too.
[defaults]
multi_attached = "audit"           # LUNs that several nodes see and no rule names
unknown        = "permit"          # devices whose LUN cannot be identified
"""
LEASE_KEY = 'multi_attached = "lease"           # a disk without a rule needs a lease, unless it is proven private'
LEASE_DEFAULTS = f"[defaults]\n{LEASE_KEY}\n"
TRIAL_HEAD = f"""\
# A first policy, by "enforcer policy generate". It refuses nothing.
# After some days, on each node: "enforcer policy promote --all".

{LENIENT_DEFAULTS}"""
_NEW_HEAD = '\n# Rules, by "enforcer policy generate --new".'  # the file before it may lack its last line end
_MAX_NOTES = 12  # lines before one rule


@dataclass(slots=True)
class RuleGroup:
    """Disks that get one rule: a LUN, or all LUNs of a volume group, an array or a pool."""

    name: str
    masks: set[str] = field(default_factory=set)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)  # these stand first, and are never cut short
    mode: RuleMode = RuleMode.AUDIT


def policy_text(
    groups: Iterable[RuleGroup], left_out: Iterable[str], warnings: Iterable[str] = (), taken: Iterable[str] = ()
) -> str:
    """Return the text of a policy that only records.

    ``left_out`` has a sentence for each thing that got no rule, ``warnings`` the general warnings, and ``taken`` the
    ids in use.
    """
    rules = _rules(groups, set(taken))
    lines = [TRIAL_HEAD, *rules]
    if not rules:
        lines.append("# No disk was found that could be shared. Attach the shared disks, and generate this file again.")
    lines += _comments(f"WARNING: {each}" for each in dict.fromkeys(warnings))
    lines += _comments(f"No rule: {each}" for each in dict.fromkeys(left_out))
    return "\n".join(lines).rstrip("\n") + "\n"


def exemptions_text(exemptions: Iterable[RuleGroup], taken: Iterable[str]) -> str:
    """Write a file of these rules alone. Empty without any."""
    return "\n".join(_rules(exemptions, set(taken)))


def more_rules_text(groups: Iterable[RuleGroup], taken: Iterable[str]) -> str:
    """Return rules to append to a policy whose ids are ``taken``. Empty without a group."""
    rules = _rules(groups, set(taken))
    return "\n".join([_NEW_HEAD, *rules]) if rules else ""


def _rules(groups: Iterable[RuleGroup], taken: set[str]) -> list[str]:
    lines: list[str] = []
    for group in groups:
        notes = list(dict.fromkeys(group.notes))
        lines += _comments(f"WARNING: {each}" for each in dict.fromkeys(group.warnings))
        lines += _comments(
            [*notes[:_MAX_NOTES], *([f"and {len(notes) - _MAX_NOTES} more"] if notes[_MAX_NOTES:] else [])]
        )
        masks = json.dumps(sorted(group.masks))
        lines += ["[[rule]]", f'id    = "{_free_id(group.name, taken)}"', f'mode  = "{group.mode}"']
        lines += [f"on    = {json.dumps(RULE_USES)}", f"match = {{ device = {masks} }}", ""]
    return lines


def _comments(notes: Iterable[str]) -> Iterator[str]:
    return (f"# {for_terminal(note)}" for note in notes)


def _free_id(name: str, taken: set[str]) -> str:
    found = base = re.sub(r"[^A-Za-z0-9_.]+", "-", name).strip("-_.")[:56] or "disk"
    number = len(taken)
    while found in taken:
        number += 1
        found = f"{base}-{number}"
    taken.add(found)
    return found
