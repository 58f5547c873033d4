# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.draw``: the pictures of the README and the manual, from records that nodes have written.

What is drawn is what the product itself prints. Only the commands before it are typed here. rich asks for a font from
the network in its drawings; that is taken out, so that a picture shows the same without one.
"""

from __future__ import annotations

import importlib
import io
import json
import os
import re
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from rich.console import Console
from rich.terminal_theme import MONOKAI

from enforcer.audit import caller_terminal
from enforcer.audit.read import reader
from enforcer.audit.read.log_reader import LogReader
from enforcer.cli.arguments import parser
from enforcer.cli.viewer.top_screen import TopScreen
from enforcer.cli.viewer.top_snapshot import TopPoller
from enforcer.cli.views.render import cell
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from tools.lab import browser

DOCS = Path(__file__).resolve().parents[2] / "docs"
DAY, PICTURES = DOCS / "day", DOCS / "pictures"
BOTH = (DAY / "node-1.jsonl", DAY / "node-2.jsonl")
SCREENS = {  # name -> columns, command, logs
    "table-80": (80, "audit", BOTH[:1]),
    "table-120": (120, "audit --effect refuse --effect would-refuse", BOTH),
    "table-200": (200, "audit --effect refuse --effect would-refuse", BOTH),
    "summary": (80, "audit summary", BOTH),
    "timeline": (80, "audit timeline wwn-0x5000c50015ea71ac", BOTH),
    "ready": (80, "audit ready no-9p", BOTH),
}
_LAB_DISKS = ("virtio-checkout.", "virtio-modules.")
TONES = {"title": "reverse", "heading": "bold", "good": "green", "warning": "yellow", "bad": "bold red"}


class Picture(Output):
    """A terminal that keeps what is printed."""

    def __init__(self, width: int) -> None:
        super().__init__(io.StringIO())
        self._console = Console(record=True, width=width, file=io.StringIO(), markup=False, highlight=False)

    def line(self, text: str = "", *, flush: bool = False) -> None:
        self.draw(cell(text))

    def typed(self, command: str, logs: tuple[Path, ...], prompt: str = "# ") -> None:
        """Run a verb of ``enforcer`` on these logs."""
        self.draw(cell(f"{prompt}enforcer {command}", "bold"))
        options = parser().parse_args([*command.split(), "--no-pager", *(f"--file={log}" for log in logs)])
        options.socket = DAY / "no-daemon"  # a picture shows the logs alone
        importlib.import_module(f"enforcer.cli.commands.{options.verb}").run(options, self)

    def save(self, file: Path) -> None:
        """As SVG."""
        svg = self.console.export_svg(title="mount-enforcer", theme=MONOKAI, unique_id=file.stem)
        file.write_text(re.sub(r"\s*(@font-face \{.*?\}|<!--.*?-->)", "", svg, flags=re.S))


class Recorded(ControlClient):
    """Answers as the daemon did on the recorded day, without the disks that only the lab's machines have."""

    def ask(self, verb: str, fields: Mapping[str, object] | None = None) -> Mapping[str, object]:
        reply = dict(json.loads((DAY / "replies.json").read_text())[verb])
        for node in reply.get("nodes", ()):
            node["luns"] = [lun for lun in node["luns"] if not lun.startswith(_LAB_DISKS)]
        return reply


def refusal() -> Picture:
    """A mount is refused."""
    log, picture = BOTH[1], Picture(112)
    refused = next(LogReader().oldest_first(log, reader.ALL.by_refusal()))
    prompt = f"root@{refused.node}:~# "
    command, *errors = (DAY / "refused.txt").read_text().splitlines()
    picture.draw(
        cell(f"{prompt}{command}", "bold"),
        cell(caller_terminal.format_refusal(refused), "bold red"),
        *map(cell, errors),
    )
    picture.typed(f"audit --device {refused.source_path}", (log,), prompt)
    return picture


def page() -> None:
    """The HTML page, and how a browser shows it on a desk and on a phone."""
    file = PICTURES / "page.html"
    Picture(80).typed(f"audit --html {file}", BOTH)
    frames = f'<body style="margin:0">{browser.frame(file, 900, 1500)} {browser.frame(file, 375, 1500)}'
    with tempfile.NamedTemporaryFile("w", suffix=".html") as both:
        both.write(frames)
        both.flush()
        for name, more in (("light", ()), ("dark", (browser.DARK,))):
            browser.run(Path(both.name), f"--screenshot={PICTURES}/page-{name}.png", "--window-size=1300,1500", *more)


def terminals() -> Iterator[tuple[Path, Picture]]:
    """Each picture of a terminal, after its file. Times are in the time zone of this process."""
    yield DOCS / "refusal.svg", refusal()
    for name, (width, command, logs) in SCREENS.items():
        picture = Picture(width)
        picture.typed(command, logs)
        yield PICTURES / f"{name}.svg", picture
    top = Picture(80)
    lines = TopScreen().lines(TopPoller(Recorded(), BOTH[0]).poll(), 80, 21)
    top.draw(*(cell(line.text, TONES.get(line.tone, "")) for line in lines))
    yield PICTURES / "top.svg", top


def main() -> None:
    """Raises CalledProcessError if Chromium fails."""
    os.environ["TZ"] = "UTC"
    time.tzset()
    PICTURES.mkdir(exist_ok=True)
    for file, picture in terminals():
        picture.save(file)
    page()


if __name__ == "__main__":
    main()
