# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages that answer the self-test (``kernel/selftest``), whatever the policy says.

The requests of its short form leave no record, and the daemon's counters leave them out.
"""

from __future__ import annotations

from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel.abi import Op
from enforcer.kernel.selftest import DAEMON_ERRNOS, PHANTOM, PHANTOM_PATH
from enforcer.model.intent import Effect, Source, Verdict

FSTYPE = b"enforcer-probe"  # no filesystem: the benchmark mounts it to time the upcall alone
ERRNO = DAEMON_ERRNOS[Op.SB_MOUNT]
REASON = "the self-test was refused its scratch device"
_PHANTOM_PATH = PHANTOM_PATH.encode()


def is_self_test(request: Request) -> bool:
    """Return True for a request about a nonexistent device or type that only the short self-test names."""
    entry = request.entry
    return entry.fstype == FSTYPE or entry.dev == PHANTOM or entry.source == _PHANTOM_PATH


async def answer(request: Request) -> Verdict | None:
    """Return the refusal that the short self-test waits for."""
    if not is_self_test(request):
        return GO_ON
    return Verdict(Effect.REFUSE, DAEMON_ERRNOS[request.entry.op], Source.POLICY, "the daemon's self-test", final=False)


async def answer_scratch(request: Request) -> Verdict | None:
    """Return the verdict that ``enforcer selftest`` has requested for its scratch device."""
    if request.resolved.scratch is None:
        return GO_ON
    if request.resolved.scratch is Effect.PERMIT:
        return Verdict(Effect.PERMIT, 0, Source.POLICY, "the self-test mounts its scratch device", final=False)
    return Verdict(Effect.REFUSE, DAEMON_ERRNOS[request.entry.op], Source.POLICY, REASON, self_test=True)
