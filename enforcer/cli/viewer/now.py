# SPDX-License-Identifier: GPL-2.0-or-later
"""What ``enforcer top`` shows: the daemon's state at this moment, and the latest refusals."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path

from enforcer.audit.read import reader
from enforcer.audit.read.following import follow
from enforcer.audit.read.reading import Reading
from enforcer.audit.read.unread import SAID
from enforcer.audit.read.view import Record
from enforcer.cli.doubt import doubt
from enforcer.cli.views import finding_lines
from enforcer.cli.views import liveness as views_liveness
from enforcer.cli.views.words import waiting_caller
from enforcer.frontend.control_client import Client
from enforcer.health import answers
from enforcer.model.findings import worst
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, number, text, texts

REFUSALS = 5


@dataclass(slots=True)
class Row:
    """A leased resource, or a LUN without a lease. ``holders``: node -> its mode if it lives, else its liveness."""

    resource: str
    seen_by: list[str]
    holders: dict[str, str] = field(default_factory=dict)
    since: str = ""
    use: str = ""
    dead: bool = False  # a holder does not renew its session


@dataclass(slots=True)
class Now:
    """All texts are escaped."""

    node: str = ""
    state: str = "asking enforcerd"
    nodes: dict[str, bool] = field(default_factory=dict)  # whether each lives
    rows: list[Row] = field(default_factory=list)
    waiting: list[str] = field(default_factory=list)
    refusals: list[Record] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    unread: list[str] = field(default_factory=list)  # what may hide a later refusal
    findings: list[str] = field(default_factory=list)  # they tell all that ``warnings`` do
    doubt: str = ""  # why ``rows`` may lack leases


class Looks:
    """Each look reads only what was added to the log since the last one."""

    def __init__(self, client: Client, log: Path) -> None:
        self._client = client
        self._reading = Reading()
        self._new = follow(self._reading, log, reader.ALL.by_refusal(), REFUSALS)
        self._refusals, self._unread = deque[Record](maxlen=REFUSALS), list[str]()

    def look(self) -> Now:
        """Raises EnforcerError if the daemon does not answer."""
        status, who = self._client.ask("status"), self._client.ask("who")
        try:
            self._refusals.extend(filter(None, takewhile(bool, self._new)))
        except (EnforcerError, OSError) as error:
            self._unread = [for_terminal(str(error))]
        nodes = dict[str, bool]()
        for each in mappings(who, "nodes"):
            nodes[text(each, "node")] = nodes.get(text(each, "node")) or each.get("live") is True
        found = [each for each in answers.findings(status) if worst([each])] if "findings" in status else []
        troubles = [*filter(None, [text(who, "trouble")]), *self._unread]
        warnings = [*texts(status, "warnings"), *troubles]
        oldest = self._refusals[0].when if len(self._refusals) == REFUSALS else None
        unread = [for_terminal(SAID + each.what, 1024) for each in self._reading.unread(oldest)[:REFUSALS]]
        waiting, refusals = [*_waiting(status)], [*self._refusals]
        now = Now(text(status, "node"), _state(status), nodes, _rows(who), waiting, refusals, warnings, unread)
        now.findings = [*map(finding_lines.line, found), *troubles] if found else []
        now.doubt = doubt(who)
        return now


def _state(status: Mapping[str, object]) -> str:
    store = mapping(status, "store")
    mode = f"mode {text(status, 'mode')}" if status.get("enforcing") is True else "NOT ENFORCING"
    return f"{mode}, {text(store, 'kind')} {'answers' if store.get('reachable') is True else 'DOES NOT ANSWER'}"


def _waiting(status: Mapping[str, object]) -> Iterator[str]:
    named = mappings(status, "waiting")
    yield from map(waiting_caller, named)
    yield from ["a caller"] * (number(mapping(status, "counters"), "waiting") - len(named))


def _rows(who: Mapping[str, object]) -> list[Row]:
    seen: dict[str, set[str]] = {}
    for node in mappings(who, "nodes"):
        for lun in texts(node, "luns"):
            seen.setdefault(lun, set()).add(text(node, "node"))
    rows: dict[str, Row] = {}
    for lease in mappings(who, "leases"):
        resource, facts, liveness = text(lease, "resource"), mapping(lease, "facts"), views_liveness.liveness(lease)
        row = rows.setdefault(resource, Row(resource, sorted(seen.get(resource.partition("/")[0], ()))))
        row.holders[text(mapping(lease, "holder"), "node")] = (
            text(lease, "mode") if liveness == "live" else liveness.upper()
        )
        row.since, row.use = text(lease, "since"), text(facts, "target") or text(facts, "comm")
        row.dead = row.dead or liveness != "live"
    leased = {resource.partition("/")[0] for resource in rows}
    return [*rows.values(), *(Row(lun, sorted(nodes)) for lun, nodes in seen.items() if lun not in leased)]
