# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``top``: a live full-screen view of leases, waiting callers and recent refusals."""

from __future__ import annotations

import contextlib
import curses
import os
import sys
import threading
import time
from argparse import Namespace
from collections import deque
from dataclasses import asdict, replace

from enforcer.cli.viewer.log_selection import paths_of
from enforcer.cli.viewer.top_snapshot import TopPoller, TopSnapshot
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, Exit, UsageError
from enforcer.util.escape import for_terminal

REFRESH_INTERVAL_S = 1.0
_PAUSE_FACTOR = 10  # times as long as a refresh took: on a large site, the daemon is asked less often
_KEY_TIMEOUT_MS = 250


def run(options: Namespace, output: Output) -> int:
    log, *_ = paths_of(options.file)
    if len(options.file or ()) > 1:
        raise UsageError("top shows one log", hint="enforcer audit --follow --file A --file B follows several")
    poller = TopPoller(ControlClient(options.socket), log)
    snapshot = poller.poll()
    if options.json:
        output.json(
            {"schema": 1, **asdict(replace(snapshot, refusals=[])), "refusals": [x.raw for x in snapshot.refusals]}
        )
        return Exit.OK
    width = output.console.width
    from enforcer.cli.viewer.top_screen import TopScreen

    if options.once or not (sys.stdin.isatty() and sys.stdout.isatty()) or os.environ.get("TERM") == "dumb":
        output.line("\n".join(line.text.rstrip() for line in TopScreen().lines(snapshot, width, None)))
        return Exit.OK
    for name in ("LINES", "COLUMNS"):  # with these, curses would not follow the size of the window
        os.unsetenv(name)
    latest = deque([snapshot], maxlen=1)
    threading.Thread(target=_refresh_loop, args=(poller, latest), daemon=True).start()  # keys never wait for the daemon
    try:
        curses.wrapper(_screen_loop, latest)
    except curses.error as error:
        raise EnforcerError(f"this terminal cannot show it: {error}", hint="check $TERM, or use --once") from None
    return Exit.OK


def _refresh_loop(poller: TopPoller, latest: deque[TopSnapshot]) -> None:
    took_s = 0.0
    while True:
        time.sleep(min(max(REFRESH_INTERVAL_S, _PAUSE_FACTOR * took_s), 10 * REFRESH_INTERVAL_S))
        began = time.monotonic()
        try:
            latest.append(poller.poll())
        except Exception as error:  # whatever it is, an old state must not pass for the present one
            latest.append(TopSnapshot(state="nothing is known now", warnings=[for_terminal(str(error))]))
        took_s = time.monotonic() - began


def _screen_loop(window: curses.window, latest: deque[TopSnapshot]) -> None:
    from enforcer.cli.viewer.top_screen import TopScreen

    screen, tones, snapshot = TopScreen(), _tones(), latest[0]
    curses.set_escdelay(50)
    window.timeout(_KEY_TIMEOUT_MS)
    while sys.stdin.isatty():  # no more after a hang-up
        snapshot = snapshot if screen.paused else latest[0]
        height, width = window.getmaxyx()
        window.erase()
        for row, line in enumerate(screen.lines(snapshot, width, height)):
            with contextlib.suppress(curses.error):  # for the last cell of the screen
                window.addstr(row, 0, line.text, tones.get(line.tone, 0))
        try:
            key = window.get_wch()
        except curses.error:  # none was pressed
            continue
        if not screen.press(key if isinstance(key, str) else curses.keyname(key).decode()):
            return


def _tones() -> dict[str, int]:
    tones = {"title": curses.A_REVERSE, "heading": curses.A_BOLD, "bad": curses.A_BOLD}
    colours = {"good": curses.COLOR_GREEN, "warning": curses.COLOR_YELLOW, "bad": curses.COLOR_RED}
    with contextlib.suppress(curses.error, ValueError):  # not every terminal can
        curses.curs_set(0)
        curses.use_default_colors()
        for pair, (tone, colour) in enumerate(() if os.environ.get("NO_COLOR") else colours.items(), 1):
            curses.init_pair(pair, colour, -1)
            tones[tone] = tones.get(tone, 0) | curses.color_pair(pair)
    return tones
