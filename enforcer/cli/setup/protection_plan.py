# SPDX-License-Identifier: GPL-2.0-or-later
"""Plan how ``setup`` for etcd or a pair leaves a node: protected, or on trial."""

from __future__ import annotations

import shlex
import sys
import textwrap
from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from enforcer.cli.planning import this_node, written_by_all
from enforcer.cli.planning.first_setup import checks, pacemaker, policy_file
from enforcer.cli.planning.first_setup.other_nodes import PeerRecords
from enforcer.cli.planning.first_setup.policy_file import InstalledPolicy, NewPolicyFile
from enforcer.cli.planning.first_setup.setup_blocker import SetupBlocker
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.frontend.output import Output
from enforcer.install.kubernetes.files import PlannedFile
from enforcer.install.pair.services import Command
from enforcer.linux.distribution import read_text_or_empty
from enforcer.model.findings import format_names
from enforcer.policy.document import parse_bytes
from enforcer.policy.rules import Policy, RuleMode, can_refuse
from enforcer.settings import Settings, ViewKind
from enforcer.util.errors import EnforcerError, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping
from enforcer.util.manual import manual_page

_ANSIBLE_HEADER = "# The Ansible role mount_enforcer has written this file."
_UNPROTECTED = "nothing was changed, and this node is unprotected"


@dataclass(frozen=True, slots=True)
class ProtectionPlan:
    """The policy files of a set-up, and what must happen before they enforce.

    ``policy`` is the one in force afterwards. ``idle_stacks`` must be stopped first, and can be. ``others_on_trial``
    means that this is a first set-up, and the live nodes only record, by another policy.
    """

    node: NodeSnapshot
    policy: Policy
    files: Sequence[PlannedFile]
    kept: Sequence[Path]
    notes: Sequence[str]
    idle_stacks: Sequence[SetupBlocker]
    others_on_trial: bool

    @property
    def commands(self) -> list[Command]:
        return list(dict.fromkeys(command for each in self.idle_stacks for command in each.commands))


def settings_beside_pacemaker(root: Path, file: Path, *, has_session: bool) -> dict[tuple[str, str], object]:
    """Choose the settings for Pacemaker that the file does not state.

    The Ansible role would remove them again, so its file gets none.
    """
    text = read_text_or_empty(file)
    stated = parse_bytes(text.encode("utf-8", "surrogateescape"), str(file)).lines
    groups = [] if text.startswith(_ANSIBLE_HEADER) else pacemaker.wanted_settings(root, has_session=has_session)
    return {place: value for each in groups if each.keys().isdisjoint(stated) for place, value in each.items()}


def plan(options: Namespace, root: Path, config: Settings, others: PeerRecords, *, is_first: bool) -> ProtectionPlan:
    """Plan the node's protection. Only a first set-up writes a policy.

    Raises EnforcerError if enforcing would break something, and OSError.
    """
    installed = InstalledPolicy([*map(str, options.dir or config.paths.policy_dirs)])
    node = NodeSnapshot(
        this_node.devices(root, config),
        others.seen(),
        {"node": config.node.name},
        root=root,
        pacemaker=config.cluster.view is ViewKind.PACEMAKER,
        _settings=config,
        starts_daemon=True,
    )
    exempt = [policy_file.resolve_exempt_option(name, node) for name in options.exempt or ()]
    search = (
        written_by_all.search(node, among=policy_file.can_have_rule) if is_first else written_by_all.MultiWriterSearch()
    )
    proven = [each for each in search.found if each.proof]
    new: NewPolicyFile | None = None
    notes: list[str] = []
    if not is_first:
        pass
    elif installed.is_complete((x.device for x in search.found if not x.proof), node.devices):
        new = installed.trial_defaults_file() if options.audit and not installed.has_line(_ANSIBLE_HEADER) else None
    elif installed.has_line(_ANSIBLE_HEADER):  # its next play would reject one more file
        message = "mount_enforcer_policy has no rule for the shared disks, so they would be refused"
        raise _blocked_error([SetupBlocker(message, 'write multi_attached = "lease" into its [defaults]')])
    elif options.audit or others.all_on_trial():
        new = installed.trial_file(node, exempt)
        notes += (
            [] if options.audit else [f"the live nodes only record ({format_names(others.live)}), so this one does too"]
        )
    else:
        new = installed.enforcing_file([*exempt, *proven])
        notes += [*(f"{each.sentence}, so it is exempt" for each in proven), *search.warnings]
    policy = new.policy if new else installed.policy
    _check_options(options, policy, exempt)
    blockers = (
        checks.find_blockers(policy, node, config, others, [*exempt, *search.found])
        if is_first and can_refuse(policy)
        else []
    )
    if unfixable := [each for each in blockers if not each.commands]:
        raise _blocked_error(unfixable)
    files = [PlannedFile(new.path, new.content, lines=new.lines)] if new else []
    kept = [Path(file) for file in installed.own_files]
    others_record = is_first and others.all_on_trial() and not others.any_has_policy(policy.digest)
    return ProtectionPlan(node, policy, files, kept, [*notes, *(new.warnings if new else ())], blockers, others_record)


