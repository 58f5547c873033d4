# SPDX-License-Identifier: GPL-2.0-or-later
"""The part of ``enforcer setup`` for etcd and a pair by which a node ends protected, or on trial."""

from __future__ import annotations

import shlex
import sys
from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from enforcer.cli.planning import this_node, written_by_all
from enforcer.cli.planning.first_setup import checks, pacemaker, policy_file
from enforcer.cli.planning.first_setup.other_nodes import OtherNodes
from enforcer.cli.planning.first_setup.policy_file import Installed, NewFile
from enforcer.cli.planning.first_setup.stop import Stop
from enforcer.cli.planning.this_node import ThisNode
from enforcer.frontend.output import Output
from enforcer.install.kubernetes.files import Planned
from enforcer.install.pair.services import Command
from enforcer.linux.distribution import text_of
from enforcer.model.findings import some
from enforcer.policy.document import parse_bytes
from enforcer.policy.rules import Policy, RuleMode, can_refuse
from enforcer.settings import Settings, ViewKind
from enforcer.util.errors import EnforcerError, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping

_OF_THE_ROLE = "# The Ansible role mount_enforcer has written this file."
_UNPROTECTED = "nothing was changed, and this node is unprotected"


@dataclass(frozen=True, slots=True)
class Protection:
    """``policy`` is the one in force afterwards. ``idle``: stacks that must be stopped first, and can be.

    ``others_record``: this is a first set-up, and the live nodes only record, by another policy.
    """

    node: ThisNode
    policy: Policy
    files: Sequence[Planned]
    kept: Sequence[Path]
    notes: Sequence[str]
    idle: Sequence[Stop]
    others_record: bool

    @property
    def commands(self) -> list[Command]:
        return list(dict.fromkeys(command for each in self.idle for command in each.commands))


def settings_beside_pacemaker(root: Path, file: Path, *, has_session: bool) -> dict[tuple[str, str], object]:
    """Choose those that the file does not state. The role would take them out again, so its file gets none."""
    text = text_of(file)
    stated = parse_bytes(text.encode("utf-8", "surrogateescape"), str(file)).lines
    groups = [] if text.startswith(_OF_THE_ROLE) else pacemaker.wanted_settings(root, has_session=has_session)
    return {place: value for each in groups if each.keys().isdisjoint(stated) for place, value in each.items()}


def plan(options: Namespace, root: Path, chosen: Settings, others: OtherNodes, *, is_first: bool) -> Protection:
    """Only a first set-up writes a policy. Raises EnforcerError if enforcing would break something, and OSError."""
    installed = Installed([*map(str, options.dir or chosen.paths.policy_dirs)])
    node = ThisNode(
        this_node.devices(root, chosen),
        others.seen(),
        {"node": chosen.node.name},
        root=root,
        pacemaker=chosen.cluster.view is ViewKind.PACEMAKER,
        _settings=chosen,
        starts_daemon=True,
    )
    typed = [policy_file.typed(name, node) for name in options.exempt or ()]
    search = written_by_all.search(node, among=policy_file.can_have_rule) if is_first else written_by_all.Search()
    proven = [each for each in search.found if each.proof]
    new: NewFile | None = None
    notes: list[str] = []
    if not is_first:
        pass
    elif installed.is_complete((x.device for x in search.found if not x.proof), node.devices):
        new = installed.lenient() if options.audit and not installed.has_line(_OF_THE_ROLE) else None
    elif installed.has_line(_OF_THE_ROLE):  # its next play would reject one more file
        said = "mount_enforcer_policy has no rule for the shared disks, so they would be refused"
        raise _refusal([Stop(said, 'write multi_attached = "lease" into its [defaults]')])
    elif options.audit or others.only_record():
        new = installed.trial(node, typed)
        notes += [] if options.audit else [f"the live nodes only record ({some(others.live)}), so this one does too"]
    else:
        new = installed.enforcing([*typed, *proven])
        notes += [*(f"{each.sentence}, so it is exempt" for each in proven), *search.doubts]
    policy = new.policy if new else installed.policy
    _check_options(options, policy, typed)
    stops = (
        checks.stops(policy, node, chosen, others, [*typed, *search.found]) if is_first and can_refuse(policy) else []
    )
    if lasting := [each for each in stops if not each.commands]:
        raise _refusal(lasting)
    files = [Planned(new.path, new.content, lines=new.lines)] if new else []
    kept = [Path(file) for file in installed.own_files]
    others_record = is_first and others.only_record() and not others.have_policy(policy.digest)
    return Protection(node, policy, files, kept, [*notes, *(new.warnings if new else ())], stops, others_record)


