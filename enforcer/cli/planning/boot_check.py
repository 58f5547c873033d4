# SPDX-License-Identifier: GPL-2.0-or-later
"""Check the next boot against policy files that need not be in force, for the commands."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from enforcer import settings
from enforcer.boot.fstab.check import Counts, EarlyUse, SiteSettings, early_uses, needs_lease, unreadable_finding
from enforcer.cli.planning import this_node
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.model.disks.resource import Device
from enforcer.model.findings import Finding, rank_findings
from enforcer.policy import parse
from enforcer.policy.engine import DeviceGuard, decide_guard
from enforcer.policy.rules import Policy
from enforcer.util.errors import EnforcerError


def list_early_uses(node: NodeSnapshot, counts: Counts, resolve: Callable[[str], str] | None = None) -> list[EarlyUse]:
    """List the early uses that ``counts`` selects. Raises OSError."""
    site = SiteSettings(node.alone, node.pacemaker)
    return early_uses(node.root, site, node.devices, counts, resolve, starts_daemon=node.starts_daemon)


def guarding(policy: Policy, node: NodeSnapshot, device: Device) -> DeviceGuard:
    """Return how the daemon would guard a device."""
    seen_by = (name for resource in device.resources for name in (node.seen or {}).get(resource.lun, ()))
    return decide_guard(policy, device, node.facts(device, node.judged.get(str(device.dev)) or frozenset(seen_by)))


def findings(policy: Policy, node: NodeSnapshot) -> list[Finding]:
    """Return the findings that the daemon would have with this policy."""
    accept: tuple[str, ...] = ()
    with contextlib.suppress(EnforcerError):  # a user may not be allowed to read the settings
        accept = settings.load().findings.accept
    try:
        found = list_early_uses(node, lambda device, line: needs_lease(policy, guarding(policy, node, device), line))
    except OSError as error:
        return rank_findings([unreadable_finding(error)], accept)
    return rank_findings((use.finding() for use in found), accept)


def warnings(policy: Policy, node: NodeSnapshot) -> list[str]:
    """Return a message for each finding that is not accepted."""
    return [f"{each.message}; {each.remedy}" for each in findings(policy, node) if not each.accepted]


def warnings_for_settings(config: settings.Settings, root: Path = Path("/"), policy: Policy | None = None) -> list[str]:
    """Return the warnings for settings that no daemon has loaded yet.

    Their installed policy is used unless one is given.
    """
    try:
        policy = policy or parse.load(config.paths.policy_dirs)
    except EnforcerError:
        return []  # the daemon would not start, and says why
    site = SiteSettings.from_settings(config)
    devices = this_node.devices(root, config)
    node = NodeSnapshot(devices, None, alone=site.local_store, root=root, pacemaker=site.pacemaker, starts_daemon=True)
    return warnings(policy, node)
