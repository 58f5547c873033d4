# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps before a mount, played under a systemd of their own (``lab_systemd``), which has no D-Bus."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

from lab_umount import runs

from enforcer.audit.failures import FailureLog
from enforcer.daemon.prepare.commands import CommandRunner
from enforcer.daemon.prepare.run import PreparationRun
from enforcer.daemon.prepare.runs import PreparationRuns
from enforcer.daemon.prepare.step_commands import commands_for
from enforcer.policy.steps import PrepareStep, StepKind


def steps(where: Path) -> dict[str, Any]:
    """A unit with what it needs, a program that leaves a server behind, and a unit that runs already."""
    server = where / "server"
    server.write_text(f"#!/bin/sh\nsetsid sleep 1000 >/dev/null 2>&1 &\necho $! >{where}/pid\n")
    server.chmod(0o755)
    wanted = [
        PrepareStep(StepKind.UNIT, ("san.service",)),
        PrepareStep(StepKind.RUN, (str(server),)),
        PrepareStep(StepKind.UNIT, ("scene.service",)),
    ]

    async def play() -> dict[str, Any]:
        run = PreparationRun(
            [commands_for(step, {}) for step in wanted],
            CommandRunner(failures=FailureLog(where)),
            PreparationRuns(
                where, lambda *_: None, lambda _: False, commands=CommandRunner(failures=FailureLog(where))
            ),
        )
        await run.execute()
        during, pid = runs("san.service", "log\\x2din.service", "scene.service"), int((where / "pid").read_text())
        cgroup = Path(f"/proc/{pid}/cgroup").read_text()
        left = await run.roll_back()
        after = runs("san.service", "scene.service")
        units = sorted(run.units)
        return {
            "why": run.failure,
            "during": [*during],
            "cgroup": cgroup,
            "left": left,
            "after": [*after],
            "units": units,
        }

    return asyncio.run(play())


def failing(where: Path) -> dict[str, Any]:
    async def play() -> str:
        run = PreparationRun(
            [commands_for(PrepareStep(StepKind.UNIT, ("broken.service",)), {})],
            CommandRunner(failures=FailureLog(where)),
            PreparationRuns(
                where, lambda *_: None, lambda _: False, commands=CommandRunner(failures=FailureLog(where))
            ),
        )
        await run.execute()
        return run.failure

    return {"why": asyncio.run(play())}


def verbatim(where: Path) -> list[str]:
    """What a step and a program that is talked to get of the words in the file ``words``."""
    echo = ("/usr/bin/printf", "%s\\n", *os.fsdecode((where / "words").read_bytes()).split("\n"))

    async def play() -> list[bytes]:
        child = await CommandRunner(failures=FailureLog(where)).start_interactive(echo)
        return [(await CommandRunner(failures=FailureLog(where)).run(echo, 60)).output, (await child.communicate())[0]]

    return [os.fsdecode(each) for each in asyncio.run(play())]
