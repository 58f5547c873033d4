# SPDX-License-Identifier: GPL-2.0-or-later
"""The warnings of ``enforcer doctor`` and ``setup --pair`` about this node's sanlock, each with its remedy."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path

from enforcer.install.pair.services import Runner, Services, old_sanlock
from enforcer.linux import selinux
from enforcer.util.errors import StoreUnavailable

_Warning = tuple[str, str]
_ASK_S = 3.0


def of_node(services: Services, run_dir: Path) -> Iterator[_Warning]:
    yield from of_version(services.runner)
    if services.sanlock_name():
        slow = "it may choose a new name at each start, and then joins over a minute later after a crash"
        yield slow, "on a pair, run enforcer setup --pair again; else set our_host_name in /etc/sanlock/sanlock.conf"
    if selinux.loaded():
        from enforcer.stores.sanlock.client import SanlockDaemon

        with contextlib.suppress(OSError, ValueError, StoreUnavailable):  # one of the two does not run
            pids = asyncio.run(SanlockDaemon().pid(budget_s=_ASK_S)), int((run_dir / "enforcerd.lock").read_text())
            yield from of_signals(*map(selinux.context_of, pids))


def of_version(runner: Runner) -> Iterator[_Warning]:
    if version := old_sanlock(runner):
        what = f"sanlock {version} may give no lease after one late write, until enforcerd has repaired its record"
        yield what, "upgrade to sanlock 3.9.5 or later if you can"


def of_signals(of_sanlock: str, of_daemon: str) -> Iterator[_Warning]:
    """Ask the policy about these two contexts. Fedora's has no such rule. Raises OSError, ValueError."""
    if not selinux.may_kill(of_sanlock, of_daemon):
        source, target = (context.split(":")[2] for context in (of_sanlock, of_daemon))
        rule = f"(allow {source} {target} (process (signal sigkill)))"
        what = "SELinux keeps sanlock from ending enforcerd: if that hangs during a long stall, the node is reset"
        yield what, f"echo '{rule}' > enforcer-sanlock.cil && semodule -i enforcer-sanlock.cil"
