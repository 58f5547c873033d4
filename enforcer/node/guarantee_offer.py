# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides which kind of self-fencing a new lease may promise.

The keeper goes on with the times of this boot's terms, because older leases rely on them. But the settings may have
withdrawn a promise since. So keeper and daemon note what the settings allow whenever they start or reload, and the last
note counts. A new lease promises only what both allow, and nothing while the machine is going to sleep.
"""

from __future__ import annotations

import contextlib
import logging
import os
from functools import cache
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.linux.files.small_file import content
from enforcer.model.guarantee import CutReadiness, FencingTiers, GuaranteeOffer, choose_guarantee
from enforcer.model.lease import Guarantee
from enforcer.node.identity import read_tiers
from enforcer.settings import Settings
from enforcer.settings.lost import HypervisorPauses, LostSettings
from enforcer.settings.terms import without_terms

log = logging.getLogger(__name__)
ALLOWED = "allowed-promises"  # words; a time is not among them, because a changed one withdraws nothing
SLEEPING = "sleeping"  # tools/shipped/systemd/sleep has let a sleep begin, and that has not ended
GOING_TO_SLEEP = "this machine is going to sleep"
_PAUSES = "pauses"


def current_offer(run_dir: Path, ready: CutReadiness) -> GuaranteeOffer:
    """Return what a lease that is requested now may promise. Never raises."""
    tiers = read_tiers(run_dir)
    if tiers is not None and (tiers.cut_s or tiers.watchdog_s):
        if sleep_has_begun(run_dir):
            return GuaranteeOffer(Guarantee.NONE, GOING_TO_SLEEP)
        if (allowed := _read_allowed(run_dir)) is not None:
            cut_s = tiers.cut_s if Guarantee.CUT in allowed else 0.0
            tiers = FencingTiers(cut_s, tiers.watchdog_s if Guarantee.WATCHDOG in allowed else 0.0, _PAUSES in allowed)
    return choose_guarantee(tiers, ready)


def is_withdrawn(run_dir: Path, promised: Guarantee) -> bool:
    """Return True if the settings no longer allow this kind of self-fencing."""
    allowed = _read_allowed(run_dir)
    return allowed is not None and promised not in allowed


def sleep_has_begun(run_dir: Path) -> bool:
    """Return True if it is too late for a promise to keep the machine awake."""
    return os.path.lexists(f"{run_dir}/{SLEEPING}")


def record_allowed(run_dir: Path, settings: Settings) -> None:
    """Record which promises these settings allow.

    If that fails, they allow nothing. Never raises.
    """
    allowed = _next_allowed(run_dir, settings)
    if allowed == _read_allowed(run_dir):
        return
    try:
        atomic_file.write(run_dir / ALLOWED, " ".join(allowed), mode=0o644)
    except OSError as error:
        log.error("cannot note which promises the settings allow: %s", error)
        with contextlib.suppress(OSError):
            os.close(os.open(run_dir / ALLOWED, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644))  # it needs no space


def is_outdated(run_dir: Path, settings: Settings) -> bool:
    """Return True if the recorded promises come from other settings than these."""
    return _read_allowed(run_dir) not in (None, _next_allowed(run_dir, settings))


def _next_allowed(run_dir: Path, settings: Settings) -> list[str]:
    allowed = _allowed_by(without_terms(settings).lost)
    # Settings that name another cluster have the remembered [lost], which may be from before a withdrawal.
    noted = _read_allowed(run_dir) if settings.change and allowed != [_PAUSES] else None
    return allowed if noted is None else noted


def _allowed_by(lost: LostSettings) -> list[str]:
    kinds = {Guarantee.CUT: lost.cut_s, Guarantee.WATCHDOG: lost.watchdog}
    allowed = [str(kind) for kind, is_set in kinds.items() if is_set]
    if allowed and lost.tiers(_cpuinfo() if lost.hypervisor_pauses is HypervisorPauses.AUTO else "").pauses:
        return [_PAUSES]
    return allowed


def _read_allowed(run_dir: Path) -> list[str] | None:
    """Read the recorded promises.

    None if no program has recorded any, as up to 0.5.0.
    """
    try:
        return content(f"{run_dir}/{ALLOWED}").decode(errors="replace").split()
    except FileNotFoundError:
        return None
    except OSError:
        return []


@cache
def _cpuinfo() -> str:
    return Path("/proc/cpuinfo").read_text(errors="replace")
