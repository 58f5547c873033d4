# SPDX-License-Identifier: GPL-2.0-or-later
"""The settings, commands and times of "Choosing a set-up" and "Takeover" are those of the product."""

from __future__ import annotations

import re
import shlex
import textwrap
import xml.etree.ElementTree as ElementTree
from pathlib import Path

import pytest

from enforcer import settings
from enforcer.cli.arguments import parser
from enforcer.install.kubernetes.files import TIMES
from enforcer.install.pair.settings_file import IO_TIMEOUT_S, pair_values
from enforcer.model.deadlines import ROUND_S, SECOND_NS
from enforcer.node.session import SLACK_S
from enforcer.stores.sanlock.client import WATCHDOG_FIRE_S
from enforcer.stores.sanlock.standstill import STILL_TIMEOUTS
from tests.unit.lab_day import ROOT, answer
from tools.lab.systems import page

NAMES = ("choosing.md", "takeover.md", "reservations.md", "sanlock.md")
PAGES = {name: (ROOT / "docs" / name).read_text() for name in NAMES}
TAKEOVER = PAGES["takeover.md"] + PAGES["reservations.md"] + PAGES["sanlock.md"]
DRILLS = (ROOT / "docs/drills.md").read_text()


def blocks(text: str) -> list[str]:
    """The settings in a text, also those inside a list."""
    return [textwrap.dedent(block) for block in re.findall(r"^ *```toml\n(.*?)^ *```", text, re.M | re.S)]


def whole(block: str) -> str:
    """A block for a takeover goes below the one ``[store]`` that "Takeover" shows."""
    return blocks(TAKEOVER)[0] + block if block.startswith(("[lost]", "[fencing]")) else block


def settings_of(heading: str) -> settings.Settings:
    """The last settings below a heading of "Takeover"."""
    return settings.parse(whole(blocks(page.part(TAKEOVER, heading))[-1]))


@pytest.mark.parametrize("name", PAGES)
def test_every_block_of_settings_passes_config_check_without_a_warning(name: str, tmp_path: Path) -> None:
    kinds = re.findall(r"^ *```(.*)", PAGES[name], re.M)[::2]
    assert "toml" in kinds and set(kinds) <= {"toml", "console"}, "settings in another kind of block stay unchecked"
    file = tmp_path / "enforcer.toml"
    file.touch(0o644)
    for block in map(whole, blocks(PAGES[name])):
        for text in (block, re.sub(r"^# (?=\w+ *= )", "", block, flags=re.M)):  # also with its optional lines
            file.write_text(text)
            said = answer("config", "check", file)
            assert (said["errors"], said["warnings"]) == ([], []), text


def test_every_takeover_method_has_settings_a_time_a_danger_and_a_drill() -> None:
    ways = [way for way in TAKEOVER.split("\n## ") if re.match("By (?!reservation)|Takeover by|sanlock", way)]
    assert ways
    for way in ways:
        assert all(part in way for part in ("**Settings.**", "**Time.**", "**Danger.**", "(drills.md#drill-")), way


@pytest.mark.parametrize("heading", re.findall(r"^(?:###|## Drill:) .*", DRILLS, re.M))
def test_a_drill_can_be_read_and_its_enforcer_commands_exist(heading: str) -> None:
    commands = page.steps(page.part(DRILLS, heading), "drills.md")
    assert commands
    for command in commands:
        for arguments in re.findall(r"\benforcer ([^|;]+)", command.text):
            parser().parse_args(shlex.split(arguments))


def test_a_part_of_a_page_ends_at_the_next_heading_and_keeps_its_line_numbers() -> None:
    assert page.part("## A\na\n## B\n# ls\n### C\nc", "## B") == "\n\n\n# ls"
    with pytest.raises(page.PageError, match="'## D' once"):
        page.part("## A", "## D")


@pytest.mark.parametrize(
    ("heading", "row"),
    [("## By self-fencing with a cut", "[cut]"), ("## By self-fencing with a watchdog", "[watchdog]")],
)
def test_the_times_of_cut_and_watchdog_follow_from_their_settings(heading: str, row: str) -> None:
    deadlines = settings_of(heading).deadlines()
    (line,) = (line for line in TAKEOVER.splitlines() if line.startswith(f"| {row}"))
    assert f"| {deadlines.worst_takeover_s(SLACK_S, ROUND_S):.1f} s at most |" in line
    assert f" after {deadlines.stop_ns(0) // SECOND_NS} s: the 30 s of `ttl`" in page.part(TAKEOVER, heading)


def test_the_other_times_follow_from_the_defaults() -> None:
    store = settings.StoreSettings()
    default_s = int(store.io_timeout_s)
    for said in (
        f"`ttl`, which is {store.ttl_s:g} s.",
        f"`ttl`, which is {TIMES['ttl'].removesuffix('s')} s here",
        f"{STILL_TIMEOUTS * IO_TIMEOUT_S} s with these settings, and {STILL_TIMEOUTS * default_s} s by default",
        f"{8 * default_s + WATCHDOG_FIRE_S} s by default, and {8 * IO_TIMEOUT_S + WATCHDOG_FIRE_S} s after",
    ):
        assert said in TAKEOVER


def test_the_settings_for_sanlock_are_those_that_setup_writes() -> None:
    shown = settings_of("## Takeover by reservation")
    written = pair_values(shown.store.device, 1, shown.lost.reservation)
    assert {(section, key): shown.as_dict()[section][key] for section, key in written} == written


def test_the_drawing_names_its_parts_and_has_a_background_of_its_own() -> None:
    drawing = ElementTree.parse(ROOT / "docs/pictures/set-up.svg").getroot()
    assert {"node-1", "node-2", "lease store", "LUN"} <= set(drawing.itertext())
    background = drawing.find("{*}rect")
    assert float(background.get("width")) >= float(drawing.get("width")) - 1 and background.get("fill") != "none"
