# SPDX-License-Identifier: GPL-2.0-or-later
"""The site of ``make site``, and its search in Chromium."""

from __future__ import annotations

import html
import json
import re

import pytest
from lab_findings import findings, first_line

from enforcer.cli.views import finding_lines
from enforcer.model.findings import CODES
from tools.lab import browser
from tools.site.build import build

# From the logs of guests, the recorded day and the samples of releases, with the place that explains each.
MESSAGES = {
    "enforcer: /dev/sda1 is in use on node-1 since 12:27, taken by mount; not mounted (EBUSY). "
    "Event E-9de5c7-8: enforcer explain E-9de5c7-8": "messages.html#is-in-use-on",
    "enforcer: /dev/sdc: vg is active on node-1; not opened (EBUSY). "
    "Event E-4b99c3-4: enforcer explain E-4b99c3-4": "pacemaker.html#refusals",
    "in use on node-1 since 2027-01-02T01:57:03Z; the lease was taken by mount": "messages.html#is-in-use-on",
    "mount: /san: fsconfig() failed: /dev/sda1: Can't open blockdev.": "messages.html#refusals",
    "no rule matches, and node-1 sees it too": "messages.html#no-rule-matches",
    "rule no-9p refuses it": "messages.html#rule-name",
    "stranded: node-2 (boot id cebdaddd-1e9d-4f28-a202-02f81902c459) "
    "is gone but may still write": "runbook.html#a-dead-node",
    "wwn-0x5000c50015ea71ad is re-adopted with token 10": "messages.html#notes",
    "this command was refused before, so what it has read of the group may be out of date": "volumes.html#refusals",
    "the partition table of sda cannot be read: sda has not answered in time (partx --update /dev/sda); "
    "waited 8.3 s for the partition table of sda": "messages.html#has-not-answered",
    "enforcer: warning: the store sqlite refuses wwn-0x60014055a00000000000000000000001 "
    "unless a resource of Pacemaker uses it": "messages.html#no-lease-store",
    "node-2 (version 0.2.0) has not reported its state, "
    "and may write unasked to wwn-0x5000c500a0000000": "findings.html#peer-unknown",
    "enforcer-keeper does not run": "findings.html#keeper-down",
    "rule users: leaves mount, swap, dm-load of its devices to later rules and defaults": "policy.html#warnings",
}
# The first lines of status that name no finding.
FIRST_LINES = {
    "no gate is loaded": "messages.html#no-gate-is-loaded",
    "NOT PROTECTED: enforcerd does not answer, and no gate is loaded": "messages.html#no-gate-is-loaded",
    "NOT PROTECTED: no gate is loaded, because enforcer off has switched it off": "messages.html#no-gate-is-loaded",
    "Gate only: enforcerd does not answer, so the loaded gate gets no new lease": "messages.html#gate-only",
    "Unknown: enforcerd does not answer, and only root can look for the gate": "messages.html#unknown",
    "Unknown: enforcerd does not answer, and the settings cannot be read": "messages.html#unknown",
    first_line(status={}): "messages.html#idle",
}
WORDS = {"restore etcd": "runbook.html#restoring-etcd", "progress_timeout": "man/enforcer.toml.5.html"}
# Without its code, such a message finds the section that explains its cause.
CAUSES = {
    "two-writers": "runbook.html#split-brain-one-device-in-use-on-two-nodes",
    "unleased-use": "messages.html#the-lease-store-did-not-answer",
    "reservation-missing": "messages.html#reservations",
    "store-unreachable": "messages.html#etcd",
    "lease-kept": "messages.html#why-a-lease-is-kept",
}
SEARCH = """<script>onload = () => document.body.textContent = JSON.stringify(%s.map(text => {
  const page = frames[0].document;
  Object.assign(page.getElementById("query"), {value: text}).dispatchEvent(new Event("input"));
  return Array.from(page.querySelectorAll("#hits a"), link => link.getAttribute("href")).slice(0, 3);
}))</script>"""
# In sight is what a click would hit: it is in the window, and nothing covers it.
SCROLL = """<script>onload = () => setTimeout(() => {
  const view = frames[0], page = view.document, menu = page.querySelector(".wy-side-scroll");
  const inSight = each => {
    const {left, right, top, bottom} = each.getBoundingClientRect();
    return [top + 2, bottom - 2].every(y => each.contains(page.elementFromPoint((left + right) / 2, y)));
  };
  const seen = {};
  const look = step => seen[step] = [...page.querySelectorAll("input[name=q]")].filter(inSight)[0]?.form.action;
  look("opened");
  const heading = page.getElementById("stranded");
  heading.scrollIntoView();
  look("at a heading");
  const uncovered = inSight(heading);
  view.scrollTo(0, 1e6);
  look("at the end");
  const button = page.querySelector(".wy-nav-top i");
  if (inSight(button)) button.click();
  menu.scrollTo(0, 1e6);
  look("at the end of the menu");
  const scrolled = menu.scrollTop > 300 && inSight([...menu.querySelectorAll("a")].at(-1));
  document.body.textContent = JSON.stringify({seen, uncovered, scrolled});
}, 1000)</script>"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    build(place := tmp_path_factory.mktemp("site"))
    return place


def result_of(script, frame, place):
    (around := place / "around.html").write_text(script + frame)
    shown = browser.run(around, "--dump-dom", "--virtual-time-budget=2000")  # the theme starts by timers
    return json.loads(html.unescape(re.search(r"<body>(.*)</body>", shown, re.S)[1]))


def first_hits(site, place, texts):
    hits = result_of(SEARCH % json.dumps(texts), browser.frame(site / "search.html", 1280, 800), place)
    return dict(zip(texts, hits, strict=True))


@pytest.mark.parametrize(("width", "height"), [(1280, 800), (360, 640)])
def test_the_search_box_stays_in_sight_and_covers_no_heading(site, tmp_path, width, height):
    found = result_of(SCROLL, browser.frame(site / "docs/findings.html", width, height), tmp_path)
    steps = ("opened", "at a heading", "at the end", "at the end of the menu")
    assert found["seen"] == dict.fromkeys(steps, (site / "search.html").as_uri())
    assert found["uncovered"] and found["scrolled"]


def test_a_pasted_message_finds_its_section_among_the_first_three_hits(site, tmp_path):
    wanted = MESSAGES | FIRST_LINES | WORDS
    hits = first_hits(site, tmp_path, [*wanted, "*:^~("])
    assert hits.pop("*:^~(") == []
    assert {text: found for text, found in hits.items() if f"docs/{wanted[text]}" not in " ".join(found)} == {}


def test_the_line_of_each_finding_finds_its_entry_first(site, tmp_path):
    wanted = {f"! {finding_lines.line(each)}": each.code for each in findings()}
    assert {*wanted.values()} == {*CODES}, "lab_findings.py needs a finding of each code"
    wanted |= {"! sda1 is mounted here [unleased-use, accepted]": "unleased-use", "no-session": "no-session"}
    hits = first_hits(site, tmp_path, [*wanted])
    assert {text: found for text, found in hits.items() if found[:1] != [f"docs/findings.html#{wanted[text]}"]} == {}


def test_the_first_line_of_status_finds_the_entry_of_its_finding(site, tmp_path):
    wanted = {first_line(each): each.code for each in findings()}
    hits = first_hits(site, tmp_path, [*wanted])
    assert {text: found for text, found in hits.items() if f"docs/findings.html#{wanted[text]}" not in found} == {}


def test_a_message_without_its_code_finds_its_entry_or_its_cause(site, tmp_path):
    wanted = {each.message: CAUSES.get(each.code, f"findings.html#{each.code}") for each in findings()}
    hits = first_hits(site, tmp_path, [*wanted])
    assert {text: found for text, found in hits.items() if f"docs/{wanted[text]}" not in found} == {}


def test_all_that_a_page_loads_or_links_to_is_in_the_site(site):
    pages = set(site.rglob("*.html")) - {site / "404.html"}  # only a web server shows that one
    assert site / "docs/man/enforcer.8.html" in pages
    for page in pages:
        for tag, address in set(re.findall(r'<(\w+) [^>]*?(?:src|href)="([^"#]+)', page.read_text())):
            assert (page.parent / address).is_file() or (tag == "a" and "://" in address), f"{page}: {address}"
