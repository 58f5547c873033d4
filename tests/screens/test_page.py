# SPDX-License-Identifier: GPL-2.0-or-later
"""The HTML page in Chromium. A page around it looks at what the browser has made of it."""

from __future__ import annotations

import html
import json
import re

import pytest
from lab_day import BOTH, enforcer, hostile_day

from tools.lab import browser

LOOK = """<script>onload = () => document.body.textContent = JSON.stringify(Array.from(frames, ({document: page}) => {
  const all = [...page.querySelectorAll("*")];
  return {
    tags: all.map(each => each.localName),
    attributes: all.flatMap(each => [...each.attributes].map(({name, value}) => [name, value])),
    text: page.body.textContent,
    too_wide: page.documentElement.scrollWidth > page.documentElement.clientWidth,
    paper: getComputedStyle(page.body).backgroundColor,
  };
}))</script>"""


@pytest.mark.parametrize(("width", "dark"), [(360, True), (1280, False)])
def test_it_fits_the_screen_and_no_element_or_attribute_comes_from_the_log(tmp_path, width, dark):
    pages = {tmp_path / "plain.html": BOTH, tmp_path / "hostile.html": ("--file", hostile_day(tmp_path / "log"))}
    for page, logs in pages.items():
        assert enforcer("audit", "--html", page, *logs).code == 0
    (around := tmp_path / "around.html").write_text(LOOK + "".join(browser.frame(page, width, 800) for page in pages))
    shown = browser.run(around, "--dump-dom", *[browser.DARK] * dark)
    plain, hostile = json.loads(html.unescape(re.search(r"<body>(.*)</body>", shown, re.S)[1]))
    assert "<img src=x onerror=alert(1) id=evil>" in hostile["text"]
    assert "svg" in plain["tags"] and not {"script", "link", "img"} & {*plain["tags"]}
    assert {*hostile["tags"]} <= {*plain["tags"]}
    assert dict(hostile["attributes"]).keys() <= dict(plain["attributes"]).keys() - {"src", "href"}
    assert not [value for _, value in hostile["attributes"] if "evil" in value]
    assert not plain["too_wide"] and not hostile["too_wide"]
    assert (plain["paper"] == "rgb(255, 255, 255)") is not dark
