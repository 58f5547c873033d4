# SPDX-License-Identifier: GPL-2.0-or-later
"""Errors as an administrator sees them: one sentence, one remedy, one exit code."""

from __future__ import annotations

from enum import IntEnum, StrEnum

REPORT_IT = "please report it to whoever gave you mount-enforcer, with this output and the file of enforcer report"
REBUILD = "enforcer store rebuild"


class Exit(IntEnum):
    """Exit codes, named as in systemd.exec(5) (the LSB codes)."""

    OK = 0
    FAILURE = 1
    USAGE = 2
    NO_PERMISSION = 4
    NOT_INSTALLED = 5
    NOT_CONFIGURED = 6
    NOT_RUNNING = 7


class Hint(StrEnum):
    """The hints that decisions depend on. All others are only shown."""

    DOCTOR = "enforcer doctor"


class FencingHint(str):
    """A hint whose ``step`` declares that ``node`` is off, so it is shown below a warning.

    ``earlier`` are steps before it, which need none.
    """

    step: str
    node: str
    earlier: str

    def __new__(cls, step: str, node: str = "", earlier: str = "") -> FencingHint:
        hint = super().__new__(cls, f"{earlier}; {step}" if earlier else step)
        hint.step, hint.node, hint.earlier = step, node, earlier
        return hint


class EnforcerError(Exception):
    """An expected failure. ``str()`` is the sentence; ``hint`` says what to do about it."""

    exit_code: Exit = Exit.FAILURE

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint

    def for_journal(self) -> str:
        """Return the sentence as a daemon may log it."""
        return str(self)


class UsageError(EnforcerError):
    """The command line does not say what to do."""

    exit_code = Exit.USAGE


class PermissionRefused(EnforcerError):
    """The caller lacks a privilege."""

    exit_code = Exit.NO_PERMISSION


class PrerequisiteMissing(EnforcerError):
    """The machine lacks something that enforcement depends on."""

    exit_code = Exit.NOT_INSTALLED


class BadConfiguration(EnforcerError):
    """A policy or configuration file cannot be used; the message names file and line."""

    exit_code = Exit.NOT_CONFIGURED


class NotRunning(EnforcerError):
    """The daemon that should answer is not there."""

    exit_code = Exit.NOT_RUNNING


class NotListening(NotRunning):
    """Nothing listens at the daemon's socket.

    After any other NotRunning, a daemon may run and hold leases.
    """


class StoreUnavailable(EnforcerError):
    """The lease store gave no linearizable answer in time. Whoever catches this must deny."""


class StoreStopped(StoreUnavailable):
    """The lease store was rolled back.

    It grants nothing before it is rebuilt and this node has reported to it.
    """


class ReportDue(StoreStopped):
    """The lease store is rebuilt already, and only waits for this node's report."""


def needs_rebuild(error: EnforcerError) -> bool:
    """Return True if only ``enforcer store rebuild`` ends this error."""
    return isinstance(error, StoreStopped) and not isinstance(error, ReportDue)


class StoreFull(StoreUnavailable):
    """The lease store answers reads, but has no space for another record."""


class LeaseLost(EnforcerError):
    """The store reports that our lease, or the session that it depends on, is no longer ours."""


class NoSession(EnforcerError):
    """This node has no live session. It is raised as one of the next two."""


class SessionMissing(NoSession, StoreUnavailable):
    """The keeper has not opened a session."""


class SessionEnded(NoSession, LeaseLost):
    """The store has ended the session."""


class NodeLive(EnforcerError):
    """A node cannot be confirmed as fenced, or be retired, because the store counts it as live."""


class LeaseTaken(EnforcerError):
    """A live holder has the lease of a name: the caller has lost the race, and nothing is wrong."""
