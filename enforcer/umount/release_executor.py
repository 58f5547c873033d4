# SPDX-License-Identifier: GPL-2.0-or-later
"""Stops the layers below an unmounted filesystem, and waits until its leases are released.

Nothing is taken back here: the filesystem stays unmounted, and a lease that stays is named with its reason.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from enforcer.model.disks.resource import ResourceId, ResourceSet
from enforcer.umount.executor import UmountStepFailed
from enforcer.umount.node_stacks import DaemonSnapshot
from enforcer.umount.plan import Command, ReleasePlan, UmountStep, shown
from enforcer.util.errors import EnforcerError

_POLL_S = 0.3
_GRACE_S = 3.0  # for a use that is just ending
_TRIES = 3  # udev may probe a device at the moment of its stop
_SETTLE = ("udevadm", "settle", "--timeout=10")
_SETTLE_S = 15.0


@dataclass(slots=True)
class ReleaseResult:
    """The result of a release.

    The leases are released if ``keeps`` is empty. All texts are escaped.
    """

    done: list[str] = field(default_factory=list)  # commands
    leases: list[str] = field(default_factory=list)  # that this node still holds
    keeps: list[str] = field(default_factory=list)  # sentences


class ReleaseExecutor:
    """Executes a release plan.

    ``plan`` plans again, and ``ask`` asks the daemon; both raise EnforcerError. ``run`` raises UmountStepFailed.
    ``report`` receives each command, and ``is_interrupted`` is true when no further step is wanted.
    """

    def __init__(
        self,
        plan: Callable[[], ReleasePlan],
        ask: Callable[[], DaemonSnapshot],
        run: Callable[[Command, float], None],
        report: Callable[[str], None],
        is_interrupted: Callable[[], bool],
    ) -> None:
        self._plan, self._ask, self._run, self._report, self._is_interrupted = plan, ask, run, report, is_interrupted

    def carry_out(self, confirmed: ReleasePlan, within_s: float) -> ReleaseResult:
        """Stop what was confirmed and is still unused. Pacemaker may have stopped a part, and a use may have begun."""
        result, resources = ReleaseResult(), confirmed.resources
        try:
            now = self._plan_when_quiet()
            resources |= now.resources
            result.keeps += now.keeps
            if new := sorted(now.stopped - confirmed.stopped):
                result.keeps.append(f"nothing is stopped, because the confirmed plan lacks {', '.join(new)}")
            for step in () if new else now.steps:
                self._stop(step)
                result.done.append(shown(step.command))
        except (UmountStepFailed, EnforcerError) as error:
            result.keeps.append(str(error))
        try:
            self._await_release(ResourceSet(resources), 0.0 if result.keeps else within_s, result)
        except EnforcerError as error:
            result.keeps.append(f"its leases cannot be checked: {error}")
        return result

    def _settle(self) -> None:
        with contextlib.suppress(UmountStepFailed):  # a node may lack udev
            self._run(_SETTLE, _SETTLE_S)

    def _plan_when_quiet(self) -> ReleasePlan:
        self._settle()
        end_s = time.monotonic() + _GRACE_S
        while (now := self._plan()).keeps and time.monotonic() < end_s and not self._is_interrupted():
            time.sleep(_POLL_S)
        return now

    def _stop(self, step: UmountStep) -> None:
        """Run one step, with retries.

        Raises UmountStepFailed.
        """
        if self._is_interrupted():
            raise UmountStepFailed("it was interrupted")
        self._report(shown(step.command))
        end_s = time.monotonic() + step.within_s
        for left in reversed(range(_TRIES)):
            try:
                self._run(step.command, step.within_s)
                return
            except UmountStepFailed:
                if not left or time.monotonic() >= end_s:  # one that hangs is still at work
                    raise
            time.sleep(_POLL_S)
            self._settle()

    def _await_release(self, resources: ResourceSet, within_s: float, result: ReleaseResult) -> None:
        """Wait until the leases are released, and record those that stay.

        Raises EnforcerError if the daemon or the store is still silent at the end.
        """
        end_s, pools = time.monotonic() + within_s, set[ResourceId]()
        while True:
            is_last = time.monotonic() >= end_s or self._is_interrupted()
            try:
                snapshot = self._ask()
            except EnforcerError:
                if is_last:
                    raise
            else:
                left = {each for each in snapshot.leases if resources.overlaps(each)}
                pools.update(*(snapshot.leases[each] for each in left))
                left |= pools & snapshot.leases.keys()
                if not left or is_last:
                    break
            time.sleep(_POLL_S)
        result.leases = sorted(map(str, left))
        if not left:
            result.keeps.clear()
        elif not result.keeps:
            luns = {each.lun for each in left}
            waited = "it was interrupted" if self._is_interrupted() else f"it is not released within {within_s:g} s"
            result.keeps = [reason for lun, reason in snapshot.reasons if lun in luns] or [waited]
