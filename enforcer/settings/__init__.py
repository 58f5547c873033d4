# SPDX-License-Identifier: GPL-2.0-or-later
"""What daemon and keeper run with: /etc/enforcer/enforcer.toml. Not policy: nothing here decides a use.

Every setting is written once, as a field with its key, default and help. The parser, the file that is installed
and the JSON dump are made from that, and the manual page is held against it by a test, so that they cannot
disagree. The keeper, which is small and locked into memory, reads the same file; so this module imports little.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from pathlib import Path
from typing import Any

from enforcer.linux.files import atomic_file
from enforcer.model.places import SETTINGS_FILE
from enforcer.policy.document import Document, LocatedErrors, Problem, parse_bytes, read_bytes
from enforcer.policy.fields import Fields
from enforcer.settings import membership, unused
from enforcer.settings import terms as settings_terms
from enforcer.settings.checks import LEAST_WATCHDOG_S, check
from enforcer.settings.disks import Disks, GivenName, Known, Mark, read_disks
from enforcer.settings.fencing import FenceAgent, Fencing, node_tables, read_nodes
from enforcer.settings.readers import read_values
from enforcer.settings.sections import (
    SECTIONS,
    SETTINGS,
    Cluster,
    Daemon,
    Findings,
    Keeper,
    Lvm,
    Node,
    OnConflict,
    Paths,
    Setting,
    Settings,
    Store,
    StoreKind,
    ViewKind,
    listing,
)

__all__ = [
    "DEFAULT_PATH",
    "LEAST_WATCHDOG_S",
    "SECTIONS",
    "SETTINGS",
    "Cluster",
    "Daemon",
    "Disks",
    "FenceAgent",
    "Fencing",
    "Findings",
    "GivenName",
    "Keeper",
    "Known",
    "Lvm",
    "Mark",
    "Node",
    "OnConflict",
    "Paths",
    "Setting",
    "Settings",
    "SettingsErrors",
    "Store",
    "StoreKind",
    "ViewKind",
    "listing",
    "load",
    "parse",
    "paths_for_repair",
]

DEFAULT_PATH = SETTINGS_FILE
_FILES_OF_STORE = ("ca", "cert", "key", "password_file", "token_file", "exec_file")


class SettingsErrors(LocatedErrors):
    """The configuration cannot be used."""


def load(
    path: str | Path | None = None, *, euid: int | None = None, fencing: bool = True, as_written: bool = False
) -> Settings:
    """Read ``path``, or DEFAULT_PATH if there is one and the defaults if not. Raises SettingsErrors.

    Without ``fencing`` that section is neither read nor judged, nor who can read the file because of it: keeper and
    revoker switch nobody off, and one that did not start again for a mistake there would cost a healthy node its
    session. For the same reason [findings] is not read, and [disks] counts as empty then if it has a mistake.

    If the file names another cluster than this node remembers, the remembered one counts (``membership.py``).
    The name and the times for self-fencing are those of this boot (``terms.py``).
    ``as_written`` is for commands that check or change the file.
    """
    file = DEFAULT_PATH if path is None else str(path)
    if path is None and not os.path.lexists(file):
        return (
            _complete(Settings()) if as_written else settings_terms.in_force(_complete(membership.in_force(Settings())))
        )
    problems: list[Problem] = []
    content = read_bytes(file, problems, euid=euid)
    if content is None:
        raise SettingsErrors(problems)
    return _of_content(content, file, private=_private(file), fencing=fencing, as_written=as_written)


def for_start(path: str | Path | None = None, *, fencing: bool = True) -> Settings:
    """Load the file, or after a mistake in it the copy that :func:`keep_copy` has made. Raises SettingsErrors.

    The mistakes are among the warnings then. A daemon that did not start would leave the node without a gate.
    """
    file = DEFAULT_PATH if path is None else str(path)
    last, copied = None, read_bytes(str(last_copy(file)), [])
    if copied is not None and copied != read_bytes(file, []):
        with contextlib.suppress(SettingsErrors):
            last = _of_content(copied, file, private=True, fencing=fencing, as_written=False)
    try:
        chosen = load(path, fencing=fencing or last is not None)  # all programs must choose the same content
        if last and membership.is_same(chosen.store, last.store) and not _missing(last) and _missing(chosen):
            raise SettingsErrors(_missing(chosen))
    except SettingsErrors as error:
        if copied is None:
            raise
        with contextlib.suppress(SettingsErrors):  # only the file's mode may have changed
            last = last or _of_content(copied, file, private=True, fencing=fencing, as_written=False)
        if last is None:
            raise
        said = Problem(file, 0, "has a mistake, so its last valid content holds", "Correct it, and reload")
        return dataclasses.replace(last, warnings=(*error.problems, said))
    return chosen if fencing or last is None else load(path, fencing=False)


def _missing(settings: Settings) -> list[Problem]:
    """Find the mistyped files of [store]. They are opened only when they are needed, because some come late."""
    named = {key: getattr(settings.store, key) for key in _FILES_OF_STORE}
    absent = (key for key, name in named.items() if name and not os.path.lexists(name))
    return [Problem(settings.file, 0, f'"{key}" names no file', "Correct its path") for key in absent]


def last_copy(file: str) -> Path:
    """Name the copy. It lies beside the file, because only the settings tell where the state directory is."""
    return Path(file).with_name(f".{Path(file).name}.last")


def keep_copy(file: str) -> None:
    """Copy the file for :func:`for_start`, unless it has a mistake by now. Raises OSError."""
    if (content := read_bytes(file, [])) is not None:
        with contextlib.suppress(SettingsErrors):
            if not _missing(_of_content(content, file, private=_private(file), fencing=True, as_written=False)):
                atomic_file.update(last_copy(file), content, mode=0o600)  # it may hold a password


def _of_content(content: bytes, file: str, *, private: bool, fencing: bool, as_written: bool) -> Settings:
    written, document = _read(content, file, private=private, fencing=fencing)
    # Before the check: a file that has lost its [store] would be refused for its cut, and the keeper would not start.
    wanted = _checked(written if as_written or document.problems else membership.in_force(written), document)
    return wanted if as_written else settings_terms.in_force(wanted)


def paths_for_repair(path: str | Path | None = None) -> Paths:
    """For the ways out of the gate, which a mistake in the file must not block. Raises SettingsErrors.

    In spite of a mistake, the usual paths hold if no file is named and a gate is pinned in the usual place.
    """
    return for_repair(path, only_if_pinned=True).paths


def for_repair(path: str | Path | None = None, *, only_if_pinned: bool = False) -> Settings:
    """For the ways out. A mistake leaves the last copy, or else the defaults if it is in the usual file.

    Raises SettingsErrors for another file.
    ``only_if_pinned``: it raises also if no gate is pinned in the usual place, because the gate may be in another.
    """
    try:
        return for_start(path, fencing=False)
    except SettingsErrors:
        if path is not None or (only_if_pinned and not Path(Paths().bpffs).exists()):
            raise
        terms = settings_terms.read(Path(Paths().run_dir))
        return Settings(paths=Paths(), node=terms.node if terms else Node())


def parse(content: bytes | str, file: str = "<settings>", *, private: bool = False, fencing: bool = True) -> Settings:
    """One text as the configuration; ``private`` if nobody else can read it. Raises SettingsErrors."""
    data = content.encode("utf-8", "surrogatepass") if isinstance(content, str) else content
    return _checked(*_read(data, file, private=private, fencing=fencing))


def _read(data: bytes, file: str, *, private: bool, fencing: bool) -> tuple[Settings, Document]:
    """Read key by key. The document notes the mistakes."""
    document = parse_bytes(data, file)
    top = Fields(document, (), document.data, SECTIONS)
    values: dict[str, Any] = {}  # checked by kind below; the dataclass knows the types
    for section, owner in SECTIONS.items():
        if owner in (Fencing, Findings) and not fencing:
            continue
        if owner is Disks:
            before = len(document.problems)
            values[section] = read_disks(top.table(section, _keys(top.data.get(section))))
            if not fencing and len(document.problems) > before:
                del document.problems[before:]
                values[section] = Disks()
            continue
        keys = {setting.key: setting for setting in SETTINGS if setting.section == section}
        nodes = node_tables(top.data.get(section), list(keys)) if owner is Fencing else []
        table = top.table(section, [*keys, *nodes])
        given = read_values(table, keys.values())
        if nodes:
            given["nodes"] = read_nodes(table, nodes, private=private)
        values[section] = owner(**given)
    settings = Settings(**values, file=file)
    warnings = () if document.problems else unused.warnings(settings, document)
    return dataclasses.replace(settings, warnings=warnings), document


def _checked(settings: Settings, document: Document) -> Settings:
    check(settings, document)
    if document.problems:
        raise SettingsErrors(sorted(dict.fromkeys(document.problems), key=lambda problem: problem.line))
    return _complete(settings)


def _keys(section: object) -> list[str]:
    return list(section) if isinstance(section, dict) else []


def _private(file: str) -> bool:
    try:
        return not Path(file).stat().st_mode & 0o077
    except OSError:
        return False


def _complete(settings: Settings) -> Settings:
    """Fill in what depends on the machine or on another setting."""
    node, store = settings.node, settings.store
    if not node.name:
        node = dataclasses.replace(node, name=os.uname().nodename)
    if not store.path:
        store = dataclasses.replace(store, path=f"{settings.paths.state_dir}/leases.sqlite")
    return dataclasses.replace(settings, node=node, store=store)