def _check_options(options: Namespace, policy: Policy, exempt: Sequence[written_by_all.MultiWriterDisk]) -> None:
    """Check that a policy which is kept does what the options ask."""
    if options.audit and can_refuse(policy):
        hint = 'leave out --audit; or, to end the protection, set mode = "audit" in its [defaults]'
        raise UsageError("this node has a policy that enforces", hint=hint)
    for each in (each for each in exempt if not policy_file.is_exempt(policy, each.device)):
        hint = f'give {" ".join(each.masks)} a rule with mode = "off" before the others ({manual_page("disks")})'
        raise UsageError(f"this node has a policy that guards {each.device.name}", hint=hint)


def _blocked_error(blockers: Sequence[SetupBlocker]) -> EnforcerError:
    lines = dict.fromkeys(f"{each.what}; {each.remedy}" for each in blockers)
    return EnforcerError(
        "\n".join([*lines, _UNPROTECTED]), hint="fix that, and run this again; --audit would only record"
    )


def offer_to_stop(protection: ProtectionPlan, progress: Output) -> None:
    """Ask whether the idle stacks may be stopped. Raises EnforcerError unless they may."""
    commands = " && ".join(map(shlex.join, protection.commands))
    if sys.stdin and sys.stdin.isatty():
        for line in (
            *(each.what for each in protection.idle_stacks),
            f"Nothing uses that here. This stops it: {commands}",
        ):
            progress.line(for_terminal(line, 4096), flush=True)
        if progress.confirm("Run it?"):
            return
    raise _blocked_error(
        [
            SetupBlocker(each.what, f"it is idle here, so add --yes, or run: {commands}")
            for each in protection.idle_stacks
        ]
    )


def last_lines(policy: Policy, config: Settings, status: Mapping[str, object]) -> tuple[str, str]:
    """Describe the node's protection, and how a dead node's disks become free.

    ``status`` is the daemon's.
    """
    takeover = textwrap.fill(_describe_takeover(config), 80, break_on_hyphens=False)
    return _why_not_enforcing(policy, status) or "It enforces its policy.", takeover


def as_json(policy: Policy, config: Settings, status: Mapping[str, object]) -> dict[str, object]:
    """Return the facts of :func:`last_lines` for JSON. A dry run has an empty ``status``."""
    return {"enforces": not _why_not_enforcing(policy, status), "takeover": _describe_takeover(config)}


def _why_not_enforcing(policy: Policy, status: Mapping[str, object]) -> str:
    """Explain why the node does not enforce all of this policy. Empty if it does."""
    if status.get("mode") == "audit":
        return "It is unprotected, because enforcerd only records (enforcer=audit, --audit-only): enforcer status"
    if mapping(status, "files").get("policy_differs"):
        return "Its policy files are not in force until you run: enforcer policy reload"
    until = "unprotected until you run on each node: enforcer policy promote --all"
    if not can_refuse(policy):
        return f"It only records, and is {until}"
    if recording := [rule.id for rule in policy.rules if rule.mode is RuleMode.AUDIT]:
        return f"It only records on the disks of {for_terminal(format_names(recording))}, which are {until}"
    return ""


def _describe_takeover(config: Settings) -> str:
    by_pacemaker = "when Pacemaker has switched it off" if config.cluster.view is ViewKind.PACEMAKER else ""
    methods = ", or ".join(filter(None, (by_pacemaker, checks.describe_own_takeover(config))))
    by_hand = "only when it has booted again, or when you confirm that it is off: enforcer fence confirm NODE"
    return f"A dead node's disks become free {f'{methods}.' if methods else by_hand}"
