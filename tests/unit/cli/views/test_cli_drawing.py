# SPDX-License-Identifier: GPL-2.0-or-later
"""Tables and colours: they fit the terminal, and no name gets through them unescaped."""

from __future__ import annotations

import io
import json

import pytest
from audit_samples import ALL, hostile, hostile_record, record
from cli_samples import LEASE, STATUS, WHO
from hypothesis import HealthCheck, given, settings

from enforcer.audit.read.view import AuditRecord
from enforcer.cli.viewer.columns import default_columns
from enforcer.cli.viewer.table import AuditTable
from enforcer.cli.views import record_text, render, status_screen, who_tables
from enforcer.frontend.output import Output
from enforcer.util.escape import to_json


def status_lines(status, who=WHO, verbose=False):
    return status_screen.render(status, who, verbose=verbose, counters=False)


def table(rows: list[AuditRecord], width: int) -> object:
    return AuditTable(default_columns(width, nodes=False), width).render(rows)


def drawn(*things: object, width: int = 100) -> str:
    stream = io.StringIO()
    Output(stream, width=width).draw(*things)
    return stream.getvalue()


@pytest.mark.parametrize("width", [60, 80, 100, 200])
def test_the_audit_table_fits_the_terminal(width: int) -> None:
    rows = [AuditRecord.from_json(record(verdict)) for verdict in ALL]
    text = drawn(table(rows, width), width=width)
    assert all(len(line) <= max(width, 80) for line in text.splitlines())


def test_the_notes_of_a_self_test_take_one_row_unless_the_table_is_wide() -> None:
    def notes(kind: str) -> list[AuditRecord]:
        return [AuditRecord.from_json({"time": "2027-01-09T17:04:11Z", "kind": kind, "reason": "refused"})] * 21

    text = drawn(table(notes("selftest") + notes("hold"), 80))
    assert (text.count("selftest: refused"), text.count("hold: refused")) == (1, 21) and "and 20 more" in text
    wide = AuditTable(default_columns(80, nodes=False), None).render(notes("selftest"))
    assert drawn(wide).count("selftest: refused") == 21


def test_the_cluster_manager_has_a_line_where_there_is_one() -> None:
    line = "pacemaker: quorate (3 of 3 votes)"
    assert line in drawn(*status_lines(STATUS)) and line in drawn(*who_tables.render(WHO))
    none = {"cluster": {"view": "none", "quorum": "none", "detail": line}}
    assert line not in drawn(*status_lines(STATUS | none), *who_tables.render(WHO | none))


def test_names_that_no_disk_has_are_shown_where_there_are_any() -> None:
    line = "disks named in the settings: db (/etc/enforcer/enforcer.toml:12)"
    assert line in drawn(*status_lines(STATUS | {"names_without_disk": ["db (/etc/enforcer/enforcer.toml:12)"]}))
    assert "not here" not in drawn(*status_lines(STATUS | {"names_without_disk": []}))


def test_colour_is_for_terminals_and_not_where_it_is_unwanted(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    row = AuditRecord.from_json(record(ALL[0]))
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.delenv("NO_COLOR", raising=False)
    coloured = Terminal()
    Output(coloured, width=100).draw(table([row], 100))
    assert "\x1b[1;31mREFUSE" in coloured.getvalue()
    monkeypatch.setenv("NO_COLOR", "1")
    plain = Terminal()
    Output(plain, width=100).draw(table([row], 100))
    assert "31m" not in plain.getvalue()


@settings(max_examples=15, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(hostile)
def test_no_renderer_lets_a_hostile_name_through(name: str) -> None:
    rows = [
        AuditRecord.from_json(json.loads(to_json({**hostile_record(name, verdict), "why": name}))) for verdict in ALL
    ]
    device = {**dict.fromkeys(WHO["devices"][0], name), "resources": [name], "seen_by": [name]}
    lease = {
        **dict.fromkeys(LEASE, name),
        "holder": {"node": name, "boot_id": name},
        "facts": {"fstype": name},
    }
    stranded = {**lease, "liveness": "stranded"}
    node = {"node": name, "boot_id": name, "live": True, "policy_digest": name, "luns": [name]}
    who = {"leases": [lease, stranded], "devices": [device], "nodes": [node], "disagreements": [name]}
    who["cluster"] = {"view": name, "quorum": name, "detail": name}
    status = {
        **dict.fromkeys(STATUS, name), "warnings": [name], "counters": {name: name},
        "store": {"kind": name, "reachable": False, "detail": name, "ttl_s": name},
        "kernel": {"programs": [name], "misses": name, "drops": {name: name}},
        "keeper": {"deadline_in_s": name}, "cluster": who["cluster"],
    }  # grouped by meaning  # fmt: skip
    things = [
        table(rows, 100),
        *(thing for row in rows for thing in render.explanation(record_text.explain(row), row.effect)),
        *who_tables.render(who),
        *status_lines(status, who, verbose=True),
        render.plain_table(("a",), [(name,)], {}),
    ]
    text = drawn(*things, width=100)
    assert all(char.isprintable() or char == "\n" for char in text)
