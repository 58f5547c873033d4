# SPDX-License-Identifier: GPL-2.0-or-later
"""The steps of one request: where it waits now, and where its time has gone.

Each moment counts for one step. Of concurrent steps, that is the one that started last. So a slow one gets the time
once the quick ones have ended. A step's text is formatted only when it is asked for.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable
from typing import Protocol, runtime_checkable

from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Waited
from enforcer.util.clock import boot_ns
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)
#: Words that follow "waited for", and the subject that stands for their ``{}``.
Step = tuple[str, Hashable]
STORE: Step = ("the lease store", None)
_DAEMON: Step = ("enforcerd itself", None)


@runtime_checkable
class _NamesRequest(Protocol):
    """The subject of a step whose words have the number of another request."""

    def unnumbered(self) -> str:
        """Return words that are the same whichever request it is."""


class RequestSteps:
    """Tracks the waits of a request from the kernel's question on.

    Code names its waits through ``request_clock.step``.
    """

    def __init__(self, number: int, asked_ns: int, name_of: Callable[[DevNum], str]) -> None:
        self.number = number
        self.verbose = log.isEnabledFor(logging.DEBUG)
        self._name_of = name_of
        self._asked_ns = asked_ns
        self._since_ns = asked_ns
        self._current = _DAEMON
        self._by_task: dict[object, Step] = {}  # in the order in which they began
        self._took_ns: dict[Step, int] = {}
        self._ended = False

    def begin(self, task: object, step: Step | None = None) -> Step | None:
        """End the step of a task, and begin its next, if any. Returns the one that has ended."""
        now_ns = boot_ns()
        self._took_ns[self._current] = self._took_ns.get(self._current, 0) + now_ns - self._since_ns
        self._since_ns = now_ns
        before = self._by_task.pop(task, None)
        if step is None:
            self._current = next(reversed(self._by_task.values()), _DAEMON)
        else:
            self._current = self._by_task[task] = step
            if self.verbose:
                self.log_debug(f"waits for {self._describe(step)}")
        return before

    def end(self) -> None:
        """Stop counting."""
        self._by_task.clear()
        self.begin(None)
        self._ended = True

    def took_ns(self) -> int:
        """Return the nanoseconds from the kernel's question until now, or until :meth:`end`."""
        return (self._since_ns if self._ended else boot_ns()) - self._asked_ns

    def log_debug(self, message: str) -> None:
        """Write a line of the verbose log."""
        at_ms = (boot_ns() - self._asked_ns) / 1e6
        log.debug("request %d, at %.1f ms: %s", self.number, at_ms, for_terminal(message, 1024))

    def current_step(self) -> str:
        """Describe the step that the request is at."""
        return self._describe(self._current)

    def longest(self, exclude: str = "") -> Waited:
        """Find the step that has taken most time in total.

        ``exclude`` is the text of steps to leave out.
        """
        took_ns = {_DAEMON: 0} | self._took_ns
        if not self._ended:
            took_ns[self._current] = took_ns.get(self._current, 0) + boot_ns() - self._since_ns
        step = max((each for each in took_ns if each[0] != exclude), key=took_ns.__getitem__)
        words, subject = step
        unnumbered = words.format(subject.unnumbered()) if isinstance(subject, _NamesRequest) else ""
        return Waited(self._describe(step), took_ns[step], unnumbered)

    def _describe(self, step: Step) -> str:
        words, subject = step
        return words.format(self._name_of(subject) if isinstance(subject, DevNum) else subject or "its device")
