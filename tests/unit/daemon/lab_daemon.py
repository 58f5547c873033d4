# SPDX-License-Identifier: GPL-2.0-or-later
"""A whole daemon, with its store, its log and its control socket, but on a gate that is no kernel's."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from enforcer import settings
from enforcer.daemon.assembly import DaemonParts, assemble
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.wiring.core import StartOptions
from tools.rig.gate import FakeGate

SETTINGS = """
[node]
name = "node-1"
[daemon]
group = "no-such-group"
[paths]
run_dir = "{where}/run"
state_dir = "{where}/state"
log_dir = "{where}/log"
policy_dirs = ["{where}/policy.d"]
"""


@dataclass
class Lab:
    where: Path
    gate: FakeGate = field(default_factory=FakeGate)
    tasks: DaemonTasks = field(default_factory=DaemonTasks)

    def __post_init__(self) -> None:
        (self.where / "policy.d").mkdir()
        (self.where / "root/sys/dev/block").mkdir(parents=True)  # a machine without a disk
        self.policy("allow")

    def policy(self, implicit: str) -> None:
        (self.where / "policy.d/90-default.toml").write_text(f'[defaults]\nimplicit = "{implicit}"\n')

    def how(self) -> StartOptions:
        file = self.where / "enforcer.toml"
        file.write_text(SETTINGS.format(where=self.where))
        return StartOptions(settings.load(file), pinned=False, root=self.where / "root")

    async def start(self, stack: AsyncExitStack) -> DaemonParts:
        return await assemble(self.how(), self.gate.in_force(), self.tasks, stack)

    async def ask(self, verb: str, **fields: object) -> dict[str, Any]:
        """The answer on the control socket."""
        reader, writer = await asyncio.open_unix_connection(str(self.where / "run/control.sock"))
        writer.write(json.dumps({"verb": verb, **fields}).encode() + b"\n")
        answer = json.loads(await reader.readline())
        writer.close()
        assert answer["ok"], answer
        return cast(dict[str, Any], answer["data"])

    def records(self) -> list[tuple[str, str]]:
        """Kind and reason of everything in the audit log."""
        lines = map(json.loads, (self.where / "log/audit.jsonl").read_text().splitlines())
        return [(line["kind"], line["reason"]) for line in lines]
