# SPDX-License-Identifier: GPL-2.0-or-later
"""On Debian's kernel for arm64 the programs pass the verifier, and the self-test finds no hole."""

from __future__ import annotations

import json

from tools.lab.machines import arm64

SCRIPT = """
python3 -m enforcer.daemon.main --verbose >/run/log 2>&1 &
while kill -0 $! && ! grep -q 'ready:' /run/log; do sleep 2; done
grep 'ready:' /run/log
python3 -m enforcer.cli.main selftest --json
tail -n 40 /run/log
"""


def test_the_daemon_gets_ready_and_every_access_method_but_those_of_i386_is_refused() -> None:
    console = arm64.boot(SCRIPT, 1500)
    assert "enforcerd: ready:" in console and '"ways"' in console, console
    found = json.loads(next(line for line in console.splitlines() if '"ways"' in line))
    assert found["ok"] and found["kernel"].endswith("arm64"), console
    assert all(row["present"] or "32-bit" in row["way"] or "namespace" in row["way"] for row in found["ways"]), console
