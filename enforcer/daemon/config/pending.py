# SPDX-License-Identifier: GPL-2.0-or-later
"""Names the settings that are changed in the file and not in force, each with the step that applies it.

It tells no value but that of the ttl, because others may be secret.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from enforcer.daemon.config.files import Files, Found
from enforcer.daemon.config.own_session import OwnSession
from enforcer.node import guarantee_offer
from enforcer.node.keeper_state import KeeperState, read_state
from enforcer.settings import Settings, StoreKind, terms
from enforcer.settings.changes import DAEMON, KEEPER, Step, Values, change_of, differing, values

_TTL = "store.ttl"
_WITH_TTL = ("lost.cut", "lost.watchdog", "lost.watchdog_timeout")  # keeper/in_force.py may hold these back
_WITHDRAWING = ("lost.cut", "lost.watchdog", "lost.hypervisor_pauses")
_REMEMBERED = ("node.", "store.", "lost.")  # while the file names another cluster, these do not come from it
_MOST_MISTAKES = 8


class Pending:
    """Compares the last look at the files with the daemon, the keeper and the session."""

    def __init__(self, started_with: Settings, files: Files, session: OwnSession, *, policy_given: bool) -> None:
        """``policy_given``: the command line names the policy, so policy_dirs has no effect."""
        self._run_dir = Path(started_with.paths.run_dir)
        self._kind = started_with.store.kind
        self._files = files
        self._session = session
        self._without_effect = {"paths.policy_dirs"} if policy_given else set()

    def status(self) -> dict[str, object]:
        """The sections ``files`` and ``pending``. It waits for nothing."""
        found = self._files.found
        changed = self._changed(found)
        not_reloaded = [each["setting"] for each in changed if each["step"] == Step.RELOAD]
        if found.settings.change != found.against.settings.change:  # its keys have their remembered values
            not_reloaded.append("store")
        is_named = any(each["setting"] in _WITHDRAWING for each in changed)
        if not is_named and guarantee_offer.is_outdated(self._run_dir, found.settings):
            not_reloaded.append("lost")  # an edit has withdrawn a promise, and was undone
        return {
            "files": {
                "policy_differs": found.policy_differs,
                "not_reloaded": not_reloaded,
                "mistakes": list(found.mistakes[:_MOST_MISTAKES]),
            },
            "pending": [each for each in changed if each["step"] != Step.RELOAD],
        }

    def settings(self) -> list[dict[str, object]]:
        """The changed settings that no reload applies."""
        return [each for each in self._changed(self._files.found) if each["step"] != Step.RELOAD]

    def _changed(self, found: Found) -> list[dict[str, object]]:
        keeper = read_state(self._run_dir) if self._session.keeper_runs() else KeeperState()
        wanted = terms.as_wanted(found.settings)
        steps = dict[str, Step]()
        programs = dict[str, list[str]]()
        for program, in_force in (KEEPER, keeper.settings), (DAEMON, found.against.in_force):
            for name, step in self._of_program(program, in_force, values(wanted, program)):
                if steps.get(name, Step.RELOAD) is Step.RELOAD:
                    steps[name] = step
                programs.setdefault(name, []).append(program)
        if "lost.watchdog" in steps and terms.watchdog_never_stops(self._run_dir):
            steps["lost.watchdog"] = Step.REBOOT
        store = wanted.store
        if store.kind is StoreKind.SANLOCK and keeper.io_timeout_s not in (0, store.io_timeout_s):
            steps["store.io_timeout"] = Step.REBOOT
        needed = {step for name, step in steps.items() if self._counts(name, found)}
        times = dict[str, dict[str, int]]()
        granted_s = self._session.granted_ttl_s()
        wanted_s = max(store.deadlines().ttl_s, keeper.least_ttl_s)
        if self._kind is store.kind is StoreKind.ETCD and granted_s and granted_s != wanted_s:
            steps |= dict.fromkeys((_TTL, *steps.keys() & _WITH_TTL), Step.SESSION)
            times[_TTL] = {"wanted_s": int(wanted_s), "granted_s": int(granted_s)}
        return [
            {"setting": name, "step": _raised(step, needed), "programs": programs.get(name, []), **times.get(name, {})}
            for name, step in sorted(steps.items())
            if self._counts(name, found)
        ]

    def _counts(self, name: str, found: Found) -> bool:
        return name not in self._without_effect and not (found.settings.change and name.startswith(_REMEMBERED))

    def _of_program(self, program: str, in_force: Values, read: Values) -> Iterator[tuple[str, Step]]:
        if program == KEEPER:  # one of another version knows other settings, or tells none
            in_force = {name: in_force.get(name, value) for name, value in read.items()}
        other_store = in_force["store.kind"] != read["store.kind"]
        by_restart = {Step.SESSION}  # the granted ttl is compared by itself
        if program == KEEPER and _is_https(read) and not _is_https(in_force):  # it has not loaded OpenSSL
            by_restart.add(Step.RELOAD)
        if self._kind is not StoreKind.SANLOCK:
            by_restart.add(Step.REBOOT)
        for name in differing(in_force, read):
            step = change_of(name).step
            if other_store and name.startswith("store."):
                step = Step.DRAIN
            elif step in by_restart and name.startswith("store."):
                step = Step.RESTART
            yield name, step


def _raised(step: Step, needed: set[Step]) -> str:
    """A restart applies the whole file, so it must be safe for every changed setting."""
    if step is not Step.RELOAD and Step.REBOOT in needed:
        return str(Step.REBOOT)
    return str(Step.DRAIN if step is Step.RESTART and Step.DRAIN in needed else step)


def _is_https(settings: Values) -> bool:
    endpoints = settings["store.endpoints"]
    return isinstance(endpoints, list) and any(str(each).startswith("https:") for each in endpoints)
