# SPDX-License-Identifier: GPL-2.0-or-later
"""A mount that the kernel has passed gets one record, however it ends."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from lab_node import SECOND, Node, run

from enforcer.daemon.judging.passed_mounts import PassedMounts
from enforcer.kernel.abi import EventFlag, EventKind
from enforcer.kernel.events import KernelEvent, PassedMount
from enforcer.model.intent import Intent

FACTS = PassedMount(b"/srv", b"/", b"/usr/bin/mount", 1, 1)
PASSED = KernelEvent(
    EventKind.PASSED, 1, 5, 8, 7, 0, 1, SECOND, 0, 0, 0, EventFlag(0), 165, 0, b"mount", b"ext4", passed=FACTS
)
DONE = replace(PASSED, kind=EventKind.MOUNT_DONE, passed=None)


@pytest.mark.parametrize(
    ("events", "targets"),
    [([PASSED, replace(DONE, flags=EventFlag.PASSED)], ["/srv"]), ([PASSED, DONE], []), ([PASSED], ["/srv"])],
    ids=["passed to its end", "asked about later", "under way when the daemon stops"],
)
def test_it_has_one_record_unless_its_question_has(node: Node, events: list[KernelEvent], targets: list[str]) -> None:
    recorded = list[Intent]()
    recorder: Any = SimpleNamespace(
        record_verdict=lambda intent, _verdict, extra: recorded.append(intent), prefetch_program=lambda *_: None
    )

    async def life() -> None:
        mounts = PassedMounts(node.devices, node.current, recorder, "fake")
        for event in events:
            mounts.on_kernel_event(event)
        mounts.close()

    run(life())
    assert [intent.target for intent in recorded] == targets
