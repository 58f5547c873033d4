# SPDX-License-Identifier: GPL-2.0-or-later
"""The cluster that this node has joined, remembered beyond every restart.

Nodes of two clusters do not see each other's leases. So settings that name another cluster or store count only after
``enforcer store confirm``. Until then every program gets the remembered [node], [store] and [lost] instead. The session
and the cut belong to the old store, so all three stay together.

The memory has a copy in the run directory, which is read first. It covers a full or damaged state directory until the
next boot. ``cluster/etcd/same_cluster.py`` adds the check that the endpoints still lead to the same etcd.
"""

from __future__ import annotations

import contextlib
import json
import os
from dataclasses import replace
from pathlib import Path

from enforcer.linux import atomic_file
from enforcer.policy.document import Problem, parse_bytes
from enforcer.policy.fields import Fields
from enforcer.settings.readers import READERS
from enforcer.settings.sections import CONFIRM, SECTIONS, SETTINGS, Change, Identity, Paths, Settings, Store, StoreKind

FILE = "cluster.toml"  # in run_dir and in state_dir
ETCD_FILE = "etcd-cluster.json"  # in state_dir; all that versions before 0.4.0 remember
_SECTIONS = ("node", "store", "lost")
_FIRST_LINE = f"# The cluster that this node has joined. Do not edit: change enforcer.toml, and run {CONFIRM}."
_LAST_LINE = "# end"  # TOML that is cut off between two lines would be valid, and name the default cluster
_ALWAYS = ("kind", "cluster")
_NEVER = ("command", "path")  # the arguments of the first may hold a password, and the second is for sqlite


class _UnknownCluster(Exception):
    """The memory does not tell which cluster this node was in."""


def is_same(one: Store, other: Store) -> bool:
    """True if both select the same leases. Another link to the same disk does."""
    first = Identity.of(one)
    second = Identity.of(other)
    if (first.kind, first.cluster) != (second.kind, second.cluster):
        return False
    return first.device == second.device or os.path.realpath(first.device) == os.path.realpath(second.device)


def obstacle(settings: Settings) -> str:
    """Tell why a program with these settings must not use any store; "" if it may."""
    return settings.change.obstacle if settings.change else ""


def in_force(written: Settings) -> Settings:
    """Return the settings in force. Their ``change`` and their first warning tell of another cluster."""
    chosen = _stay(written)
    if chosen.change is None:
        return chosen
    warning = Problem(written.file or "enforcer.toml", 0, str(chosen.change), chosen.change.remedy)
    return replace(chosen, warnings=(warning, *chosen.warnings))


def _stay(written: Settings) -> Settings:
    named = Identity.of(written.store)
    try:
        known = _recall(written.paths) or _recall_from_older_version(written)
    except _UnknownCluster as error:
        return replace(written, change=Change(named, None, str(error)))
    if known is None or not _leaves(known.store, written.store):
        return written
    change = Change(named, Identity.of(known.store))
    store = known.store
    if store.kind is StoreKind.EXTERNAL and not store.socket:
        if written.store.kind is not StoreKind.EXTERNAL:
            why = f"it was in {change.remembered}, whose command is not remembered"
            return replace(written, change=replace(change, obstacle=why))
        store = replace(store, command=written.store.command, socket=written.store.socket)
    return replace(written, node=known.node, store=store, lost=known.lost, change=change)


def remember(settings: Settings) -> None:
    """Write down the cluster that has answered, unless another one is remembered. Raises OSError."""
    with contextlib.suppress(_UnknownCluster):  # a damaged file is mended
        if (known := _recall(settings.paths)) and _leaves(known.store, settings.store):
            return
    try:
        _write(Path(settings.paths.run_dir), settings)
    except OSError:
        Path(settings.paths.run_dir, FILE).unlink(missing_ok=True)  # it would hide the newer file
    _write(Path(settings.paths.state_dir), settings)


def confirm(written: Settings) -> None:
    """Remember this cluster instead of any other. Raises OSError, and the old one counts then."""
    _write(Path(written.paths.state_dir), written)
    Path(written.paths.run_dir, FILE).unlink(missing_ok=True)


def _leaves(before: Store, now: Store) -> bool:
    """The sqlite store has no other nodes, so nobody is left behind there."""
    return before.kind is not StoreKind.SQLITE and not is_same(before, now)


def _write(directory: Path, settings: Settings) -> None:
    content = _text(settings).encode()
    with contextlib.suppress(OSError):
        if (directory / FILE).read_bytes() == content:
            return
    directory.mkdir(parents=True, exist_ok=True, mode=0o750)
    atomic_file.write(directory / FILE, content, mode=0o600, durable=True)


def _text(settings: Settings) -> str:
    values = settings.as_dict()
    lines = [_FIRST_LINE]
    for section in _SECTIONS:
        lines.append(f"[{section}]")
        for each in SETTINGS:
            if each.section != section or each.key in _NEVER:
                continue
            value = values[section][each.key]
            if value != each.default or each.key in _ALWAYS:
                lines.append(f"{each.key} = {json.dumps(value, ensure_ascii=False)}")
    return "\n".join([*lines, _LAST_LINE, ""]).replace("\x7f", r"\u007f")  # else JSON's values are TOML as well


def _recall(paths: Paths) -> Settings | None:
    """Read the first good copy; None if there is no copy. Raises _UnknownCluster if all are damaged."""
    damage = None
    for file in (Path(paths.run_dir, FILE), Path(paths.state_dir, FILE)):
        try:
            return _parse(file.read_bytes())
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            if isinstance(error, PermissionError) and os.geteuid():  # only root's programs take leases
                continue
            damage = f"{file} cannot be read: {error.strerror}"
        except ValueError:
            damage = f"{file} is damaged"
    if damage:
        raise _UnknownCluster(damage)
    return None


def _parse(content: bytes) -> Settings:
    """Raises ValueError."""
    document = parse_bytes(content, FILE)
    top = Fields(document, (), document.data, _SECTIONS)
    sections = {}
    for section in _SECTIONS:
        keys = {each.key: each for each in SETTINGS if each.section == section}
        table = top.table(section, list(keys))
        given = {each.attribute: READERS[each.kind](table, each) for key, each in keys.items() if table.has(key)}
        sections[section] = SECTIONS[section](**given)
    whole = content.endswith(f"\n{_LAST_LINE}\n".encode()) and all(("store", key) in document.lines for key in _ALWAYS)
    if document.problems or not whole:
        raise ValueError(FILE)
    return Settings(**sections)


def _recall_from_older_version(written: Settings) -> Settings | None:
    """Find the one etcd cluster that an older version has used, if the settings name a new one.

    That version has noted each name that it ever used, and not which came last. Raises _UnknownCluster for several.
    """
    if written.store.kind is not StoreKind.ETCD:
        return None
    try:
        noted = json.loads(Path(written.paths.state_dir, ETCD_FILE).read_bytes())
        used = sorted(name for name, past in noted.items() if past["revision"])  # 0: no key was ever read
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return None  # SameCluster believes no answer while this file is damaged
    if not used or written.store.cluster in used:
        return None
    if len(used) > 1:
        raise _UnknownCluster(f"it has been in several others ({', '.join(used)})")
    return replace(written, store=replace(written.store, cluster=used[0]))
