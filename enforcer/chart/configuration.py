# SPDX-License-Identifier: GPL-2.0-or-later
"""The settings and the policy that the chart's values ask for. They are checked before anything is written."""

from __future__ import annotations

import contextlib
import os
import tempfile
from dataclasses import dataclass
from pathlib import Path

from enforcer import settings
from enforcer.chart.values import Values
from enforcer.install import layout
from enforcer.install.kubernetes.files import PlannedFile, first_rule, stated_defaults
from enforcer.install.node import InstallRoot
from enforcer.install.pair import settings_file
from enforcer.policy import parse
from enforcer.policy.document import LocatedErrors, parse_bytes
from enforcer.policy.rules import Implicit, Policy, RuleMode, can_refuse
from enforcer.settings import Settings
from enforcer.util.errors import BadConfiguration

_NO_RULE = "# This node had a policy before the Helm chart came, so the chart has added no rule.\n"


@dataclass(frozen=True, slots=True)
class ChartConfiguration:
    """The result of the values. ``rule`` is None if ``setup --kubernetes`` is to write the first one."""

    chosen: Settings
    policy: Policy
    settings: PlannedFile
    rule: PlannedFile | None
    before: Policy | None  # the node's policy so far, unless it has an error
    begins_trial: bool  # that first rule only records

    @property
    def lacks_rule(self) -> bool:
        """True if the node's own policy has kept the first rule out."""
        return self.rule is not None and self.rule.content == _NO_RULE.encode()


def plan(root: InstallRoot, values: Values) -> ChartConfiguration:
    """Compute the settings and the policy from the values.

    Raises EnforcerError for an error in the values or in the node's own files, and OSError.
    """
    file = root.at(layout.SETTINGS)
    exists = os.path.lexists(file)
    text = file.read_bytes().decode() if exists else layout.first_settings().text
    given = {(section, key): value for section, table in values.settings.items() for key, value in table.items()}
    given = {place: value for place, value in given.items() if value is not None}  # in Helm, null takes a key out
    if given:
        text = settings_file.with_values(file, text, given).text
    try:
        chosen = settings.parse(text, str(file), private=exists and not file.stat().st_mode & 0o077)
    except LocatedErrors as error:
        if exists:
            raise
        raise BadConfiguration(str(error), hint="correct the chart's settings") from None  # no file has a secret yet
    if not chosen.paths.policy_dirs:
        raise BadConfiguration(f"{file} has no policy_dirs, so no rule can be added", hint="remove that line")
    directories = [root.at(each) for each in chosen.paths.policy_dirs]
    path = directories[-1] / layout.KUBERNETES_POLICY.stem
    policy = _load_with_rule(directories, path.name, values.policy)
    rule: PlannedFile | None
    begins_trial = False
    if values.policy:
        if not parse_bytes(values.policy.encode(), "policy").data:
            hint = "correct that; the node keeps the policy that it has"
            raise BadConfiguration("policy has no rule and no [defaults]", hint=hint)
        rule = PlannedFile(path, values.policy.encode())
    elif path.exists():
        rule = PlannedFile(path, path.read_bytes())
    elif _is_overruled(policy, parse.parse(first_rule(audit=True))):
        rule = PlannedFile(path, _NO_RULE.encode())
    else:
        rule, begins_trial = None, values.audit or _is_on_trial(policy)
        policy = _load_with_rule(directories, path.name, first_rule(audit=begins_trial))
    before = None
    with contextlib.suppress(parse.PolicyErrors):
        before = parse.load(directories)
    return ChartConfiguration(chosen, policy, PlannedFile(file, text.encode()), rule, before, begins_trial)


def _load_with_rule(directories: list[Path], name: str, text: str) -> Policy:
    """Load the node's policy as if the file ``name`` had this text, if there is one."""
    with tempfile.TemporaryDirectory() as place:
        draft = Path(place, name)
        if text:
            draft.write_bytes(text.encode())
            for path in (draft, draft.parent):
                path.chmod(0o755)  # the text stands in the pod, so it is no secret, and an Event may quote it
        try:
            return parse.load([*directories, place])
        except parse.PolicyErrors as error:
            message = error.for_journal().replace(str(draft), "policy")
            raise BadConfiguration(message, hint="correct that; the node keeps the policy that it has") from None


def _is_overruled(own: Policy, first: Policy) -> bool:
    """True if the first rule or its [defaults] could undo a choice in the node's own policy."""
    if own.defaults.implicit is Implicit.REFUSE:
        return True
    if any(rule.mode is RuleMode.ENFORCE or first.rule(rule.id) for rule in own.rules):
        return True
    stated = stated_defaults(own) & {"multi_attached", "unknown"}
    return any(getattr(own.defaults, key) != getattr(first.defaults, key) for key in stated)


def _is_on_trial(own: Policy) -> bool:
    """True if the node's own policy records, or lets disks pass that the first rule's default would not."""
    lenient = not can_refuse(own) or own.defaults.unknown is Implicit.PERMIT
    return lenient or any(rule.mode is RuleMode.AUDIT for rule in own.rules)
