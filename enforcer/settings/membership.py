# SPDX-License-Identifier: GPL-2.0-or-later
"""The cluster that this node has joined, remembered beyond every restart.

Nodes of two clusters do not see each other's leases. So settings that name another cluster or store count only after
``enforcer store confirm``. Until then every program gets the remembered [node], [store] and [lost] instead. The session
and the cut belong to the old store, so all three stay together.

The memory has a copy in the run directory, which is read first. It covers a full or damaged state directory until the
next boot. ``stores/etcd/verifying_client.py`` adds the check that the endpoints still lead to the same etcd.
"""

from __future__ import annotations

import contextlib
import errno
import os
from dataclasses import dataclass, replace
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.linux.hardware import hardware_identity
from enforcer.policy.document import Problem, parse_bytes
from enforcer.policy.fields import TomlTable
from enforcer.settings import terms as settings_terms
from enforcer.settings.lost import HypervisorPauses
from enforcer.settings.readers import READERS, is_name
from enforcer.settings.sections import (
    CONFIRM,
    SECTIONS,
    SETTINGS,
    ClusterChange,
    PathSettings,
    Settings,
    StoreIdentity,
    StoreKind,
    StoreSettings,
)

FILE = "cluster.toml"  # in run_dir and in state_dir
ETCD_FILE = "etcd-cluster.json"  # in state_dir; all that versions before 0.4.0 remember
_DEADLINE_FILE = "deadline.json"  # in run_dir; every keeper leaves it there from its first session on
_SECTIONS = ("node", "store", "lost")
_FIRST_LINE = f"# The cluster that this node has joined. Do not edit: change enforcer.toml, and run {CONFIRM}."
_LAST_LINE = "# end"  # TOML that is cut off between two lines would be valid, and name the default cluster
_ALWAYS = ("kind", "cluster")
_NEVER = ("command", "path")  # the arguments of the first may hold a password, and the second is for sqlite


class _UnknownCluster(Exception):
    """The memory does not show which cluster this node was in."""


@dataclass(frozen=True, slots=True)
class _SavedMembership:
    """The remembered membership, as written by ``machine``.

    ``has_peers``: another node has been seen in this cluster.
    """

    settings: Settings
    machine: str
    has_peers: bool = False


def is_same_store(one: StoreSettings, other: StoreSettings) -> bool:
    """Return True if both select the same leases. Another link to the same disk does."""
    first = StoreIdentity.of(one)
    second = StoreIdentity.of(other)
    if (first.kind, first.cluster) != (second.kind, second.cluster):
        return False
    return first.device == second.device or os.path.realpath(first.device) == os.path.realpath(second.device)


def obstacle(settings: Settings) -> str:
    """Return why a program with these settings must not use any store; "" if it may."""
    return settings.change.obstacle if settings.change else ""


def has_joined_in_this_boot(paths: PathSettings) -> bool:
    """Return True if a daemon may have taken leases in this boot.

    Of an older version, only the keeper leaves a trace.
    """
    if os.path.lexists(Path(paths.run_dir, FILE)):
        return True
    return _had_session(paths) and not os.path.lexists(Path(paths.state_dir, FILE))


def _had_session(paths: PathSettings) -> bool:
    return os.path.lexists(Path(paths.run_dir, _DEADLINE_FILE))


def _this_machine() -> str:
    hardware = ""
    with contextlib.suppress(PermissionError):
        hardware = hardware_identity()
    return f"{os.uname().nodename} {hardware}".encode("unicode_escape").decode()  # a host name can hold any bytes


def apply_membership(written: Settings) -> Settings:
    """Return the settings in force. Their ``change`` and first warning report another cluster."""
    chosen = _keep_remembered_cluster(written)
    if chosen.change is None:
        return chosen
    warning = Problem(written.file or "enforcer.toml", 0, str(chosen.change), chosen.change.remedy)
    return replace(chosen, warnings=(warning, *chosen.warnings))


