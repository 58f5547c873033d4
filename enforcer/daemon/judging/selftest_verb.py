# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon's side of ``enforcer selftest``. Its refusals are recorded as notes, so they set off no alert."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.reporting.recorder import AuditRecorder
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Effect
from enforcer.settings import PathSettings
from enforcer.util.errors import UsageError

_REFUSALS = (EventKind.GUARD_REFUSED, EventKind.ALARM, EventKind.NO_ANSWER)
_MOUNTS = (EventKind.MOUNT_DONE, EventKind.UMOUNT)


class SelftestVerb:
    """Handler of the verb ``selftest``. ``others`` gets all kernel events that are not the test's."""

    def __init__(
        self, devices: Devices, recorder: AuditRecorder, paths: PathSettings, others: Callable[[KernelEvent], None]
    ) -> None:
        self._devices, self._recorder, self._paths, self._others = devices, recorder, paths, others

    async def answer(self, request: Mapping[str, object]) -> dict[str, object]:
        """Refuse the device ``major``:``minor`` from now on, or permit it. The answer says where log and pins are."""
        major, minor = request.get("major"), request.get("minor")
        effect = Effect.PERMIT if request.get("refuse") is False else Effect.REFUSE
        dev = DevNum(major, minor) if type(major) is int and type(minor) is int else None
        if dev is None or not self._devices.table.scratch.set_effect(dev, effect):
            raise UsageError("that is no scratch device of the self-test", hint="enforcer selftest")
        await self._devices.scanner.scan_for_use([dev])
        await self._devices.classifier.reclassify([dev])
        return {"log_dir": self._paths.log_dir, "pins": self._paths.bpffs}

    def on_kernel_event(self, event: KernelEvent) -> None:
        """Record a refusal of the test's device, and pass other events on."""
        if event.kind not in _REFUSALS + _MOUNTS or self._devices.table.scratch.effect(event.dev) is None:
            self._others(event)
        elif event.kind in _REFUSALS:
            self._recorder.record_self_test(event.dev, event.tgid)
