# SPDX-License-Identifier: GPL-2.0-or-later
"""The check of the next boot for commands, which judge policy files that need not be in force."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from enforcer import settings
from enforcer.boot.fstab.check import Counts, EarlyUse, Site, early_uses, needs_lease, unchecked
from enforcer.cli.planning import this_node
from enforcer.cli.planning.this_node import ThisNode
from enforcer.model.disks.resource import Device
from enforcer.model.findings import Finding, ranked
from enforcer.policy import parse
from enforcer.policy.engine import Guarding, guards
from enforcer.policy.rules import Policy
from enforcer.util.errors import EnforcerError


def uses(node: ThisNode, counts: Counts, resolve: Callable[[str], str] | None = None) -> list[EarlyUse]:
    """List the early uses that count. Raises OSError."""
    site = Site(node.alone, node.pacemaker)
    return early_uses(node.root, site, node.devices, counts, resolve, starts_daemon=node.starts_daemon)


def guarding(policy: Policy, node: ThisNode, device: Device) -> Guarding:
    """Say how the daemon would guard a device."""
    seen_by = (name for resource in device.resources for name in (node.seen or {}).get(resource.lun, ()))
    return guards(policy, device, node.facts(device, node.judged.get(str(device.dev)) or frozenset(seen_by)))


def findings(policy: Policy, node: ThisNode) -> list[Finding]:
    """Return the findings that the daemon would have with this policy."""
    accept: tuple[str, ...] = ()
    with contextlib.suppress(EnforcerError):  # a user may not be allowed to read the settings
        accept = settings.load().findings.accept
    try:
        found = uses(node, lambda device, line: needs_lease(policy, guarding(policy, node, device), line))
    except OSError as error:
        return ranked([unchecked(error)], accept)
    return ranked((use.finding() for use in found), accept)


def warnings(policy: Policy, node: ThisNode) -> list[str]:
    """Return a sentence for each finding that is not accepted."""
    return [f"{each.message}; {each.remedy}" for each in findings(policy, node) if not each.accepted]


def warnings_of(chosen: settings.Settings, root: Path = Path("/"), policy: Policy | None = None) -> list[str]:
    """Do the same for settings that no daemon has yet, with their installed policy unless one is given."""
    try:
        policy = policy or parse.load(chosen.paths.policy_dirs)
    except EnforcerError:
        return []  # the daemon would not start, and says why
    site = Site.of(chosen)
    devices = this_node.devices(root, chosen)
    node = ThisNode(devices, None, alone=site.local_store, root=root, pacemaker=site.pacemaker, starts_daemon=True)
    return warnings(policy, node)
