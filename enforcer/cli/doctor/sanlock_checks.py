# SPDX-License-Identifier: GPL-2.0-or-later
"""Warnings about this node's sanlock, with remedies, for ``doctor`` and ``setup --pair``."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path

from enforcer.install.pair.services import PairServices, Runner, old_sanlock
from enforcer.linux import selinux
from enforcer.util.errors import StoreUnavailable

_Warning = tuple[str, str]
_QUERY_TIMEOUT_S = 3.0


def node_warnings(services: PairServices, run_dir: Path) -> Iterator[_Warning]:
    yield from version_warnings(services.runner)
    if services.sanlock_name():
        slow = "it may choose a new name at each start, and then joins over a minute later after a crash"
        yield slow, "on a pair, run enforcer setup --pair again; else set our_host_name in /etc/sanlock/sanlock.conf"
    if selinux.loaded_policy():
        from enforcer.stores.sanlock.client import SanlockDaemon

        with contextlib.suppress(OSError, ValueError, StoreUnavailable):  # one of the two does not run
            pids = (
                asyncio.run(SanlockDaemon().pid(budget_s=_QUERY_TIMEOUT_S)),
                int((run_dir / "enforcerd.lock").read_text()),
            )
            yield from signal_warnings(*map(selinux.context_of, pids))


def version_warnings(runner: Runner) -> Iterator[_Warning]:
    if version := old_sanlock(runner):
        message = f"sanlock {version} may give no lease after one late write, until enforcerd has repaired its record"
        yield message, "upgrade to sanlock 3.9.5 or later if you can"


def signal_warnings(sanlock_context: str, daemon_context: str) -> Iterator[_Warning]:
    """Warn if the SELinux policy keeps sanlock from killing the daemon.

    Fedora's policy has no rule that allows it. Raises OSError, ValueError.
    """
    if not selinux.may_kill(sanlock_context, daemon_context):
        source, target = (context.split(":")[2] for context in (sanlock_context, daemon_context))
        rule = f"(allow {source} {target} (process (signal sigkill)))"
        message = "SELinux keeps sanlock from ending enforcerd: if that hangs during a long stall, the node is reset"
        yield message, f"echo '{rule}' > enforcer-sanlock.cil && semodule -i enforcer-sanlock.cil"
