# SPDX-License-Identifier: GPL-2.0-or-later
"""What runs on a node that leases names, each a process of its own: ``lease_programs.py NAME SETTINGS ...``.

``daemon``: enforcerd as it is, on a gate that is no kernel's. ``revoker``: enforcer-revoker, but what would reset the
machine is a file. ``link``: the way to etcd; while it is stopped, packets are lost. ``writer``: a command that writes
down when it runs.

Each imports only what it needs, because the tests start hundreds of them.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from pathlib import Path


def daemon(file: str) -> None:
    from enforcer import settings
    from enforcer.daemon.service import Service
    from enforcer.daemon.wiring.core import StartOptions
    from tools.rig.deadlines import Deadlines
    from tools.rig.gate import FakeGate

    chosen = settings.load(Path(file))
    gate, run_dir = FakeGate(), Path(chosen.paths.run_dir)
    gate.tables.deadline = Deadlines(run_dir)  # type: ignore[assignment]  # stands in for the kernel's table
    service = Service(
        StartOptions(chosen, pinned=False, root=run_dir.parent / "root"), gate.in_force(), ready=lambda: None
    )

    async def run() -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, service.stop)
        await service.run()

    asyncio.run(run())


def revoker(file: str) -> None:
    from enforcer import settings
    from enforcer.revoker import serving

    run_dir = Path(settings.load(Path(file)).paths.run_dir)
    run_dir.mkdir(exist_ok=True)
    reset, said = ((run_dir.parent / name).open("ab").fileno for name in ("reset", "said"))
    serving.serve(run_dir, os.dup(reset()), os.dup(said()))


def link(port: str, to: str) -> None:
    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65536):
                writer.write(data)
                await writer.drain()
        except OSError:
            pass
        finally:
            writer.close()

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        up_reader, up_writer = await asyncio.open_connection("127.0.0.1", int(to))
        await asyncio.gather(pump(reader, up_writer), pump(up_reader, writer))

    async def run() -> None:
        await (await asyncio.start_server(connected, "127.0.0.1", int(port))).serve_forever()

    asyncio.run(run())


def writer(file: str) -> None:
    with Path(file).open("a", buffering=1) as stamps:
        while True:
            stamps.write(f"{time.clock_gettime_ns(time.CLOCK_BOOTTIME)} {os.environ['ENFORCER_TOKEN']}\n")
            time.sleep(0.002)


if __name__ == "__main__":
    {"daemon": daemon, "revoker": revoker, "link": link, "writer": writer}[sys.argv[1]](*sys.argv[2:])
