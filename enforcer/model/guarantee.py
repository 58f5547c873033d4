# SPDX-License-Identifier: GPL-2.0-or-later
"""Choose the guarantee that a new lease of this node may promise, with a reason. No I/O.

A guarantee is a promise to nodes that cannot ask us any more: they take over by the clock alone. So it is made only
while everything that keeps it is at work, and time for it is left before the session ends (``model/deadlines.py``).
"""

from __future__ import annotations

from dataclasses import dataclass

from enforcer.model.lease import Guarantee


@dataclass(frozen=True, slots=True)
class FencingTiers:
    """The time that the keeper reserves for each tier before the session ends; 0 for an absent tier."""

    cut_s: float = 0.0
    watchdog_s: float = 0.0
    pauses: bool = False  # the machine may be paused with its clock, so nothing is promised


@dataclass(frozen=True, slots=True)
class CutReadiness:
    """The readiness of what carries out a cut. Each field is "", or why it is not ready."""

    revoker: str = "enforcer-revoker is not running"
    devices: str = ""  # "sda2 lies on vda, which cannot be cut"


@dataclass(frozen=True, slots=True)
class GuaranteeOffer:
    """The guarantee to promise, and in one clause why it is no better one."""

    guarantee: Guarantee
    reason: str = ""


def choose_guarantee(tiers: FencingTiers | None, ready: CutReadiness) -> GuaranteeOffer:
    """Choose what a lease that is asked for now may promise.

    ``tiers`` is None if the keeper has no session.
    """
    if tiers is None:
        return GuaranteeOffer(Guarantee.NONE, "this node has no session whose end could be foreseen")
    if tiers.pauses:
        return GuaranteeOffer(Guarantee.NONE, "this machine may be paused together with its clock (hypervisor_pauses)")
    why = "no cut is configured" if not tiers.cut_s else ready.revoker or ready.devices
    if not why:
        return GuaranteeOffer(Guarantee.CUT)
    if tiers.watchdog_s:
        return GuaranteeOffer(Guarantee.WATCHDOG, why)
    return GuaranteeOffer(Guarantee.NONE, why)


def clock_may_stop(cpuinfo: str) -> bool:
    """Return True on a virtual machine (X86_FEATURE_HYPERVISOR), and where that is unknown.

    Only x86 shows that flag in /proc/cpuinfo.
    """
    flags = next((line.partition(":")[2].split() for line in cpuinfo.splitlines() if line.startswith("flags")), None)
    return flags is None or "hypervisor" in flags
