# SPDX-License-Identifier: GPL-2.0-or-later
"""One daemon on one loop, and what signals tell it: SIGTERM and SIGINT to end, SIGHUP to read the policy again."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

from enforcer.daemon.assembly import Start
from enforcer.daemon.gate import in_force
from enforcer.daemon.service import Service
from enforcer.settings import Settings


async def serve(chosen: Settings, *, pinned: bool, audit_only: bool) -> None:
    """Until it is told to end. Raises EnforcerError if it cannot start."""
    gate = in_force(
        Path(chosen.paths.bpffs) if pinned else None, Path(chosen.paths.run_dir), protect=chosen.daemon.protect
    )
    service = Service(Start(chosen, pinned=pinned, audit_only=audit_only), gate)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, service.stop)
    loop.add_signal_handler(signal.SIGHUP, service.reload)
    await service.run()
