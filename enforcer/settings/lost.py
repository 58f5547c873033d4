# SPDX-License-Identifier: GPL-2.0-or-later
"""The settings section [lost]: what stops this node's writes when it cannot renew its session."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from enforcer.model.guarantee import FencingTiers, clock_may_stop
from enforcer.settings.eviction import Eviction


class HypervisorPauses(StrEnum):
    """The setting that says if this machine may be paused together with its clock.

    If so, no promise about time can be kept.
    """

    AUTO = "auto"  # yes on a virtual machine
    YES = "yes"
    NO = "no"


@dataclass(frozen=True, slots=True)
class LostSettings:
    """The settings section [lost]."""

    cut_s: float = field(
        default=0.0,
        metadata={
            "help": "Time in which a node without a session must remove its leased disks, such as 6s; 0s for no cut",
            "key": "cut",
            "kind": "budget",
        },
    )
    hypervisor_pauses: HypervisorPauses = field(
        default=HypervisorPauses.AUTO,
        metadata={
            "help": "Whether this machine can be paused or migrated: auto (yes if it is a virtual one), yes or no",
            "key": "",
            "kind": "pauses",
        },
    )
    watchdog: str = field(
        default="",
        metadata={
            "help": "Watchdog device that nothing else uses, as /dev/watchdog1; none if empty",
            "key": "",
            "kind": "path",
        },
    )
    watchdog_timeout_s: float = field(
        default=10.0,
        metadata={
            "help": "Longest time from the last regular feeding of the watchdog to the reset of this machine",
            "key": "watchdog_timeout",
            "kind": "duration",
        },
    )

    reservation: tuple[str, ...] = field(
        default=(),
        metadata={
            "help": "LUNs that are reserved at the storage for their holder, as wwn-0x5000c5*",
            "key": "",
            "kind": "strings",
        },
    )
    reservation_volatile: bool = field(
        default=False,
        metadata={
            "help": "Whether LUNs are reserved even if their storage forgets that when it loses power",
            "key": "",
            "kind": "boolean",
        },
    )
    reservation_eviction: Eviction = field(
        default=Eviction.AUTO,
        metadata={
            "help": "Command that ends an evicted node's pending writes on SCSI: auto, abort or reset",
            "key": "",
            "kind": "eviction",
        },
    )

    @property
    def max_tiers(self) -> FencingTiers:
        """The most that would be promised on any machine, for which the deadlines must leave time."""
        return FencingTiers(self.cut_s, self.watchdog_timeout_s if self.watchdog else 0.0)

    def tiers(self, cpuinfo: str) -> FencingTiers:
        """Return the tiers to leave time for on the machine with this /proc/cpuinfo.

        The watchdog's time counts only once the watchdog is really held.
        """
        stops = (
            clock_may_stop(cpuinfo)
            if self.hypervisor_pauses is HypervisorPauses.AUTO
            else self.hypervisor_pauses is HypervisorPauses.YES
        )
        return FencingTiers(pauses=True) if stops else self.max_tiers
