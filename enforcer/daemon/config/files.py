# SPDX-License-Identifier: GPL-2.0-or-later
"""Check whether the settings and policy files still match what the daemon has loaded.

A check reads the files in a thread, and parses only those that have changed. It goes by their content, because two
edits can have the same time and size.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Generic, TypeVar

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.config.policies import load_policy
from enforcer.policy.document import LocatedErrors, Problem, read_bytes
from enforcer.policy.parse import policy_files
from enforcer.policy.rules import Policy
from enforcer.settings import DEFAULT_PATH, Settings
from enforcer.settings import load as load_settings
from enforcer.settings.changes import Values

log = logging.getLogger(__name__)
T = TypeVar("T")
_EVERY_S = 9.0
_WAIT_S = 2.0  # for one check; the disk of the files may hang


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    """The result of the start, or of the last reload that has succeeded."""

    settings: Settings  # as they were read
    in_force: Values
    policy: Policy
    policy_stamp: object  # from before the policy was read


@dataclass(frozen=True, slots=True)
class ConfigCheckResult:
    """The result of a check. If the settings file has an error, ``settings`` are the last loaded."""

    against: LoadedConfig
    settings: Settings
    policy_differs: bool = False
    errors: tuple[str, ...] = ()  # only file and line, because the files may be private


def policy_stamp(settings: Settings) -> object:
    """Return a value that changes with the policy's files."""
    problems: list[Problem] = []
    return _stamp(policy_files(settings.paths.policy_dirs, problems), problems)


def _stamp(files: Iterable[str], problems: list[Problem]) -> object:
    return [(file, hash(read_bytes(file, problems))) for file in files], problems


def _settings_stamp(file: str) -> object:
    """Return a value that changes with the settings file, its mode and the host name.

    The mode decides whether a password may stand in the file, and the host's name is the node's by default.
    """
    try:
        mode = os.stat(file).st_mode  # noqa: PTH116, a Path takes longer than the call
    except OSError:
        mode = 0
    return _stamp([file], []), mode, os.uname().nodename


def _comparable(policy: Policy) -> object:
    """Return the policy's content without source positions, for comparing.

    The digest leaves out keys that decide no verdict, such as on_mounted.
    """
    return policy.defaults, [replace(rule, file="", line=0) for rule in policy.rules]


class _ParseCache(Generic[T]):
    """The outcome of the last parse, which holds as long as the stamp is the same."""

    def __init__(self, label: str) -> None:
        self._label = label
        self._stamp: object = None
        self._outcome: tuple[T | None, tuple[str, ...]] = (None, ())

    def get(self, stamp: object, parse: Callable[[], T]) -> tuple[T | None, tuple[str, ...]]:
        """Return the parsed result, or None and the locations of the errors."""
        if stamp != self._stamp:
            try:
                self._outcome = parse(), ()
            except LocatedErrors as error:
                places = (f"{each.file}:{each.line}" if each.line else each.file for each in error.problems)
                self._outcome = None, tuple(dict.fromkeys(places))
            except Exception:  # an edit must not end the daemon
                log.exception("%s cannot be compared with what is in force", self._label)
                self._outcome = None, (self._label,)
            self._stamp = stamp
        return self._outcome


class ConfigFileWatch:
    """Watches the configuration files. One check runs at a time, so a hanging disk costs one thread."""

    def __init__(self, started_with: Settings, loaded: Callable[[], LoadedConfig], *, audit_only: bool) -> None:
        self._started_with = started_with
        self._loaded = loaded
        self._audit_only = audit_only
        self._settings = _ParseCache[Settings]("the settings")
        self._policy = _ParseCache[bool]("the policy")
        self._found: ConfigCheckResult | None = None
        self._checking: asyncio.Future[None] | None = None

    @property
    def found(self) -> ConfigCheckResult:
        """The result of the last check, or of a reload since then."""
        loaded = self._loaded()
        found = self._found
        return found if found is not None and found.against is loaded else ConfigCheckResult(loaded, loaded.settings)

    async def run(self) -> None:
        """Check the files periodically."""
        while True:
            await tick(_EVERY_S)
            await self.refresh()

    async def refresh(self) -> None:
        """Bring ``found`` up to date, unless that takes long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_S):
                if self._checking is not None and not self._checking.done():  # it may have begun before an edit
                    await asyncio.wait([self._checking])
                if self._checking is None or self._checking.done():
                    self._checking = asyncio.get_running_loop().run_in_executor(None, self._check, self._loaded())
                await asyncio.wait([self._checking])

    def _check(self, loaded: LoadedConfig) -> None:
        file = self._started_with.file
        settings, errors = self._settings.get(
            _settings_stamp(file or DEFAULT_PATH), partial(load_settings, file or None)
        )
        stamp = policy_stamp(self._started_with)
        differs: bool | None = False
        if stamp != loaded.policy_stamp:
            differs, more = self._policy.get((stamp, loaded.policy.generation), partial(self._differs, loaded.policy))
            errors += more
        self._found = ConfigCheckResult(loaded, settings or loaded.settings, differs is not False, errors)

    def _differs(self, in_force: Policy) -> bool:
        return _comparable(load_policy(self._started_with, 0, audit_only=self._audit_only)) != _comparable(in_force)
