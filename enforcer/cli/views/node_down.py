# SPDX-License-Identifier: GPL-2.0-or-later
"""Predict what happens to each lease if some nodes die now, as docs/takeover.md describes."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from shlex import quote

from enforcer.cli.views.if_lost import Takeover, choose_takeover
from enforcer.model.lease_names import is_name
from enforcer.settings import FencingSettings
from enforcer.util.argparser import did_you_mean
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import mapping, mappings, text, texts

DaemonAnswer = Mapping[str, object]


@dataclass(frozen=True, slots=True)
class LeaseForecast:
    """The predicted outcome for one lease.

    ``outcome`` is free, by-time, preempted, fenced, stranded or unknown. ``takers`` are the live nodes that see the
    LUN.
    """

    resource: str
    node: str
    use: str
    takers: list[str]
    outcome: str
    how: str
    command: str = ""


def forecast_leases(
    down: Collection[str], who: DaemonAnswer, status: DaemonAnswer, fencing: FencingSettings
) -> list[LeaseForecast]:
    """Predict the outcome for each lease of the nodes in ``down``. Raises EnforcerError.

    It uses the daemon's answers to ``who`` and ``status``, and this node's fence agents.
    """
    if error := text(who, "trouble"):
        raise EnforcerError(f"the leases are not known: {error}", hint="enforcer status")
    nodes = mappings(who, "nodes")
    known = {text(who, "node"), *(text(node, "node") for node in nodes)}
    for name in down:
        if name not in known:
            raise EnforcerError(f"there is no node {name}{did_you_mean(name, known)}", hint="enforcer who lists them")
    left = {text(x, "node"): {*texts(x, "luns")} for x in nodes if x.get("live") and text(x, "node") not in down}
    found = []
    for lease in mappings(who, "leases"):
        resource, node = text(lease, "resource"), text(mapping(lease, "holder"), "node")
        if node in down:
            takers = sorted(name for name, luns in left.items() if is_name(resource) or resource.split("/")[0] in luns)
            use = text(mapping(lease, "facts"), "target") or text(mapping(lease, "facts"), "comm")
            found.append(LeaseForecast(resource, node, use, takers, *_outcome(lease, status, fencing)))
    return found


def _outcome(lease: DaemonAnswer, status: DaemonAnswer, fencing: FencingSettings) -> tuple[str, str, str]:
    if text(lease, "liveness") in ("fenced", "rebooted", "silent"):
        return "free", "It can be taken over already.", ""
    node, boot_id = (text(mapping(lease, "holder"), key) for key in ("node", "boot_id"))
    guarantee, within = text(lease, "guarantee"), mapping(status, "lost").get("worst_takeover_s")
    confirm = f"enforcer fence confirm {quote(node)} --boot-id {quote(boot_id)}"
    taint = f"kubectl taint node {quote(node)} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
    stranded = "It is stranded until the node boots again, or you"
    outcomes = {
        Takeover.EXTERNAL: ("unknown", "The external lease store decides when it is free.", ""),
        Takeover.SELF_FENCING: (
            "by-time",
            f"It is free within {within} s, because its holder fences itself ({guarantee}).",
            "",
        ),
        Takeover.RESERVATION: (
            "preempted",
            "A node that has the LUN in [lost] reservation shuts the holder out, and takes it.",
            "",
        ),
        Takeover.AGENT_ON_DEMAND: (
            "fenced",
            "A request for it switches the node off. If it was off already, check it, and then:",
            confirm,
        ),
        Takeover.PACEMAKER: (
            "fenced",
            "It is free when Pacemaker has switched the node off. Else, once it is certainly off:",
            confirm,
        ),
        Takeover.AGENT_BY_COMMAND: ("stranded", f"{stranded} run:", f"enforcer fence run {quote(node)}"),
        Takeover.TAINT: ("stranded", f"{stranded} have seen that it is off and run:", taint),
        Takeover.BY_HAND: ("stranded", f"{stranded} have seen that it is off and run:", confirm),
    }
    return outcomes[choose_takeover(guarantee, status, has_agent=node in fencing.nodes, on_demand=fencing.on_demand)]
