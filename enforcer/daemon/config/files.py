# SPDX-License-Identifier: GPL-2.0-or-later
"""Looks whether the files of settings and policy still say what the daemon has taken from them.

A look reads the files in a thread, and parses only those that have changed. It goes by their content, because two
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
_WAIT_S = 2.0  # for a look; the disk of the files may hang


@dataclass(frozen=True, slots=True)
class Taken:
    """The result of the start, or of the last reload that has succeeded."""

    settings: Settings  # as they were read
    in_force: Values
    policy: Policy
    policy_stamp: object  # from before the policy was read


@dataclass(frozen=True, slots=True)
class Found:
    """The result of a look. ``settings`` are the last taken if their file has a mistake."""

    against: Taken
    settings: Settings
    policy_differs: bool = False
    mistakes: tuple[str, ...] = ()  # only file and line, because the files may be private


def policy_stamp(settings: Settings) -> object:
    """A value that changes with the policy's files."""
    problems: list[Problem] = []
    return _stamp(policy_files(settings.paths.policy_dirs, problems), problems)


def _stamp(files: Iterable[str], problems: list[Problem]) -> object:
    return [(file, hash(read_bytes(file, problems))) for file in files], problems


def _settings_stamp(file: str) -> object:
    """The mode decides whether a password may stand in the file, and the host's name is the node's by default."""
    try:
        mode = os.stat(file).st_mode  # noqa: PTH116, a Path takes longer than the call
    except OSError:
        mode = 0
    return _stamp([file], []), mode, os.uname().nodename


def _meaning(policy: Policy) -> object:
    """The digest leaves out keys that decide no verdict, such as on_mounted."""
    return policy.defaults, [replace(rule, file="", line=0) for rule in policy.rules]


class _Parsed(Generic[T]):
    """The outcome of the last parse, which holds as long as the stamp is the same."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._stamp: object = None
        self._outcome: tuple[T | None, tuple[str, ...]] = (None, ())

    def get(self, stamp: object, parse: Callable[[], T]) -> tuple[T | None, tuple[str, ...]]:
        """The result, or None and the places of the mistakes."""
        if stamp != self._stamp:
            try:
                self._outcome = parse(), ()
            except LocatedErrors as error:
                places = (f"{each.file}:{each.line}" if each.line else each.file for each in error.problems)
                self._outcome = None, tuple(dict.fromkeys(places))
            except Exception:  # an edit must not end the daemon
                log.exception("%s cannot be compared with what is in force", self._what)
                self._outcome = None, (self._what,)
            self._stamp = stamp
        return self._outcome


class Files:
    """One look runs at a time, so a disk that hangs costs one thread."""

    def __init__(self, started_with: Settings, taken: Callable[[], Taken], *, audit_only: bool) -> None:
        self._started_with = started_with
        self._taken = taken
        self._audit_only = audit_only
        self._settings = _Parsed[Settings]("the settings")
        self._policy = _Parsed[bool]("the policy")
        self._found: Found | None = None
        self._looking: asyncio.Future[None] | None = None

    @property
    def found(self) -> Found:
        """The result of the last look, or of a reload since then."""
        taken = self._taken()
        found = self._found
        return found if found is not None and found.against is taken else Found(taken, taken.settings)

    async def run(self) -> None:
        """Look again and again."""
        while True:
            await tick(_EVERY_S)
            await self.look()

    async def look(self) -> None:
        """Bring ``found`` up to date, unless that takes long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_S):
                if self._looking is not None and not self._looking.done():  # it may have begun before an edit
                    await asyncio.wait([self._looking])
                if self._looking is None or self._looking.done():
                    self._looking = asyncio.get_running_loop().run_in_executor(None, self._look, self._taken())
                await asyncio.wait([self._looking])

    def _look(self, taken: Taken) -> None:
        file = self._started_with.file
        settings, mistakes = self._settings.get(
            _settings_stamp(file or DEFAULT_PATH), partial(load_settings, file or None)
        )
        stamp = policy_stamp(self._started_with)
        differs: bool | None = False
        if stamp != taken.policy_stamp:
            differs, more = self._policy.get((stamp, taken.policy.generation), partial(self._differs, taken.policy))
            mistakes += more
        self._found = Found(taken, settings or taken.settings, differs is not False, mistakes)

    def _differs(self, in_force: Policy) -> bool:
        return _meaning(load_policy(self._started_with, 0, audit_only=self._audit_only)) != _meaning(in_force)
