# SPDX-License-Identifier: GPL-2.0-or-later
"""The scratch devices of ``enforcer selftest``. No rule applies to them: the test says whether they are refused."""

from __future__ import annotations

from pathlib import Path

from enforcer.kernel import abi
from enforcer.kernel.selftest import SCRATCH, TABLE_ERRNO
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Effect

ENTRIES = {
    Effect.PERMIT: abi.GuardTableEntry(state=abi.GuardState.UNGUARDED),
    Effect.REFUSE: abi.GuardTableEntry(
        abi.GuardState.FREE, abi.GuardFlag.LOOP | abi.GuardFlag.LOOP_REFUSE, -TABLE_ERRNO
    ),
}


class ScratchDevices:
    """Registry of the self-test's scratch devices.

    Only a loop device on the test's memory can be one. So no disk is ever taken out of the policy.
    """

    def __init__(self) -> None:
        self._effects: dict[DevNum, Effect] = {}

    def set_effect(self, dev: DevNum, effect: Effect) -> bool:
        """Set the effect for as long as the device is a scratch device. False if it is none."""
        self._effects[dev] = effect
        return self.effect(dev) is not None

    def effect(self, dev: DevNum | None) -> Effect | None:
        """Return the effect for a scratch device, or None for any other device."""
        if dev is None or dev not in self._effects:
            return None
        try:
            if Path(f"/sys/dev/block/{dev}/loop/backing_file").read_bytes() == f"/memfd:{SCRATCH} (deleted)\n".encode():
                return self._effects[dev]
        except OSError:
            pass  # the test is over
        del self._effects[dev]
        return None