def _keep_remembered_cluster(written: Settings) -> Settings:
    named = StoreIdentity.of(written.store)
    terms = _binding_terms(written.paths)
    try:
        memory = _read_saved(written.paths)
        if terms and (memory is None or memory.settings.store.kind is StoreKind.SQLITE):
            # The memory is written beside the first grants, and may be late.
            memory = _SavedMembership(terms, _this_machine())
        memory = memory or _read_saved_by_older_version(written)
    except _UnknownCluster as error:
        return replace(written, change=ClusterChange(named, None, str(error)))
    if memory is None or not _leaves_cluster(memory.settings.store, written.store):
        return written
    known = memory.settings
    change = ClusterChange(named, StoreIdentity.of(known.store))
    store = known.store
    if store.kind is StoreKind.EXTERNAL and not store.socket:
        if written.store.kind is not StoreKind.EXTERNAL:
            why = f"it was in {change.remembered}, whose command is not remembered"
            return replace(written, change=replace(change, obstacle=why))
        store = replace(store, command=written.store.command, socket=written.store.socket)
    # A lease of this boot proves that this machine was there, whatever it is called by now.
    if reason := "" if terms and settings_terms.belong_to_store(terms, store) else _uncertainty_reason(memory, written):
        change = replace(change, obstacle=f"it remembers {change.remembered}, but {reason}")
    lost = known.lost
    if written.lost.hypervisor_pauses is HypervisorPauses.YES:  # that is a fact of the machine, in whatever cluster
        lost = replace(lost, hypervisor_pauses=HypervisorPauses.YES)
    return replace(written, node=written.node if reason else known.node, store=store, lost=lost, change=change)


def _binding_terms(paths: PathSettings) -> Settings | None:
    run_dir = Path(paths.run_dir)
    terms = settings_terms.read(run_dir)
    return terms if terms and settings_terms.may_hold_leases(run_dir, terms.store) else None


def _uncertainty_reason(memory: _SavedMembership, written: Settings) -> str:
    """Return why the memory may be wrong and the settings right, or "".

    By staying, the node would then make a second writer.
    """
    known = memory.settings
    if memory.machine != _this_machine() or written.node.name not in ("", os.uname().nodename, known.node.name):
        return "under another name or on another machine"
    in_this_boot = has_joined_in_this_boot(written.paths) or _had_session(written.paths)
    # Early in a boot, the links to sanlock's disk are missing, so two of them look like two disks.
    only_the_disk = is_same_store(known.store, replace(written.store, device=known.store.device))
    return "" if in_this_boot or memory.has_peers or only_the_disk else "no other node there"


def remember(settings: Settings, *, has_peers: bool = False) -> None:
    """Write down the cluster that has answered, unless another one is remembered. Raises OSError."""
    with contextlib.suppress(_UnknownCluster):  # a damaged file is mended
        if before := _read_saved(settings.paths):
            if _leaves_cluster(before.settings.store, settings.store):
                return
            has_peers |= before.has_peers and is_same_store(before.settings.store, settings.store)
    memory = _SavedMembership(settings, _this_machine(), has_peers)
    try:
        _write(Path(settings.paths.run_dir), memory)
    except OSError:
        Path(settings.paths.run_dir, FILE).unlink(missing_ok=True)  # it would hide the newer file
    _write(Path(settings.paths.state_dir), memory)


def remember_other_link(written: Settings) -> None:
    """For the next boot, remember sanlock's disk by the link that the settings name. Raises OSError."""
    with contextlib.suppress(_UnknownCluster):
        memory = _read_saved(written.paths)
        if memory is None:
            return
        store = memory.settings.store
        if store.device != written.store.device and is_same_store(store, written.store):
            known = replace(memory.settings, store=replace(store, device=written.store.device))
            _write(Path(written.paths.state_dir), replace(memory, settings=known))


