# SPDX-License-Identifier: GPL-2.0-or-later
"""The data of ``enforcer top``: the daemon's current state, and the latest refusals."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path

from enforcer.audit.read import reader
from enforcer.audit.read.following import follow
from enforcer.audit.read.log_reader import LogReader
from enforcer.audit.read.unread import NOT_READ_PREFIX
from enforcer.audit.read.view import AuditRecord
from enforcer.cli.uncertainty import uncertainty_reason
from enforcer.cli.views import finding_lines
from enforcer.cli.views import liveness as views_liveness
from enforcer.cli.views.record_text import waiting_caller
from enforcer.frontend.control_client import ControlClient
from enforcer.health import answers
from enforcer.model.findings import worst_severity
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, number, text, texts

MAX_REFUSALS = 5


@dataclass(slots=True)
class TopRow:
    """A leased resource, or a LUN without a lease.

    ``holders`` maps each node to its mode if it is alive, and otherwise to its liveness.
    """

    resource: str
    seen_by: list[str]
    holders: dict[str, str] = field(default_factory=dict)
    since: str = ""
    use: str = ""
    dead: bool = False  # a holder does not renew its session


@dataclass(slots=True)
class TopSnapshot:
    """The state that ``top`` shows at one moment. All texts are escaped."""

    node: str = ""
    state: str = "asking enforcerd"
    nodes: dict[str, bool] = field(default_factory=dict)  # whether each lives
    rows: list[TopRow] = field(default_factory=list)
    waiting: list[str] = field(default_factory=list)
    refusals: list[AuditRecord] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    unread: list[str] = field(default_factory=list)  # what may hide a later refusal
    findings: list[str] = field(default_factory=list)  # they report all that ``warnings`` do
    doubt: str = ""  # why ``rows`` may lack leases


class TopPoller:
    """Polls the daemon and the log. Each poll reads only what was added to the log since the last."""

    def __init__(self, client: ControlClient, log: Path) -> None:
        self._client = client
        self._reading = LogReader()
        self._new = follow(self._reading, log, reader.ALL.by_refusal(), MAX_REFUSALS)
        self._refusals, self._unread = deque[AuditRecord](maxlen=MAX_REFUSALS), list[str]()

    def poll(self) -> TopSnapshot:
        """Return a new snapshot. Raises EnforcerError if the daemon does not answer."""
        status, who = self._client.ask("status"), self._client.ask("who")
        try:
            self._refusals.extend(filter(None, takewhile(bool, self._new)))
        except (EnforcerError, OSError) as error:
            self._unread = [for_terminal(str(error))]
        nodes = dict[str, bool]()
        for each in mappings(who, "nodes"):
            nodes[text(each, "node")] = nodes.get(text(each, "node")) or each.get("live") is True
        found = [each for each in answers.findings(status) if worst_severity([each])]
        errors = [*filter(None, [text(who, "trouble")]), *self._unread]
        warnings = [*texts(status, "warnings"), *errors]
        oldest = self._refusals[0].when if len(self._refusals) == MAX_REFUSALS else None
        unread = [
            for_terminal(NOT_READ_PREFIX + each.what, 1024) for each in self._reading.unread(oldest)[:MAX_REFUSALS]
        ]
        waiting, refusals = [*_waiting(status)], [*self._refusals]
        snapshot = TopSnapshot(
            text(status, "node"), _state(status), nodes, _rows(who), waiting, refusals, warnings, unread
        )
        snapshot.findings = [*map(finding_lines.line, found), *errors] if found else []
        snapshot.doubt = uncertainty_reason(who)
        return snapshot


def _state(status: Mapping[str, object]) -> str:
    store = mapping(status, "store")
    mode = f"mode {text(status, 'mode')}" if status.get("enforcing") is True else "NOT ENFORCING"
    return f"{mode}, {text(store, 'kind')} {'answers' if store.get('reachable') is True else 'DOES NOT ANSWER'}"


def _waiting(status: Mapping[str, object]) -> Iterator[str]:
    named = mappings(status, "waiting")
    yield from map(waiting_caller, named)
    yield from ["a caller"] * (number(mapping(status, "counters"), "waiting") - len(named))


def _rows(who: Mapping[str, object]) -> list[TopRow]:
    seen: dict[str, set[str]] = {}
    for node in mappings(who, "nodes"):
        for lun in texts(node, "luns"):
            seen.setdefault(lun, set()).add(text(node, "node"))
    rows: dict[str, TopRow] = {}
    for lease in mappings(who, "leases"):
        resource, facts, liveness = text(lease, "resource"), mapping(lease, "facts"), views_liveness.liveness(lease)
        row = rows.setdefault(resource, TopRow(resource, sorted(seen.get(resource.partition("/")[0], ()))))
        row.holders[text(mapping(lease, "holder"), "node")] = (
            text(lease, "mode") if liveness == "live" else liveness.upper()
        )
        row.since, row.use = text(lease, "since"), text(facts, "target") or text(facts, "comm")
        row.dead = row.dead or liveness != "live"
    leased = {resource.partition("/")[0] for resource in rows}
    return [*rows.values(), *(TopRow(lun, sorted(nodes)) for lun, nodes in seen.items() if lun not in leased)]
