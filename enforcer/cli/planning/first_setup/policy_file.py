# SPDX-License-Identifier: GPL-2.0-or-later
"""Choose the policy of a first set-up: the leasing default, a trial, or the site's own."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from enforcer.cli.planning.find_device import find
from enforcer.cli.planning.survey import DiskSurvey
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.cli.planning.written_by_all import MultiWriterDisk
from enforcer.model.disks.resource import GIVE_A_NAME, Device
from enforcer.policy import parse
from enforcer.policy.document import parse_bytes
from enforcer.policy.editing import generate
from enforcer.policy.editing.generate import RuleGroup
from enforcer.policy.engine import DeviceGuard, PolicyFacts, decide_guard
from enforcer.policy.match import MatchResult, match_device
from enforcer.policy.rules import Defaults, Policy, RuleMode
from enforcer.util.errors import BadConfiguration, UsageError

_FILE_NAMES = ("10-site.toml", "11-setup.toml")  # the site may have put its first exemption into the usual file
_HEADER = '# The policy of "enforcer setup". Keep it the same on all nodes.\n'
_SHIPPED = "90-default.toml"
_SEEN_BY_PEER = PolicyFacts(frozenset({"another node"}))


@dataclass(frozen=True, slots=True)
class NewPolicyFile:
    """A policy file to add.

    ``policy`` is the whole policy with this file, and ``lines`` summarize the file.
    """

    path: Path
    content: bytes
    policy: Policy
    lines: tuple[str, ...]
    warnings: Sequence[str]


class InstalledPolicy:
    """The policy that a node has. Raises EnforcerError."""

    def __init__(self, directories: Sequence[str]) -> None:
        if not directories:
            raise BadConfiguration("[paths] policy_dirs is empty, so no policy can be added", hint="remove that line")
        self._site_dir = Path(directories[-1])
        self.policy = parse.load(directories)
        self._contents, _ = parse.read(directories)
        others = [file for file in self._contents if Path(file) != Path(directories[0], _SHIPPED)]
        is_edited = not others and (self.policy.rules or self.policy.defaults != Defaults())
        self.own_files = [*self._contents] if is_edited else others

    def is_complete(self, asked_about: Iterable[Device], devices: Iterable[Device]) -> bool:
        """Return True if the site has a policy of its own.

        Rules only for the disks that set-up asks about do not count.
        """
        if self._sets_default("multi_attached", "mode"):
            return True
        asked = list(asked_about)
        luns = {resource.lun for device in asked for resource in device.resources}
        others = [x for x in devices if x.resources and luns.isdisjoint(each.lun for each in x.resources)]
        guarding = (rule for rule in self.policy.rules if rule.mode is not RuleMode.OFF)
        return any(
            all(match_device(rule, device) is MatchResult.NO for device in asked)
            or any(match_device(rule, device) is MatchResult.YES for device in others)
            for rule in guarding
        )

    def _sets_default(self, *keys: str) -> bool:
        tables = (parse_bytes(self._contents[file], file).data.get("defaults") for file in self.own_files)
        return any(isinstance(table, dict) and table.keys() & keys for table in tables)

    def has_line(self, line: str) -> bool:
        return any(line.encode() in self._contents[file].splitlines() for file in self.own_files)

    def enforcing_file(self, exempt: Iterable[MultiWriterDisk]) -> NewPolicyFile:
        """Add the default that leases, and these exemptions."""
        groups = exemptions(self.policy, exempt)
        rules = generate.exemptions_text(groups, (rule.id for rule in self.policy.rules))
        text = "\n".join(filter(None, (_HEADER, generate.LEASE_DEFAULTS, rules)))
        return self._new_file(text, ('[defaults] multi_attached = "lease"',), ())

    def trial_file(self, node: NodeSnapshot, exempt: Iterable[MultiWriterDisk]) -> NewPolicyFile:
        """Add the policy of ``policy generate``, with further exemptions."""
        survey = DiskSurvey(node)
        groups = [*exemptions(self.policy, exempt), *survey.groups]
        text = generate.policy_text(
            groups, survey.left_out, survey.general_warnings, (rule.id for rule in self.policy.rules)
        )
        none = [] if groups else ["no disk was found that could be shared, so the policy has no rule"]
        return self._new_file(text, (), [*survey.warnings, *none])

    def trial_defaults_file(self) -> NewPolicyFile | None:
        """Add only the defaults of a trial, unless the site has chosen its own."""
        if self._sets_default("multi_attached", "unknown", "mode"):
            return None
        return self._new_file(generate.TRIAL_HEAD, ('[defaults] multi_attached = "audit"',), ())

    def _new_file(self, text: str, lines: tuple[str, ...], warnings: Sequence[str]) -> NewPolicyFile:
        paths = [self._site_dir / name for name in _FILE_NAMES]
        if (path := next((each for each in paths if not os.path.lexists(each)), None)) is None:
            hint = 'rename it, or write multi_attached = "lease" into its [defaults]'
            raise BadConfiguration(f"{paths[-1]} is in the way of the new policy", hint=hint)
        contents = self._contents | {str(path): text.encode()}
        policy = parse.from_contents({name: contents[name] for name in sorted(contents, key=lambda x: Path(x).name)})
        new = (rule for rule in policy.rules if rule.file == str(path))
        rules = (f"rule {rule.id}, mode {rule.mode}: {' '.join(rule.match.device)}" for rule in new)
        return NewPolicyFile(path, text.encode(), policy, (*lines, *rules), warnings)


def exemptions(policy: Policy, disks: Iterable[MultiWriterDisk]) -> list[RuleGroup]:
    """Make the rules that a policy lacks for these disks.

    The order is the same on all nodes, so their policies are equal.
    """
    groups = {tuple(each.masks): each.exemption() for each in disks if not is_exempt(policy, each.device)}
    return [groups[masks] for masks in sorted(groups)]


def can_have_rule(device: Device) -> bool:
    return not (device.system or device.problem or device.unidentified)


def guarding_if_shared(policy: Policy, device: Device) -> DeviceGuard:
    """Return how a device is guarded once other nodes see it."""
    return decide_guard(policy, device, _SEEN_BY_PEER)


def is_exempt(policy: Policy, device: Device) -> bool:
    return not guarding_if_shared(policy, device).guarded


def resolve_exempt_option(name: str, node: NodeSnapshot) -> MultiWriterDisk:
    """Find the disk of one ``--exempt``. Raises EnforcerError."""
    device = find(name, node.devices, node.root, wildcards=False)
    if why := device.problem or device.unidentified or ("" if device.resources else "it lies on no disk"):
        raise UsageError(f"no rule can name {name}: {why}", hint=f"leave out --exempt {name}, or {GIVE_A_NAME}")
    return MultiWriterDisk(replace(device, name=name), "", "--exempt")
