# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the findings. They are made of the status sections of all features, and stand in front of two verbs."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from enforcer.cluster.store import TellsNearby
from enforcer.daemon.control import Answer, Verb
from enforcer.daemon.core import Base, Core
from enforcer.daemon.feature import Feature
from enforcer.daemon.health.coverage import Coverage
from enforcer.daemon.health.report import Report
from enforcer.daemon.health.verbs import HealthVerbs


def make_report(base: Base, core: Core, sections: Callable[[], Answer], accept: Callable[[], Sequence[str]]) -> Report:
    knows_all = not isinstance(base.store, TellsNearby)
    coverage = Coverage(core.devices, base.policy, knows_all=knows_all)
    cluster = base.settings.store.cluster if knows_all and not core.devices.alone else ""
    return Report(base.me, base.policy, coverage, sections, accept, cluster)


def wire(base: Base, report: Report, accept: Callable[[], Sequence[str]], *, status: Verb, reload: Verb) -> Feature:
    verbs = HealthVerbs(report, base.store, accept, status, reload)
    return Feature(
        reading={"status": verbs.status, "cluster-status": verbs.cluster},
        acting={"policy-reload": verbs.reload},
    )
