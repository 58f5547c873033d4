# SPDX-License-Identifier: GPL-2.0-or-later
"""The settings of daemon and keeper: /etc/enforcer/enforcer.toml.

They are not policy: nothing here decides a use.

Every setting is written once, as a field with its key, default and help. The parser, the file that is installed and the
JSON dump are made from that, and the manual page is held against it by a test, so that they cannot disagree. The
keeper, which is small and locked into memory, reads the same file; so this module imports little.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from pathlib import Path
from typing import Any

from enforcer.linux.files import atomic_file
from enforcer.model.default_paths import SETTINGS_FILE
from enforcer.policy.document import Document, LocatedErrors, Problem, parse_bytes, read_bytes
from enforcer.policy.fields import TomlTable
from enforcer.settings import membership, unused
from enforcer.settings import terms as settings_terms
from enforcer.settings.checks import MIN_WATCHDOG_S, check
from enforcer.settings.disks import DiskId, DiskIdKind, DiskSettings, GivenName, read_disks
from enforcer.settings.fencing import FenceAgent, FencingSettings, node_tables, read_nodes
from enforcer.settings.readers import read_values
from enforcer.settings.sections import (
    SECTIONS,
    SETTINGS,
    ClusterSettings,
    DaemonSettings,
    FindingSettings,
    KeeperSettings,
    LvmSettings,
    NodeSettings,
    OnConflict,
    PathSettings,
    Setting,
    Settings,
    StoreKind,
    StoreSettings,
    ViewKind,
    listing,
)

__all__ = [
    "DEFAULT_PATH",
    "MIN_WATCHDOG_S",
    "SECTIONS",
    "SETTINGS",
    "ClusterSettings",
    "DaemonSettings",
    "DiskId",
    "DiskIdKind",
    "DiskSettings",
    "FenceAgent",
    "FencingSettings",
    "FindingSettings",
    "GivenName",
    "KeeperSettings",
    "LvmSettings",
    "NodeSettings",
    "OnConflict",
    "PathSettings",
    "Setting",
    "Settings",
    "SettingsErrors",
    "StoreKind",
    "StoreSettings",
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
    revoker switch nobody off, and one that did not start again because of an error there would cost a healthy node its
    session. For the same reason [findings] is not read, and [disks] counts as empty then if it has an error.

    If the file names another cluster than this node remembers, the remembered one counts (``membership.py``).
    The name and the times for self-fencing are those of this boot (``terms.py``).
    ``as_written`` is for commands that check or change the file.
    """
    file = DEFAULT_PATH if path is None else str(path)
    if path is None and not os.path.lexists(file):
        return (
            _complete(Settings())
            if as_written
            else settings_terms.apply_terms(_complete(membership.apply_membership(Settings())))
        )
    problems: list[Problem] = []
    content = read_bytes(file, problems, euid=euid)
    if content is None:
        raise SettingsErrors(problems)
    return _from_content(content, file, private=_is_private(file), fencing=fencing, as_written=as_written)


def load_for_start(path: str | Path | None = None, *, fencing: bool = True) -> Settings:
    """Load the file, or after an error in it the copy of :func:`save_copy`. Raises SettingsErrors.

    The errors are among the warnings then. A daemon that did not start would leave the node without a gate.
    """
    file = DEFAULT_PATH if path is None else str(path)
    last, copied = None, read_bytes(str(last_copy_path(file)), [])
    if copied is not None and copied != read_bytes(file, []):
        with contextlib.suppress(SettingsErrors):
            last = _from_content(copied, file, private=True, fencing=fencing, as_written=False)
    try:
        chosen = load(path, fencing=fencing or last is not None)  # all programs must choose the same content
        if (
            last
            and membership.is_same_store(chosen.store, last.store)
            and not _missing_store_files(last)
            and _missing_store_files(chosen)
        ):
            raise SettingsErrors(_missing_store_files(chosen))
    except SettingsErrors as error:
        if copied is None:
            raise
        with contextlib.suppress(SettingsErrors):  # only the file's mode may have changed
            last = last or _from_content(copied, file, private=True, fencing=fencing, as_written=False)
        if last is None:
            raise
        warning = Problem(file, 0, "has a mistake, so its last valid content holds", "Correct it, and reload")
        return dataclasses.replace(last, warnings=(*error.problems, warning))
    return chosen if fencing or last is None else load(path, fencing=False)


