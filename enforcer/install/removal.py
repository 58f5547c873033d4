# SPDX-License-Identifier: GPL-2.0-or-later
"""The steps of a removal that concern the store. The administrator learns which disks the removal exposes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from shlex import join, quote

from enforcer.daemon.offline import detached
from enforcer.install.leaving import change_in_etcd
from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.findings import format_names
from enforcer.model.lease import Holder
from enforcer.node.identity import boot_id, node_name
from enforcer.node.machine import Machine
from enforcer.node.single_instance import is_locked
from enforcer.policy import parse
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.settings import Settings, StoreKind, membership
from enforcer.settings import terms as settings_terms
from enforcer.storage.identity.all_devices import all_devices
from enforcer.stores.kubernetes import renewal_mark
from enforcer.util.errors import EnforcerError, StoreUnavailable

_TIMEOUT_S = 10.0
_MAX_DISKS = 50


def announce(chosen: Settings, root: Path = Path("/")) -> Iterator[str]:
    """Publish the removal, and yield messages for the administrator.

    The daemon must not run, and the keeper should.
    """
    if not chosen.file:  # the defaults stand in for a file with an error
        chosen = membership.apply_membership(chosen)
    if disks := describe_exposed(chosen, root):
        yield f"from now on this node can write unasked to {disks}"
    if chosen.store.kind is StoreKind.SQLITE:
        return
    name = node_name(chosen.node.name)
    try:
        asyncio.run(_publish_removal(chosen, name, root))
    except Exception as error:  # no fault of a store may keep the package for ever
        yield f"the other nodes were not notified ({str(error) or 'no answer'}), so they only call this node silent"
    yield f"take the shared disks from this node, and then run on another one: enforcer node retire {quote(name)}"


def forget_renewals(chosen: Settings) -> str:
    """Delete both copies of the Kubernetes mark, or return a sentence that says why they stay. Raises nothing.

    With the mark, a later installation would take a new, empty store for a restored copy, and stop all grants.
    """
    run_dir = Path(chosen.paths.run_dir)
    copies = [run_dir / renewal_mark.FILE, Path(chosen.paths.state_dir, renewal_mark.FILE)]
    if not any(map(os.path.lexists, copies)):
        return ""
    terms = settings_terms.read(run_dir)
    if is_locked(run_dir / "keeper.lock"):
        why = "enforcer-keeper still runs"
    elif terms and settings_terms.may_hold_leases(run_dir, terms.store):  # after a detach, the kernel knows of none
        why = "it may still hold leases"
    else:
        try:
            for copy in copies:
                copy.unlink(missing_ok=True)
            return ""
        except OSError as error:
            why = str(error)
    return (
        f"this node remembers its last renewal in Kubernetes ({why}); "
        f"if you delete the manifest, run here before the next installation: {join(['rm', '-f', *map(str, copies)])}"
    )


def describe_exposed(chosen: Settings, root: Path) -> str:
    """Name the disks that the policy enforces, or return ""."""
    try:
        return format_names(disks, _MAX_DISKS) if (disks := enforced_luns(chosen, root)) else ""
    except (EnforcerError, OSError):
        return "each disk that it sees"


def enforced_luns(chosen: Settings, root: Path) -> list[str]:
    policy = parse.load(chosen.paths.policy_dirs)
    seen: set[str] = set()
    with contextlib.suppress(OSError, ValueError, TypeError):
        seen.update(json.loads(Path(chosen.paths.state_dir, "seen.json").read_bytes()))
    found: set[str] = set()
    for device in all_devices(root, chosen):
        luns = {resource.lun for resource in device.resources}
        guarding = decide_guard(policy, device, PolicyFacts(frozenset({"another node"} if luns & seen else ())))
        found |= luns if guarding.guarded and not guarding.audit else set()
    return sorted(found)


async def _publish_removal(chosen: Settings, name: str, root: Path) -> None:
    if chosen.store.kind is StoreKind.ETCD:
        me = Machine(Holder(name, boot_id(), ""), Path(chosen.paths.state_dir), root).holder
        async with asyncio.timeout(_TIMEOUT_S):
            await change_in_etcd(chosen, name, partial(_mark_removed, me))
    elif Path(chosen.paths.run_dir, "session-id").exists():
        await detached.publish_gate_off(chosen, root, removed=True)
    else:
        raise StoreUnavailable("this node has not joined since it booted")


def _mark_removed(me: Holder, writer: Holder, entries: Collection[str]) -> frozenset[str]:
    """Return the entries of a record, with its state marked as removed.

    Raises StoreUnavailable unless the record is this machine's: it may be that of a clone's original.
    """
    published = disk_facts.read(tuple(entries))
    names = published.luns | published.former
    state = node_state.read(published.state, names)
    if state is None or not (writer.boot_id == me.boot_id or me.follows(writer.boot_id)):
        raise StoreUnavailable("the store has no state that is surely this machine's")
    state = replace(state, gate=node_state.GateState.OFF, findings=(), removed=True)
    kept = (entry for entry in entries if not entry.startswith(disk_facts.STATE))
    return frozenset({*kept, disk_facts.STATE + node_state.write(state, names)})
