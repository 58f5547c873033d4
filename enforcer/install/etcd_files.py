# SPDX-License-Identifier: GPL-2.0-or-later
"""The settings that make a node keep its leases in etcd."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from enforcer import settings
from enforcer.install.kubernetes.files import PlannedFile
from enforcer.install.pair import settings_file
from enforcer.policy.document import Problem, parse_bytes, read_bytes
from enforcer.settings import Settings, SettingsErrors, StoreKind, StoreSettings
from enforcer.util.errors import BadConfiguration


@dataclass(frozen=True, slots=True)
class NewSettings:
    """The settings with etcd, and their file. ``stated``: the keys of [store] that the file has so far."""

    chosen: Settings
    file: PlannedFile
    stated: Mapping[str, object]


def plan_settings(file: Path, wanted: Mapping[str, object], more: settings_file.Values) -> NewSettings:
    """Put these keys into [store], and add ``more``.

    They replace the settings for reaching etcd, but never another store or cluster. The old file need not be valid,
    because these keys may be all that it lacks. Raises EnforcerError, OSError.
    """
    problems: list[Problem] = []
    old = read_bytes(str(file), problems) if os.path.lexists(file) else settings.listing().encode()
    document = parse_bytes(old or b"", str(file))
    if old is None or document.problems:
        raise SettingsErrors(problems or document.problems)
    stated = table if isinstance(table := document.data.get("store"), dict) else {}
    if (kind := stated.get("kind", StoreKind.SQLITE)) not in (StoreKind.SQLITE, StoreKind.ETCD):
        hint = "nodes with different stores do not see each other's leases; drain all, then remove [store]"
        raise BadConfiguration(f"{file}:{document.line(('store', 'kind'))} has chosen the store {kind!r}", hint=hint)
    cluster = stated.get("cluster", StoreSettings().cluster)
    if cluster != wanted["cluster"] and (kind == StoreKind.ETCD or cluster != StoreSettings().cluster):
        line = document.line(("store", "cluster" if "cluster" in stated else "kind"))
        hint = "correct --cluster; or, to move this node, run enforcer drain, set cluster there, and run this again"
        raise BadConfiguration(f"{file}:{line} has chosen the cluster {cluster!r}", hint=hint)
    new = {("store", key): value for key, value in wanted.items() if not _agrees(stated.get(key), value)}
    edit = settings_file.with_values(file, old.decode(), {**new, **more})
    try:
        chosen = settings.parse(edit.text, str(file), private=file.exists() and not file.stat().st_mode & 0o077)
    except SettingsErrors as error:
        first = error.problems[0]
        what = f"{file} would be invalid with these options: {first.message}"
        raise BadConfiguration(what, hint=f"{first.remedy}; enforcer setup --help lists the options") from None
    return NewSettings(chosen, PlannedFile(file, edit.text.encode() if edit.lines else old, lines=edit.lines), stated)


def _agrees(stated: object, wanted: object) -> bool:
    """Compare two values, ignoring the order of endpoints, which each node chooses for itself."""
    if isinstance(stated, list) and isinstance(wanted, list):
        return {str(url).removesuffix("/") for url in stated} == {url.removesuffix("/") for url in wanted}
    return stated == wanted
