# SPDX-License-Identifier: GPL-2.0-or-later
"""No two names of nodes, devices, rules or programs are shortened alike."""

from __future__ import annotations

import random
import re

import pytest
from lab_day import ONE, TWO, enforcer, log_of, records

from enforcer.cli.viewer import short_names
from enforcer.cli.viewer.fit import fitted, width_of
from enforcer.cli.viewer.short_names import ShortNames
from enforcer.cli.viewer.top_screen import TopScreen
from enforcer.cli.viewer.top_snapshot import TopRow, TopSnapshot

FIRST, SECOND = "db-prod-01.fra1.example.com", "db-prod-02.fra1.example.com"


def short(width, *names):
    return [*ShortNames(hosts=True).within(width, names).values()]


@pytest.fixture
def audit(tmp_path, monkeypatch):
    """Run ``audit`` at 80 columns on the day of two nodes, with long names."""
    monkeypatch.setenv("COLUMNS", "80")
    text = (ONE.read_text() + TWO.read_text()).replace("node-1", FIRST).replace("node-2", SECOND)
    (tmp_path / "log").write_text(re.sub(r'"/dev/(sd\w+)"', r'"/dev/disk/by-path/\1-fc-0x500a098-lun-0"', text))
    return lambda *words: enforcer("audit", *words, "--file", tmp_path / "log").out


def test_the_table_tells_two_nodes_of_one_domain_apart(audit):
    assert set(re.findall(r"(?m)^\d\d:\d\d:\d\d +(\S+)", shown := audit())) == {"db-prod-01", "db-prod-02"}
    assert max(map(width_of, shown.splitlines())) <= 80


@pytest.mark.parametrize("column", ["device", "what"])
def test_the_table_tells_devices_apart(audit, column):
    def cells(*words):
        lines = audit("--kind", "mount", "--columns", f"time,event,effect,{column},why,caller", *words)
        return set(re.findall(r"(?m)^\S+ +E-\S+ +\S+ +(?:mount +)?(?:ext4 |xfs |9p )?(\S+)", lines))

    assert len(cells()) == len(cells("--wide")) > 3


def test_the_tables_of_the_timeline_tell_nodes_apart(audit, monkeypatch):
    monkeypatch.setenv("COLUMNS", "60")
    shown = set(re.findall(r"(?m)^\d\d-\d\d \S+ +(db\S+)", audit("timeline")))
    assert shown - {FIRST, SECOND} == {"db-prod-01", "db-prod-02"}


def test_a_node_is_not_shortened_to_the_host_of_a_namesake_in_another_table(tmp_path, monkeypatch):
    monkeypatch.setenv("COLUMNS", "60")
    text = (ONE.read_text() + TWO.read_text()).replace("node-1", "node1.dc1.example.com")
    (tmp_path / "log").write_text(text.replace("node-2", "node1.dc2.example.com"))
    shown = enforcer("audit", "timeline", "/srv/web", "--file", tmp_path / "log").out
    assert re.findall(r"(?m)^(\S+) +all ", shown) == ["node1.dc1"]  # the only holder, in a narrow column
    assert re.search(r"node1\.dc2\.example\.com +OVERLAP", shown)


@pytest.mark.parametrize("words", [["summary"], ["--columns", "time,event,rule,caller"]], ids=["summary", "table"])
def test_rules_and_programs_that_differ_in_the_middle_are_told_apart(tmp_path, monkeypatch, words):
    monkeypatch.setenv("COLUMNS", "40")
    refusal = next(each for each in records() if each.get("effect") == "refuse")
    some = [
        refusal | {"rule": f"database-{x}-primary", "caller": refusal["caller"] | {"comm": f"backup-{x.lower()}-daily"}}
        for x in "QZ"
    ]
    shown = enforcer("audit", *words, "--file", log_of(some, tmp_path / "log")).out
    assert "database-Q-primary" not in shown and "backup-q-daily" not in shown
    assert all(letter in shown for letter in "QZqz")


