# SPDX-License-Identifier: GPL-2.0-or-later
"""The HTML page in Chromium. A page around it looks at what the browser has made of it."""

from __future__ import annotations

import html
import json
import re

import pytest
from lab_day import BOTH, enforcer, hostile_day, records

from tools.lab import browser

LOOK = """<script>onload = () => document.body.textContent = JSON.stringify(Array.from(frames, ({document: page}) => {
  const all = [...page.querySelectorAll("*")];
  const shown = (...labels) => {
    for (const label of page.querySelectorAll("label")) if (labels.includes(label.textContent)) label.click();
    const visible = query => [...page.querySelectorAll(query)].filter(each => each.getClientRects().length);
    return {
      rows: visible("body > table:last-of-type tbody tr").map(row => [1, 2].map(at => row.cells[at].textContent)),
      lanes: visible("figure > span").map(each => each.textContent),
    };
  };
  return {
    filtered: [shown("node-2"), shown("refuse"), shown("all")],
    tags: all.map(each => each.localName),
    attributes: all.flatMap(each => [...each.attributes].map(({name, value}) => [name, value])),
    text: page.body.textContent,
    too_wide: page.documentElement.scrollWidth > page.documentElement.clientWidth,
    paper: getComputedStyle(page.body).backgroundColor,
    fills: Object.fromEntries([...page.querySelectorAll(".legend rect")].map(
      each => [each.getAttribute("class"), getComputedStyle(each).fill])),
    labels: [...page.querySelector(".ticks").querySelectorAll("text")].map(each => each.getBoundingClientRect())
      .filter(box => box.width).map(box => [box.left, box.right]),
  };
}))</script>"""


def luminance(colour):
    """As WCAG 2 defines it, of ``rgb(1, 2, 3)``."""
    parts = (int(each) / 255 for each in re.findall(r"\d+", colour))
    linear = (x / 12.92 if x <= 0.04045 else ((x + 0.055) / 1.055) ** 2.4 for x in parts)
    return sum(weight * x for weight, x in zip((0.2126, 0.7152, 0.0722), linear, strict=True))


@pytest.mark.parametrize(("width", "dark"), [(360, True), (1280, False)])
def test_it_fits_the_screen_and_filters_and_no_element_or_attribute_comes_from_the_log(tmp_path, width, dark):
    pages = {tmp_path / "plain.html": BOTH, tmp_path / "hostile.html": ("--file", hostile_day(tmp_path / "log"))}
    for page, logs in pages.items():
        assert enforcer("audit", "--html", page, *logs).code == 0
    (around := tmp_path / "around.html").write_text(LOOK + "".join(browser.frame(page, width, 800) for page in pages))
    shown = browser.run(around, "--dump-dom", *[browser.DARK] * dark)
    plain, hostile = json.loads(html.unescape(re.search(r"<body>(.*)</body>", shown, re.S)[1]))
    assert "<img src=x onerror=alert(1) id=evil>" in hostile["text"]
    assert "svg" in plain["tags"] and not {"script", "link", "img"} & {*plain["tags"]}
    assert {*hostile["tags"]} <= {*plain["tags"]}
    assert dict(hostile["attributes"]).keys() <= dict(plain["attributes"]).keys() - {"src"}
    links = [value for name, value in hostile["attributes"] if name == "href"]
    assert links and {*links} <= {f"#{value}" for name, value in hostile["attributes"] if name == "id"}
    assert not [value for _, value in hostile["attributes"] if "evil" in value]
    of_node, refused, every = plain["filtered"]
    assert len(every["rows"]) == len(records())
    assert of_node["rows"] == [row for row in every["rows"] if row[0] == "node-2"]
    assert of_node["lanes"] == [name for name in every["lanes"] if name.endswith("node-2")] != []
    assert refused["rows"] == 3 * [["node-2", "refuse"]]
    assert not plain["too_wide"] and not hostile["too_wide"]
    assert (plain["paper"] == "rgb(255, 255, 255)") is not dark
    edges = [edge for label in plain["labels"] for edge in label]
    assert len(edges) >= 4 and edges == sorted(edges) and edges[-1] <= width
    darker, lighter = sorted(luminance(plain["fills"][mark]) for mark in ("refused", "two-nodes"))
    assert (lighter + 0.05) / (darker + 0.05) > 2.5, "they differ for somebody who sees no hues"
