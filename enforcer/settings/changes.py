# SPDX-License-Identifier: GPL-2.0-or-later
"""For each setting: the programs that use it, and the step that brings a change into force."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from enforcer.settings.sections import SETTINGS, Settings

DAEMON = "enforcerd"
KEEPER = "enforcer-keeper"
_REVOKER = "enforcer-revoker"
_BOTH = (KEEPER, DAEMON)

Values = Mapping[str, object]  # by name, as "store.ttl". Some are secret.


class ApplyStep(StrEnum):
    """The safe method to apply a change."""

    RELOAD = "reload"
    RESTART = "restart"  # disks may stay in use
    DRAIN = "drain"  # a restart while no lease is held: a lease keeps the name and the promises of its grant
    SESSION = "session"  # etcd cannot change the ttl of a session
    REBOOT = "reboot"  # sanlock's lock space, the pinned gate and the run directory outlast the programs


class SettingChange(NamedTuple):
    """The step that applies a change of one setting, and the programs that use the setting."""

    step: ApplyStep
    programs: tuple[str, ...]


def _rows(step: ApplyStep, programs: tuple[str, ...], section: str, keys: str) -> dict[str, SettingChange]:
    return {f"{section}.{key}": SettingChange(step, programs) for key in keys.split()}


# A key * stands for the names that a site chooses. With Kubernetes, a restart applies store.ttl.
CHANGES: Mapping[str, SettingChange] = {
    **_rows(ApplyStep.RELOAD, _BOTH, "store", "endpoints ca cert key server_name username password_file"),
    **_rows(ApplyStep.RELOAD, _BOTH, "store", "token_file exec_file"),
    **_rows(ApplyStep.RELOAD, (DAEMON,), "findings", "accept"),
    **_rows(ApplyStep.RESTART, (DAEMON,), "cluster", "view power_agents"),
    **_rows(ApplyStep.RESTART, (DAEMON,), "daemon", "group on_conflict protect"),
    **_rows(ApplyStep.RESTART, (DAEMON,), "disks", "*"),
    **_rows(ApplyStep.RESTART, (DAEMON,), "fencing", "on_demand reservation_tools *"),
    **_rows(ApplyStep.RESTART, (DAEMON,), "lost", "reservation_eviction"),
    **_rows(ApplyStep.RESTART, (DAEMON,), "lvm", "programs whole_groups"),
    **_rows(ApplyStep.RESTART, (DAEMON,), "paths", "log_dir policy_dirs"),
    **_rows(ApplyStep.RESTART, (KEEPER,), "keeper", "restart"),
    **_rows(ApplyStep.RESTART, _BOTH, "keeper", "progress_timeout"),
    **_rows(ApplyStep.RESTART, _BOTH, "store", "renew"),
    **_rows(ApplyStep.DRAIN, (DAEMON,), "lost", "reservation reservation_volatile"),
    **_rows(ApplyStep.DRAIN, (DAEMON,), "store", "path command socket schema"),
    **_rows(ApplyStep.DRAIN, (KEEPER,), "lost", "cut hypervisor_pauses watchdog watchdog_timeout"),
    **_rows(ApplyStep.DRAIN, _BOTH, "node", "name"),
    **_rows(ApplyStep.DRAIN, _BOTH, "paths", "state_dir"),
    **_rows(ApplyStep.DRAIN, _BOTH, "store", "kind cluster"),  # after the confirmation that membership.py asks for
    **_rows(ApplyStep.SESSION, _BOTH, "store", "ttl"),
    **_rows(ApplyStep.REBOOT, _BOTH, "store", "device host_id io_timeout"),
    **_rows(ApplyStep.REBOOT, _BOTH, "paths", "bpffs"),
    **_rows(ApplyStep.REBOOT, (_REVOKER, *_BOTH), "paths", "run_dir"),
}


def change_of(name: str) -> SettingChange:
    """Return the row for a name of :func:`values`."""
    return CHANGES.get(name) or CHANGES[f"{name.partition('.')[0]}.*"]


def values(settings: Settings, program: str) -> dict[str, object]:
    """Return all values that the program uses, without their locations.

    Those of the keeper fit into JSON.
    """
    found: dict[str, object] = {f"fencing.{node}": agent for node, agent in settings.fencing.nodes.items()}
    found |= {f"disks.{name}": set(given.ids) for name, given in settings.disks.names.items()}
    for setting in SETTINGS:
        value = getattr(getattr(settings, setting.section), setting.attribute)
        found[f"{setting.section}.{setting.key}"] = list(value) if isinstance(value, tuple) else value
    return {name: value for name, value in found.items() if program in change_of(name).programs}


def differing_names(one: Values, other: Values) -> list[str]:
    """List the names whose values differ, or that only one has."""
    return sorted(name for name in {*one, *other} if one.get(name) != other.get(name))


def after_reload(in_force: Values, read: Values) -> dict[str, object]:
    """Return the values in force after a reload of ``read``.

    The access settings for another kind of store are not applied.
    """
    same_store = in_force["store.kind"] == read["store.kind"]
    taken = (name for name in read if change_of(name).step is ApplyStep.RELOAD)
    return {**in_force, **{name: read[name] for name in taken if same_store or not name.startswith("store.")}}
