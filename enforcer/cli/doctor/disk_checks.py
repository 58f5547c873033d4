# SPDX-License-Identifier: GPL-2.0-or-later
"""The check of ``enforcer doctor`` for guarded disks that all nodes write, two nodes use, or the boot uses early."""

from __future__ import annotations

from pathlib import Path

from enforcer import settings
from enforcer.cli.doctor.node_checks import Check
from enforcer.cli.planning import boot_check, failover_time, this_node
from enforcer.cli.planning.objections import Cause, Objection, objections
from enforcer.policy import parse
from enforcer.util.errors import EnforcerError

_NAME = "shared disks"
_IN_DOUBT = "make sure that no rule enforces on a disk that all nodes write"


def check(config: Path | None, socket: Path) -> list[Check]:
    """Hold the policy against this node's disks. If all is well, there is nothing to say."""
    try:
        policy = parse.load(settings.load(config).paths.policy_dirs)
    except (EnforcerError, OSError):
        return []  # the checks of the settings and the policy say so
    node = this_node.look(socket)
    against = objections(policy, node)
    found = [_finding(each) for each in against.found if each.guarded]
    found += [
        Check("next boot", True, x.message, x.remedy) for x in boot_check.findings(policy, node) if not x.accepted
    ]
    found += [Check("failover", True, *each) for each in failover_time.check(policy, node)]
    return [*found, *(Check(_NAME, True, doubt, _IN_DOUBT) for doubt in against.doubts)]


def _finding(objection: Objection) -> Check:
    """A header only gets a warning, because it may be a guest's, and then enforcing is right."""
    rules = " or ".join(objection.rules)
    how = f"{rules} enforces on it" if objection.enforced else f"{rules} would refuse a node in mode enforce"
    wrong = objection.enforced and objection.cause is not Cause.HEADER
    return Check(_NAME, not wrong, f"{objection.sentence}; {how}", objection.remedy)