@pytest.mark.parametrize("form", ["--json", "--csv", "--wide"])
def test_json_csv_and_the_wide_table_keep_whole_names(audit, form):
    assert all(FIRST in line or SECOND in line for line in audit(form).splitlines()[2:])


@pytest.mark.parametrize("count", [2, 9])
def test_top_tells_nodes_and_luns_apart(count):
    nodes = [f"db-prod-0{n}.fra1.example.com" for n in range(count)]
    rows = [TopRow(f"wwn-0x600a098038{n}04437415d4b6a59684a52", nodes, {x: "EX"}) for n, x in enumerate(nodes)]
    lines = TopScreen().lines(TopSnapshot(nodes=dict.fromkeys(nodes, True), rows=rows), 80, None)
    header, *body = (line.text.split() for line in lines[2 : 3 + count])
    assert {"db-prod-00", "db-prod-01"} <= set(header)
    assert len({line[0] for line in body}) == count
    assert count == 2 or [line[1] for line in body] == [node[:10] for node in nodes]


def test_names_that_fit_keep_their_domain():
    assert short(len(FIRST), FIRST, SECOND) == [FIRST, SECOND]


def test_namesakes_in_two_domains_keep_the_part_that_differs():
    assert short(16, FIRST, FIRST.replace("fra1", "ams1")) == ["db-prod-01.fra1", "db-prod-01.ams1"]


def test_a_domain_that_tells_no_nodes_apart_goes_before_the_host_is_cut():
    assert short(10, FIRST, "db-prod-02.example.org") == ["db-prod-01", "db-prod-02"]


def test_a_node_does_not_lose_its_domain_beside_a_namesake_without_one():
    assert short(12, "db", "db.fra1.example.com") == ["db", "db.fr…le.com"]


def test_names_that_differ_in_the_middle_keep_the_middle():
    assert short(9, "storage-rack-a-primary", "storage-rack-b-primary") == ["…ack-a-p…", "…ack-b-p…"]


def test_the_end_of_an_ip_address_is_no_domain():
    assert short(9, "10.101.200.11", "10.102.200.11") == ["10.101.2…", "10.102.2…"]


def test_wide_characters_take_two_cells():
    names = short(9, "数据库生产一号服务器节点", "数据库生产二号服务器节点")
    assert " " not in "".join(names)
    assert "一" in names[0] and "二" in names[1] and max(map(width_of, names)) <= 9


def test_names_that_cannot_be_told_apart_in_the_width_get_more():
    assert short(2, "left-1-right", "left-2-right") == ["…1…", "…2…"]


def test_a_later_name_does_not_get_the_short_form_of_an_earlier_one():
    names, other = ShortNames(hosts=True), FIRST.replace("fra1", "ams1")
    assert names.within(16, [FIRST]) == {FIRST: "db-prod-01"}
    assert names.within(16, [other, FIRST]) == {other: "db-prod-01.ams1", FIRST: "db-prod-01.fra1"}


def test_a_batch_costs_the_same_however_many_came_before(monkeypatch):
    cuts = []
    monkeypatch.setattr(short_names, "fitted", lambda *given, **how: cuts.append(1) or fitted(*given, **how))
    names = ShortNames()
    for number in range(2000):
        names.within(16, [f"/dev/disk/by-id/{number:04}-the-same-end"])
    assert len(cuts) < 10 * 2000


def test_no_two_random_names_are_ever_shortened_alike():
    chance = random.Random(80)
    pieces = ["db", "-prod-", "1", "2", ".", ".example.com", "漢", "字", "…", ":", "10.0."]
    for _ in range(500):
        names, owners = ShortNames(hosts=chance.random() < 0.5), {}
        for _ in range(4):
            batch = {"".join(chance.choices(pieces, k=chance.randint(1, 7))): None for _ in range(8)}
            shown = names.within(chance.randint(1, 20), batch)
            assert len(set(shown.values())) == len(batch)
            assert all(text == name or owners.setdefault(text, name) == name for name, text in shown.items())
