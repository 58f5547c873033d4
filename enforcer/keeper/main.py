# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer-keeper`` keeps the node's session alive, and writes its deadline for the kernel.

It is a process of its own so that nothing the daemon does (a policy reload, a long scan, a restart, a crash) can delay
a renewal. It has no policy and serves no upcall. If it dies, the kernel's deadline passes by itself and every guarded
device is refused: it cannot fail open.

All of it is locked into memory, so it must be small, and what costs memory is settled here, before anything is loaded
that would take it.
"""

from __future__ import annotations

from enforcer.util.interrupt import quiet_interrupt

with quiet_interrupt():
    import sys

    from enforcer.linux.processes import hangup
    from enforcer.node import single_instance
    from enforcer.util.argparser import Parser, path

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path
    from typing import Any

NAME = "enforcer-keeper"


def _stay_small(endpoints: Sequence[str]) -> None:
    """Reduce the memory that will be locked.

    asyncio loads OpenSSL if it can, 6 MB that would be locked for nothing where no endpoint speaks TLS. None in
    sys.modules makes an import fail (importlib, "The module cache"); asyncio does without, as it does in a Python that
    was built so.
    """
    import threading

    from enforcer.linux.processes.mlock import STACK_BYTES

    threading.stack_size(STACK_BYTES)
    if "asyncio" not in sys.modules and not any(url.lower().startswith("https:") for url in endpoints):
        modules: dict[str, Any] = sys.modules
        modules.setdefault("ssl", None)


def parser() -> Parser:
    """The command line, for ``main`` and for the tests of the manual page."""
    made = Parser(
        prog=NAME,
        description="Keeps this node's session in the lease store alive.",
        epilog="example: enforcer-keeper --config /etc/enforcer/enforcer.toml",
    )
    made.add_argument("--config", type=path, metavar="FILE", help="settings, if not /etc/enforcer/enforcer.toml")
    return made


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the keeper, and return the exit code."""
    hangup.start_recording()
    with quiet_interrupt():
        options = parser().parse_args(arguments)
    return single_instance.run(NAME, lambda: _serve(options.config))


def _serve(config: Path | None) -> None:
    with quiet_interrupt():
        from enforcer import settings

        chosen = settings.load_for_start(config, fencing=False)
        _stay_small(chosen.store.endpoints)
        import asyncio
        import logging
        from pathlib import Path

        from enforcer.keeper.duties import Keeper, serve
        from enforcer.linux.processes import priority
        from enforcer.linux.processes.mlock import lock_memory

    run_dir = Path(chosen.paths.run_dir)
    run_dir.mkdir(parents=True, exist_ok=True, mode=0o755)
    single_instance.lock(NAME, run_dir / "keeper.lock")  # first, because a second keeper must not change the terms
    keeper = Keeper(chosen)
    priority.raise_priority(NAME)
    lock_memory(logging.getLogger(NAME))  # a keeper that waits for a page from a hung disk cannot renew
    asyncio.run(serve(keeper))


if __name__ == "__main__":
    sys.exit(main())
