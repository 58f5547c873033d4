# SPDX-License-Identifier: GPL-2.0-or-later
"""Check for guarded disks that all nodes write, two nodes use, or the boot uses early.

This is a check of ``enforcer doctor``.
"""

from __future__ import annotations

from pathlib import Path

from enforcer import settings
from enforcer.cli.doctor.node_checks import DoctorCheck
from enforcer.cli.planning import boot_check, failover_time, this_node
from enforcer.cli.planning.objections import Objection, ObjectionCause, objections
from enforcer.policy import parse
from enforcer.util.errors import EnforcerError

_NAME = "shared disks"
_UNCERTAIN_REMEDY = "make sure that no rule enforces on a disk that all nodes write"


def check(config: Path | None, socket: Path) -> list[DoctorCheck]:
    """Check the policy against this node's disks. The list is empty if there is no problem."""
    try:
        policy = parse.load(settings.load(config).paths.policy_dirs)
    except (EnforcerError, OSError):
        return []  # the checks of the settings and the policy report that
    node = this_node.scan(socket)
    against = objections(policy, node)
    found = [_objection_check(each) for each in against.found if each.guarded]
    found += [
        DoctorCheck("next boot", True, x.message, x.remedy) for x in boot_check.findings(policy, node) if not x.accepted
    ]
    found += [DoctorCheck("failover", True, *each) for each in failover_time.check(policy, node)]
    return [*found, *(DoctorCheck(_NAME, True, warning, _UNCERTAIN_REMEDY) for warning in against.warnings)]


def _objection_check(objection: Objection) -> DoctorCheck:
    """Turn an objection into a check result.

    A header only gets a warning, because it may be a guest's, and then enforcing is right.
    """
    rules = " or ".join(objection.rules)
    consequence = f"{rules} enforces on it" if objection.enforced else f"{rules} would refuse a node in mode enforce"
    wrong = objection.enforced and objection.cause is not ObjectionCause.HEADER
    return DoctorCheck(_NAME, not wrong, f"{objection.sentence}; {consequence}", objection.remedy)