def _check_options(options: Namespace, policy: Policy, typed: Sequence[written_by_all.WrittenByAll]) -> None:
    """Check that a policy which is kept does what the options ask."""
    if options.audit and can_refuse(policy):
        hint = 'leave out --audit; or, to end the protection, set mode = "audit" in its [defaults]'
        raise UsageError("this node has a policy that enforces", hint=hint)
    for each in (each for each in typed if not policy_file.is_exempt(policy, each.device)):
        hint = f'give {" ".join(each.masks)} a rule with mode = "off" before the others (docs/disks.md)'
        raise UsageError(f"this node has a policy that guards {each.device.name}", hint=hint)


def _refusal(stops: Sequence[Stop]) -> EnforcerError:
    lines = dict.fromkeys(f"{each.what}; {each.remedy}" for each in stops)
    return EnforcerError(
        "\n".join([*lines, _UNPROTECTED]), hint="fix that, and run this again; --audit would only record"
    )


def offer_to_stop(protection: Protection, shown: Output) -> None:
    """Ask whether the idle stacks may be stopped. Raises EnforcerError unless they may."""
    commands = " && ".join(map(shlex.join, protection.commands))
    if sys.stdin and sys.stdin.isatty():
        for line in (*(each.what for each in protection.idle), f"Nothing uses that here. This stops it: {commands}"):
            shown.line(for_terminal(line, 4096), at_once=True)
        if shown.confirm("Run it?"):
            return
    raise _refusal([Stop(each.what, f"it is idle here, so add --yes, or run: {commands}") for each in protection.idle])


def last_lines(policy: Policy, chosen: Settings, status: Mapping[str, object]) -> tuple[str, str]:
    """Say whether the node is protected, and how a dead node's disks become free. ``status`` is the daemon's."""
    return _shortfall(policy, status) or "It enforces its policy.", _takeover(chosen)


def as_json(policy: Policy, chosen: Settings, status: Mapping[str, object]) -> dict[str, object]:
    """Say the same as :func:`last_lines`. A dry run has an empty ``status``."""
    return {"enforces": not _shortfall(policy, status), "takeover": _takeover(chosen)}


def _shortfall(policy: Policy, status: Mapping[str, object]) -> str:
    """Say why the node does not enforce all of this policy. Empty if it does."""
    if status.get("mode") == "audit":
        return "It is unprotected, because enforcerd only records (enforcer=audit, --audit-only): enforcer status"
    if mapping(status, "files").get("policy_differs"):
        return "Its policy files are not in force until you run: enforcer policy reload"
    until = "unprotected until you run on each node: enforcer policy promote --all"
    if not can_refuse(policy):
        return f"It only records, and is {until}"
    if recording := [rule.id for rule in policy.rules if rule.mode is RuleMode.AUDIT]:
        return f"It only records on the disks of {for_terminal(some(recording))}, which are {until}"
    return ""


def _takeover(chosen: Settings) -> str:
    by_pacemaker = "when Pacemaker has switched it off" if chosen.cluster.view is ViewKind.PACEMAKER else ""
    ways = ", or ".join(filter(None, (by_pacemaker, checks.own_takeover(chosen))))
    by_hand = "only when it has booted again, or when you confirm that it is off: enforcer fence confirm NODE"
    return f"A dead node's disks become free {f'{ways}.' if ways else by_hand}"