def _missing_store_files(settings: Settings) -> list[Problem]:
    """Find the mistyped files of [store].

    They are opened only when they are needed, because some come late.
    """
    named = {key: getattr(settings.store, key) for key in _FILES_OF_STORE}
    absent = (key for key, name in named.items() if name and not os.path.lexists(name))
    return [Problem(settings.file, 0, f'"{key}" names no file', "Correct its path") for key in absent]


def last_copy_path(file: str) -> Path:
    """Return the path of the last valid copy.

    It lies beside the file, because only the settings name the state directory.
    """
    return Path(file).with_name(f".{Path(file).name}.last")


def save_copy(file: str) -> None:
    """Copy the file for :func:`load_for_start`, unless it has an error by now. Raises OSError."""
    if (content := read_bytes(file, [])) is not None:
        with contextlib.suppress(SettingsErrors):
            if not _missing_store_files(
                _from_content(content, file, private=_is_private(file), fencing=True, as_written=False)
            ):
                atomic_file.update(last_copy_path(file), content, mode=0o600)  # it may hold a password


def _from_content(content: bytes, file: str, *, private: bool, fencing: bool, as_written: bool) -> Settings:
    written, document = _read(content, file, private=private, fencing=fencing)
    # Before the check: a file that has lost its [store] would be refused for its cut, and the keeper would not start.
    wanted = _checked(written if as_written or document.problems else membership.apply_membership(written), document)
    return wanted if as_written else settings_terms.apply_terms(wanted)


def paths_for_repair(path: str | Path | None = None) -> PathSettings:
    """Return the paths for recovery commands, which an error in the file must not block.

    In spite of an error, the usual paths hold if no file is named and a gate is pinned in the usual place. Raises
    SettingsErrors.
    """
    return load_for_repair(path, only_if_pinned=True).paths


def load_for_repair(path: str | Path | None = None, *, only_if_pinned: bool = False) -> Settings:
    """Load the settings for recovery commands.

    After an error it returns the last copy, or else the defaults if the error is in the usual file.

    Raises SettingsErrors for another file. ``only_if_pinned``: it raises also if no gate is pinned in the usual place,
    because the gate may be in another.
    """
    try:
        return load_for_start(path, fencing=False)
    except SettingsErrors:
        if path is not None or (only_if_pinned and not Path(PathSettings().bpffs).exists()):
            raise
        terms = settings_terms.read(Path(PathSettings().run_dir))
        return Settings(paths=PathSettings(), node=terms.node if terms else NodeSettings())


def parse(content: bytes | str, file: str = "<settings>", *, private: bool = False, fencing: bool = True) -> Settings:
    """Parse one text as the settings; ``private`` if nobody else can read it. Raises SettingsErrors."""
    data = content.encode("utf-8", "surrogatepass") if isinstance(content, str) else content
    return _checked(*_read(data, file, private=private, fencing=fencing))


def _read(data: bytes, file: str, *, private: bool, fencing: bool) -> tuple[Settings, Document]:
    """Read the settings key by key. The document collects the problems."""
    document = parse_bytes(data, file)
    top = TomlTable(document, (), document.data, SECTIONS)
    values: dict[str, Any] = {}  # checked by kind below; the dataclass knows the types
    for section, owner in SECTIONS.items():
        if owner in (FencingSettings, FindingSettings) and not fencing:
            continue
        if owner is DiskSettings:
            before = len(document.problems)
            values[section] = read_disks(top.table(section, _keys(top.data.get(section))))
            if not fencing and len(document.problems) > before:
                del document.problems[before:]
                values[section] = DiskSettings()
            continue
        keys = {setting.key: setting for setting in SETTINGS if setting.section == section}
        nodes = node_tables(top.data.get(section), list(keys)) if owner is FencingSettings else []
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


def _is_private(file: str) -> bool:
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
