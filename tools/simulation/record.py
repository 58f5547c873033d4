# SPDX-License-Identifier: GPL-2.0-or-later
"""The record of a story as text, so that a real kernel and the simulated one can be compared.

A record is also the story. Each line at the margin is a call: a node, a verb, and its devices. The indented lines below
it are the questions to the daemon and the kernel's events in their order, and then the errno and the ledger's counts.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from enforcer.kernel import abi
from enforcer.kernel.events import KernelEvent
from enforcer.model.disks.resource import DevNum

SAMPLES = Path(__file__).parents[2] / "tests/simulation/records"
Ledger = Mapping[DevNum, abi.LedgerEntry]


class Call(NamedTuple):
    node: int
    verb: str
    words: list[str]


def calls(record: str) -> list[Call]:
    lines = (line.split() for line in record.splitlines() if not line.startswith(" "))
    return [Call(int(node), verb, words) for node, verb, *words in lines]


class Entry:
    """The lines of one call. ``names``: of the story's devices. ``before``: the counts before the call."""

    def __init__(self, call: Call, names: Mapping[DevNum, str], before: Ledger) -> None:
        self.text = " ".join([str(call.node), call.verb, *call.words]) + "\n"
        self._names = {DevNum(0, 0): "", **names}
        self._before = before
        self._intents = {0: 0}

    def ask(self, ask: abi.Ask, counts: Ledger) -> None:
        fields = {"flags": abi.AskFlag(ask.flags).name, "type": abi.c_text(ask.fstype).decode(), "call": ask.syscall_nr}
        self._add(f"asks {abi.Op(ask.op).name}", DevNum.from_kernel(ask.dev), ask.intent, fields | self._counts(counts))

    def event(self, event: KernelEvent) -> None:
        fields = {
            "op": event.kind is abi.EventKind.NO_ANSWER and abi.Op(event.mode).name,
            "error": errno.errorcode.get(-event.error),
            "flags": event.flags.name,
            "state": event.state and abi.GuardState(event.state).name,
            "type": event.fstype.decode(),
            "call": max(event.syscall_nr, 0),
        }
        self._add(event.kind.name, event.dev, event.intent, fields)

    def end(self, error: int, counts: Ledger) -> None:
        self._add(f"returns {errno.errorcode.get(error, 0)}", DevNum(0, 0), 0, self._counts(counts))

    def _counts(self, counts: Ledger) -> dict[str, int]:
        return {
            f"{self._names[dev]}.{name}": getattr(counts[dev], name) - before.opened * (name == "opened")
            for dev, before in self._before.items()
            for name in ("uses", "unpermitted", "inflight", "opened")
        }

    def _add(self, head: str, dev: DevNum, intent: int, fields: Mapping[str, object]) -> None:
        """Add a line, unless it is about another block device. Empty fields are left out."""
        if dev in self._names or not dev.major:
            number = self._intents.setdefault(intent, len(self._intents))
            fields = {"dev": self._names.get(dev, "anonymous"), "intent": number, **fields}
            self.text += f"    {head}{''.join(f' {name}={value}' for name, value in fields.items() if value)}\n"
