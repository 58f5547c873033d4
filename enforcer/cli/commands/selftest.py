# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``selftest``: check that the gate covers every kind of use on this kernel."""

from __future__ import annotations

import os
import signal
import time
from argparse import Namespace
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.audit.read import reader
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.model.disks.resource import DevNum
from enforcer.util.errors import REPORT_IT, EnforcerError, Exit, NotListening, PermissionRefused
from enforcer.util.json_fields import mapping, text

if TYPE_CHECKING:
    from enforcer.kernel.selftest.full import SelfTestResult

RECORD_TIMEOUT_S = 10.0
MAX_RECORDS_SEARCHED = 200  # records in which ours is looked for


class _SelftestDaemon:
    def __init__(self, client: ControlClient, boot_id: str) -> None:
        self._client, self._boot_id = client, boot_id
        self._log = self.pins = Path()

    def set_verdict(self, dev: DevNum, *, refuse: bool) -> None:
        answer = self._client.ask("selftest", {"major": dev.major, "minor": dev.minor, "refuse": refuse})
        self._log, self.pins = Path(str(answer["log_dir"])) / "audit.jsonl", Path(str(answer["pins"]))

    def has_audit_record(self, dev: DevNum, since_ns: int) -> bool:
        end_s, count = time.monotonic() + RECORD_TIMEOUT_S, 2
        while time.monotonic() < end_s:
            ours = (
                each
                for each in reader.last(self._log, count, rotated=True)
                if (each.kind, each.boot_id) == ("selftest", self._boot_id)
            )
            if any(each.boot_ns >= since_ns and text(each.raw, "scratch") == str(dev) for each in ours):
                return True
            time.sleep(0.02)
            count = min(MAX_RECORDS_SEARCHED, 2 * count)
        return False


def _ask_status(client: ControlClient) -> Mapping[str, object]:
    """Ask the daemon for its status. If none listens because this machine cannot run it, the error says why."""
    from enforcer.kernel import trial

    try:
        return client.ask("status")
    except NotListening as error:
        try:
            trial.require_able_machine(loaded=False)
        except EnforcerError as reason:  # scripts know the exit code of a missing daemon, so it stays
            raise NotListening(f"{error}\n{reason}", hint=reason.hint) from reason
        raise


def _run_selftest(socket: Path) -> tuple[list[SelfTestResult], list[str]]:
    """Try every kind of use, and return a row for each, and the kernel programs that are detached."""
    from enforcer.kernel import program
    from enforcer.kernel.selftest import full

    if os.geteuid():
        raise PermissionRefused(
            "the self-test mounts a scratch device, so it needs root", hint="sudo enforcer selftest"
        )
    client = ControlClient(socket, timeout=30)
    status = _ask_status(client)
    daemon = _SelftestDaemon(client, text(status, "boot_id"))
    for number in (signal.SIGTERM, signal.SIGHUP):  # as Ctrl-C, after which nothing is left behind
        signal.signal(number, signal.default_int_handler)
    rows = full.run(daemon)
    return rows, program.missing_programs(daemon.pins) if mapping(status, "kernel").get("pinned") else []


def find_holes(socket: Path) -> list[str]:
    """Run the self-test, and name the kinds of use and the programs that fail. Raises EnforcerError."""
    rows, detached = _run_selftest(socket)
    return [*(row.way for row in rows if not row.ok), *detached]


def run(options: Namespace, output: Output) -> int:
    """Try every kind of use, and print a row for each. It fails if the gate has a hole."""
    rows, detached = _run_selftest(options.socket)
    ok, kernel = not detached and all(row.ok for row in rows), os.uname().release
    if options.json:
        ways = [{**asdict(row), "ok": row.ok} for row in rows]
        output.json({"schema": 1, "ok": ok, "kernel": kernel, "ways": ways, "detached": detached})
    else:
        from enforcer.cli.views import render

        styles = {"ok": "green", "HOLE": "bold red", "-": "dim"}
        output.draw(render.plain_table(("", "way", "judged", "refused", "recorded"), [*map(_cells, rows)], styles))
        if detached:
            output.line(f"not attached: {', '.join(detached)}")
        bad = f"the gate has a hole on Linux {kernel}\n  hint: systemctl restart enforcerd; if it stays, {REPORT_IT}"
        output.line(f"the gate covers every way that was tried on Linux {kernel}" if ok else bad)
    return Exit.OK if ok else Exit.FAILURE


def _cells(row: SelfTestResult) -> tuple[str, ...]:
    if not row.present:
        return ("-", row.way, "not available here", "", "")
    refused = "yes" if row.refused else f"NO ({row.errno})" if row.errno else "NO"
    judged = f"by the {row.judged}" if row.judged else "NO"
    return ("ok" if row.ok else "HOLE", row.way, judged, refused, "yes" if row.recorded else "NO")
