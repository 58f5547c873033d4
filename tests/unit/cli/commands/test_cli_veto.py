# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer veto clear`` waits until a mark has stood still, and fails for one that is being written."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from lab_day import fits

from enforcer.cli.commands import veto
from enforcer.cli.main import main

DEVICES = [{"dev": "8:999", "name": "sdzz", "resources": ["wwn-a"], "aliases": []}]
CLEARED = {"resources": ["wwn-a"], "cleared": True, "marks": ["its MMP block: mounted on \x1bdb9"]}
WATCHING = CLEARED | {"cleared": False, "wait_s": 10.5}


@pytest.fixture
def clear(daemon, capsys, monkeypatch):
    def run(first, second, *options):
        waited = []

        def sleep(seconds):
            waited.append(seconds)
            daemon.replies["veto-clear"] = second

        monkeypatch.setattr(veto, "time", SimpleNamespace(sleep=sleep))
        daemon.replies = {"who": {"devices": DEVICES}, "veto-clear": first}
        code = main(["veto", "clear", "sdzz", *options, "--socket", str(daemon.path)])
        return code, "".join(capsys.readouterr()), waited

    return run


def test_it_waits_for_the_watch_and_names_the_mark(clear):
    code, said, waited = clear(WATCHING, CLEARED)
    assert (code, waited) == (0, [10.5]) and "for 11 s" in said and "db9" in said and "\x1b" not in said
    fits(json.loads(clear(WATCHING, CLEARED, "--json")[1]), "veto-clear")


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_a_mark_that_has_changed_meanwhile_gives_1(clear, options):
    code, said, _ = clear(WATCHING, WATCHING, *options)
    assert code == 1 and "still being written" in said


@pytest.mark.parametrize(("cleared", "code"), [(True, 0), (False, 1)])
def test_a_record_needs_no_wait(clear, cleared, code):
    assert clear({"resources": ["wwn-a"], "cleared": cleared}, None)[::2] == (code, [])
