# SPDX-License-Identifier: GPL-2.0-or-later
"""The settings and the policy that the chart's values ask for. They are checked before anything is written."""

from __future__ import annotations

import os
import tempfile
from dataclasses import dataclass
from pathlib import Path

from enforcer import settings
from enforcer.chart.values import Values
from enforcer.install import layout
from enforcer.install.kubernetes.files import Planned
from enforcer.install.node import Root
from enforcer.install.pair import settings_file
from enforcer.model.errors import BadConfiguration
from enforcer.policy import parse
from enforcer.policy.rules import Policy, RuleMode
from enforcer.settings import Settings

_NO_RULE = "# This node had a policy before the Helm chart came, so the chart has added no rule.\n"


@dataclass(frozen=True, slots=True)
class Configuration:
    """The result of the values. ``rule`` is None if ``setup --kubernetes --audit`` is to write the first one."""

    chosen: Settings
    policy: Policy
    settings: Planned
    rule: Planned | None


def plan(root: Root, values: Values) -> Configuration:
    """Raises EnforcerError for a mistake in the values or in the node's own files, and OSError."""
    file = root.at(layout.SETTINGS)
    there = os.path.lexists(file)
    text = file.read_bytes().decode() if there else layout.first_settings().text
    given = {(section, key): value for section, table in values.settings.items() for key, value in table.items()}
    given = {place: value for place, value in given.items() if value is not None}  # in Helm, null takes a key out
    if given:
        text = settings_file.with_values(file, text, given).text
    chosen = settings.parse(text, str(file), private=there and not file.stat().st_mode & 0o077)
    if not chosen.paths.policy_dirs:
        raise BadConfiguration(f"{file} has no policy_dirs, so no rule can be added", hint="remove that line")
    directories = [root.at(each) for each in chosen.paths.policy_dirs]
    path = directories[-1] / layout.KUBERNETES_POLICY.stem
    policy = _with_rule(directories, path.name, values.policy)
    rule: Planned | None
    if values.policy:
        rule = Planned(path, values.policy.encode())
    elif path.exists():
        rule = Planned(path, path.read_bytes())
    else:  # a first rule in mode audit would come before the node's own, and its [defaults] too
        rule = Planned(path, _NO_RULE.encode()) if _decides(policy) else None
    return Configuration(chosen, policy, Planned(file, text.encode()), rule)


def _with_rule(directories: list[Path], name: str, text: str) -> Policy:
    """Load the node's policy as if the file ``name`` had this text, if there is one."""
    with tempfile.TemporaryDirectory() as place:
        draft = Path(place, name)
        if text:
            draft.write_bytes(text.encode())
        try:
            return parse.load([*directories, place])
        except parse.PolicyErrors as error:
            said = error.for_journal().replace(str(draft), "policy")
            raise BadConfiguration(said, hint="correct that; the node keeps the policy that it has") from None


def _decides(policy: Policy) -> bool:
    """Rules in mode off only exempt the node's own disks."""
    return any(rule.mode is not RuleMode.OFF for rule in policy.rules) or policy.defaults != parse.parse("").defaults
