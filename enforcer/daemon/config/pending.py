# SPDX-License-Identifier: GPL-2.0-or-later
"""Name the settings that are changed in the file and not in force, with the step for each.

It reports no value but that of the ttl, because others may be secret.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from enforcer.daemon.config.files import ConfigCheckResult, ConfigFileWatch
from enforcer.daemon.config.own_session import OwnSession
from enforcer.node import guarantee_offer
from enforcer.node.keeper_state import KeeperState, read_state
from enforcer.settings import Settings, StoreKind, terms
from enforcer.settings.changes import DAEMON, KEEPER, ApplyStep, Values, change_of, differing_names, values

_TTL = "store.ttl"
_WITH_TTL = ("lost.cut", "lost.watchdog", "lost.watchdog_timeout")  # keeper/in_force.py may hold these back
_WITHDRAWING = ("lost.cut", "lost.watchdog", "lost.hypervisor_pauses")
_REMEMBERED = ("node.", "store.", "lost.")  # while the file names another cluster, these do not come from it
_MAX_ERRORS = 8


class PendingSettings:
    """Compares the last check of the files with the daemon, the keeper and the session."""

    def __init__(
        self, started_with: Settings, files: ConfigFileWatch, session: OwnSession, *, policy_given: bool
    ) -> None:
        """Store the collaborators.

        With ``policy_given``, the command line names the policy, so policy_dirs has no effect.
        """
        self._run_dir = Path(started_with.paths.run_dir)
        self._kind = started_with.store.kind
        self._files = files
        self._session = session
        self._without_effect = {"paths.policy_dirs"} if policy_given else set()

    def status(self) -> dict[str, object]:
        """Return the sections ``files`` and ``pending``, without waiting."""
        found = self._files.found
        changed = self._changed(found)
        not_reloaded = [each["setting"] for each in changed if each["step"] == ApplyStep.RELOAD]
        if found.settings.change != found.against.settings.change:  # its keys have their remembered values
            not_reloaded.append("store")
        is_named = any(each["setting"] in _WITHDRAWING for each in changed)
        if not is_named and guarantee_offer.is_outdated(self._run_dir, found.settings):
            not_reloaded.append("lost")  # an edit has withdrawn a promise, and was undone
        return {
            "files": {
                "policy_differs": found.policy_differs,
                "not_reloaded": not_reloaded,
                "mistakes": list(found.errors[:_MAX_ERRORS]),
            },
            "pending": [each for each in changed if each["step"] != ApplyStep.RELOAD],
        }

    def settings(self) -> list[dict[str, object]]:
        """List the changed settings that no reload applies."""
        return [each for each in self._changed(self._files.found) if each["step"] != ApplyStep.RELOAD]

    def _changed(self, found: ConfigCheckResult) -> list[dict[str, object]]:
        keeper = read_state(self._run_dir) if self._session.is_keeper_running() else KeeperState()
        wanted = terms.without_terms(found.settings)
        steps = dict[str, ApplyStep]()
        programs = dict[str, list[str]]()
        for program, in_force in (KEEPER, keeper.settings), (DAEMON, found.against.in_force):
            for name, step in self._steps_for_program(program, in_force, values(wanted, program)):
                if steps.get(name, ApplyStep.RELOAD) is ApplyStep.RELOAD:
                    steps[name] = step
                programs.setdefault(name, []).append(program)
        if "lost.watchdog" in steps and terms.watchdog_never_stops(self._run_dir):
            steps["lost.watchdog"] = ApplyStep.REBOOT
        store = wanted.store
        if store.kind is StoreKind.SANLOCK and keeper.io_timeout_s not in (0, store.io_timeout_s):
            steps["store.io_timeout"] = ApplyStep.REBOOT
        needed = {step for name, step in steps.items() if self._is_relevant(name, found)}
        times = dict[str, dict[str, int]]()
        granted_s = self._session.granted_ttl_s()
        wanted_s = max(store.deadlines().ttl_s, keeper.least_ttl_s)
        if self._kind is store.kind is StoreKind.ETCD and granted_s and granted_s != wanted_s:
            steps |= dict.fromkeys((_TTL, *steps.keys() & _WITH_TTL), ApplyStep.SESSION)
            times[_TTL] = {"wanted_s": int(wanted_s), "granted_s": int(granted_s)}
        return [
            {
                "setting": name,
                "step": _escalate(step, needed),
                "programs": programs.get(name, []),
                **times.get(name, {}),
            }
            for name, step in sorted(steps.items())
            if self._is_relevant(name, found)
        ]

    def _is_relevant(self, name: str, found: ConfigCheckResult) -> bool:
        return name not in self._without_effect and not (found.settings.change and name.startswith(_REMEMBERED))

    def _steps_for_program(self, program: str, in_force: Values, read: Values) -> Iterator[tuple[str, ApplyStep]]:
        if program == KEEPER:  # one of another version knows other settings, or reports none
            in_force = {name: in_force.get(name, value) for name, value in read.items()}
        other_store = in_force["store.kind"] != read["store.kind"]
        by_restart = {ApplyStep.SESSION}  # the granted ttl is compared by itself
        if program == KEEPER and _is_https(read) and not _is_https(in_force):  # it has not loaded OpenSSL
            by_restart.add(ApplyStep.RELOAD)
        if self._kind is not StoreKind.SANLOCK:
            by_restart.add(ApplyStep.REBOOT)
        for name in differing_names(in_force, read):
            step = change_of(name).step
            if other_store and name.startswith("store."):
                step = ApplyStep.DRAIN
            elif step in by_restart and name.startswith("store."):
                step = ApplyStep.RESTART
            yield name, step


def _escalate(step: ApplyStep, needed: set[ApplyStep]) -> str:
    """Raise a step to the strongest one that the other changes need.

    A restart applies the whole file, so it must be safe for every changed setting.
    """
    if step is not ApplyStep.RELOAD and ApplyStep.REBOOT in needed:
        return str(ApplyStep.REBOOT)
    return str(ApplyStep.DRAIN if step is ApplyStep.RESTART and ApplyStep.DRAIN in needed else step)


def _is_https(settings: Values) -> bool:
    endpoints = settings["store.endpoints"]
    return isinstance(endpoints, list) and any(str(each).startswith("https:") for each in endpoints)
