# SPDX-License-Identifier: GPL-2.0-or-later
"""The first line of ``status``: this node's protection, and its most urgent finding.

Only a line that begins with "Protected" promises anything. Each line fits into 80 columns.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from enforcer.health import answers
from enforcer.linux.switch import is_off
from enforcer.model.default_paths import DETACHED
from enforcer.model.findings import CODES, Finding, Severity, StatusHeadline
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, number, text
from enforcer.util.plural import counted

_STYLES = {
    StatusHeadline.PROTECTED: "green",
    StatusHeadline.NOT_PROTECTED: "bold red",
    StatusHeadline.AT_RISK: "bold red",
}
_SEVERE_VERDICTS = (StatusHeadline.NOT_PROTECTED, StatusHeadline.AT_RISK)
_PROBLEM_VERDICTS = (StatusHeadline.HERE, StatusHeadline.BUT)
_COLUMNS = 80


@dataclass(frozen=True, slots=True)
class Headline:
    """A verdict, and the clause that explains it. Neither holds text from the daemon."""

    verdict: StatusHeadline
    clause: str
    more: int = 0  # further codes
    accepted: bool = False
    code: str = ""  # of the finding that gave the clause
    is_joined: bool = False  # the verdict is of another finding than the clause

    def __str__(self) -> str:
        joint = ", and" if self.is_joined else "" if self.verdict in _PROBLEM_VERDICTS else ":"
        line = f"{self.verdict}{joint} {self.clause}"
        tail = f" (+{self.more} more)" if self.more else " (accepted)" if self.accepted else ""
        return line + tail if len(line + tail) <= _COLUMNS else line

    @property
    def style(self) -> str:
        """Its colour in a terminal."""
        return _STYLES.get(self.verdict, "bold yellow")


_UNKNOWN_CODE = Headline(StatusHeadline.UNKNOWN, "enforcerd has a newer finding")


def node_headline(status: Mapping[str, object]) -> Headline:
    """Make the headline for the daemon's answer to ``status``."""
    guarded = mapping(status, "guarded")
    enforced = number(guarded, "enforce")
    well = Headline(
        StatusHeadline.PROTECTED, f"the gate guards {counted(enforced, 'device')}, and nothing needs attention"
    )
    # usual where disks come only with their use, but a rule may also be wrong
    idle = Headline(StatusHeadline.IDLE, "the gate is in force, but no rule guards a disk that is attached now")
    audited = f"the policy only records for {counted(number(guarded, 'audit'), 'device')} (mode audit)"
    return _from_findings(answers.findings(status), well if enforced else idle, {"partly-audit": audited})


def cluster_headline(cluster: Mapping[str, object]) -> Headline:
    """Make the headline for the answer to ``cluster-status``.

    The clauses of the codes are about one node, so this one counts nodes.
    """
    nodes = mappings(cluster, "nodes")
    counts = Counter(text(node, "health") for node in nodes)
    shown = Counter(
        text(node, "health") if node.get("live") is not False else "silent" for node in nodes
    )  # as the rows
    states = ", ".join(f"{shown[x]} {x}" for x in ("critical", "warning", "silent", "unknown", "ok") if shown[x])
    idle = not any(number(mapping(node, "guarded"), "enforce") for node in nodes)
    first = _from_findings(
        answers.findings(cluster), Headline(StatusHeadline.IDLE if idle else StatusHeadline.PROTECTED, ""), {}
    )
    if cluster.get("trouble"):
        unknown = Headline(StatusHeadline.UNKNOWN, "the store does not answer, so the other nodes are not known")
        return first if first.verdict in _SEVERE_VERDICTS else unknown
    verdict = first.verdict
    if verdict == StatusHeadline.HERE or (
        counts["unknown"] and verdict in (StatusHeadline.PROTECTED, StatusHeadline.BUT)
    ):
        verdict = StatusHeadline.UNKNOWN
    if first.code == "stranded":
        return Headline(first.verdict, f"{first.clause} ({counted(len(nodes), 'node')})", is_joined=first.is_joined)
    lead = "not all is well in " if verdict == StatusHeadline.BUT else ""
    return Headline(verdict, f"{lead}{counted(len(nodes), 'node')} ({states})")


def _from_findings(found: Sequence[Finding], fallback: Headline, clauses: Mapping[str, str]) -> Headline:
    """Make the headline for the most urgent finding, or return ``fallback``.

    Of the accepted findings, only non-critical ones that leave the node protected are left out.
    """
    lines: dict[str, Headline] = {}
    for each in sorted(found, key=lambda each: each.accepted):
        known = CODES.get(each.code)
        line = Headline(known.verdict, known.clause) if known else _UNKNOWN_CODE
        line = replace(line, clause=clauses.get(each.code, line.clause), code=each.code)
        if not (each.accepted and line.verdict == StatusHeadline.BUT and each.severity is not Severity.CRITICAL):
            lines.setdefault(each.code, replace(line, accepted=each.accepted))
    severe = [line for line in lines.values() if line.verdict in _SEVERE_VERDICTS]
    problems = sorted(
        (x for x in lines.values() if x.verdict in _PROBLEM_VERDICTS), key=lambda x: x.verdict != StatusHeadline.HERE
    )
    # A stranded disk is an outage, so it gives the clause. The verdict is still the worst one.
    outage = lines.get("stranded") if "two-writers" not in lines else None
    if severe:
        first = replace(outage, verdict=severe[0].verdict, is_joined=True) if outage else severe[0]
        return replace(first, more=len(severe) + len(problems) - 1)
    limits = (line for line in lines.values() if line.verdict not in _PROBLEM_VERDICTS)
    limit = next(limits, None if fallback.verdict == StatusHeadline.PROTECTED else fallback)
    if not problems:
        return limit or fallback
    return replace(
        outage or problems[0],
        verdict=(limit or problems[0]).verdict,
        is_joined=limit is not None,
        more=len(problems) - 1,
    )


def without_daemon() -> Headline:
    """Make the headline for a node whose daemon does not answer, from the pins of its gate."""
    from enforcer import settings

    try:
        Path(settings.paths_for_repair().bpffs).stat()
    except FileNotFoundError:
        if is_off():
            return Headline(StatusHeadline.NOT_PROTECTED, "no gate is loaded, because enforcer off has switched it off")
        return Headline(StatusHeadline.NOT_PROTECTED, "enforcerd does not answer, and no gate is loaded")
    except OSError:
        return Headline(StatusHeadline.UNKNOWN, "enforcerd does not answer, and only root can look for the gate")
    except EnforcerError:
        return Headline(StatusHeadline.UNKNOWN, "enforcerd does not answer, and the settings cannot be read")
    return Headline(StatusHeadline.GATE_ONLY, "enforcerd does not answer, so the loaded gate gets no new lease")


def detached_disks(first: Headline) -> str:
    """Return the disks that ``enforcerd --detach`` has named, if the node is still without a gate."""
    from enforcer import settings

    if first.verdict != StatusHeadline.NOT_PROTECTED:
        return ""
    try:
        return for_terminal(Path(settings.paths_for_repair().run_dir, DETACHED).read_text().strip(), 2048)
    except (OSError, ValueError, EnforcerError):
        return ""