def confirm(written: Settings) -> None:
    """Remember this cluster instead of any other. Raises OSError, and the old one counts then."""
    _write(Path(written.paths.state_dir), _SavedMembership(written, _this_machine()))
    run_dir = Path(written.paths.run_dir)
    (run_dir / FILE).unlink(missing_ok=True)
    if terms := settings_terms.read(run_dir):
        with contextlib.suppress(OSError):
            settings_terms.no_lease_marker(run_dir, terms.store).touch()  # the caller has seen that no lease is left


def _leaves_cluster(before: StoreSettings, now: StoreSettings) -> bool:
    """Return True if the change of store leaves other nodes behind. The sqlite store has none."""
    return before.kind is not StoreKind.SQLITE and not is_same_store(before, now)


def _write(directory: Path, memory: _SavedMembership) -> None:
    try:
        content = _text(memory).encode()
        _parse(content)
    except ValueError:  # the next keeper would call the file damaged, and renew nothing
        raise OSError(errno.EINVAL, "the settings could not be read back", str(directory / FILE)) from None
    directory.mkdir(parents=True, exist_ok=True, mode=0o750)
    atomic_file.update(directory / FILE, content, mode=0o600)


def _text(memory: _SavedMembership) -> str:
    import json

    values = memory.settings.as_dict()
    if not is_name(memory.settings.node.name):  # only the kernel gives such a name, and it will again
        values["node"]["name"] = ""
    lines = [_FIRST_LINE]
    for section in _SECTIONS:
        lines.append(f"[{section}]")
        for each in SETTINGS:
            if each.section != section or each.key in _NEVER:
                continue
            value = values[section][each.key]
            if value != each.default or each.key in _ALWAYS:
                lines.append(f"{each.key} = {json.dumps(value, ensure_ascii=False)}")
    lines += ["[joined]", f"machine = {json.dumps(memory.machine)}", f"has_peers = {json.dumps(memory.has_peers)}"]
    return "\n".join([*lines, _LAST_LINE, ""]).replace("\x7f", r"\u007f")  # else JSON's values are TOML as well


def _read_saved(paths: PathSettings) -> _SavedMembership | None:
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


def _parse(content: bytes) -> _SavedMembership:
    """Parse the saved membership. Raises ValueError."""
    document = parse_bytes(content, FILE)
    top = TomlTable(document, (), document.data, (*_SECTIONS, "joined"))
    sections = {}
    for section in _SECTIONS:
        keys = {each.key: each for each in SETTINGS if each.section == section}
        table = top.table(section, list(keys))
        given = {each.attribute: READERS[each.kind](table, each) for key, each in keys.items() if table.has(key)}
        sections[section] = SECTIONS[section](**given)
    joined = top.table("joined", ("machine", "has_peers"))
    memory = _SavedMembership(Settings(**sections), joined.string("machine"), joined.boolean("has_peers") is True)
    whole = content.endswith(f"\n{_LAST_LINE}\n".encode()) and all(("store", key) in document.lines for key in _ALWAYS)
    if document.problems or not whole:
        raise ValueError(FILE)
    return memory


def _read_saved_by_older_version(written: Settings) -> _SavedMembership | None:
    """Find the one etcd cluster that an older version has used, if the settings name a new one.

    That version has noted each name that it ever used, and not which came last. Raises _UnknownCluster for several,
    and for a lost [store].
    """
    import json

    if written.store.kind is StoreKind.SQLITE and _had_session(written.paths):
        raise _UnknownCluster("it has had a session in another store since it booted")
    if written.store.kind is not StoreKind.ETCD:
        return None
    try:
        noted = json.loads(Path(written.paths.state_dir, ETCD_FILE).read_bytes())
        used = sorted(name for name, past in noted.items() if past["revision"])  # 0: no key was ever read
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return None  # VerifyingClient trusts no answer while this file is damaged
    if not used or written.store.cluster in used:
        return None
    if len(used) > 1:
        raise _UnknownCluster(f"it has been in several others ({', '.join(used)})")
    return _SavedMembership(replace(written, store=replace(written.store, cluster=used[0])), _this_machine())
