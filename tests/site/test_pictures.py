# SPDX-License-Identifier: GPL-2.0-or-later
"""The pictures of the manual show the output of this version."""

from __future__ import annotations

import time
from xml.etree import ElementTree

import pytest

from enforcer import __version__
from tools.draw.__main__ import Recorded, terminals


@pytest.fixture
def in_utc():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "UTC")
        time.tzset()
        yield
    time.tzset()


def text_of(svg):
    """Without the styles and shapes, which change with the version of rich."""
    return "".join(each.text or "" for each in ElementTree.parse(svg).iterfind(".//{*}text"))


def test_each_terminal_shows_what_the_commands_print_now(tmp_path, in_utc):
    for file, picture in terminals():
        picture.save(now := tmp_path / file.name)
        assert text_of(file) == text_of(now) != "", f"{file.name} is outdated: python -m tools.draw"


def test_the_day_was_recorded_by_this_minor_version():
    recorded = Recorded().ask("status").get("version", "")
    assert recorded.split(".")[:2] == __version__.split(".")[:2], "python -m tools.lab.day && python -m tools.draw"
