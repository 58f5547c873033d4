# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's leases of names rather than disks. Each lasts for one process, or until released.

They work like all leases: the same store, session, tokens and takeover. They differ in what has to end before a
release: not the use of a device, but the command that runs under the lease, with all that it has started.

Every lease is written to a file before the store is asked, and stays there until it is released
(``node/named_lease_file.py``). So a restarted daemon knows their owners, and the revoker can stop the commands
without the daemon.

For the store, two processes of one node are one holder. The entries kept here decide between them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from shlex import quote

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.fencing.blockers import BlockerHandler
from enforcer.daemon.leases.holdings import deny_stale_token
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.named_leases.owner_process import OwnerProcess, reopen_owner
from enforcer.linux.files.late_writes import LateWrites
from enforcer.linux.processes import process
from enforcer.model.disks.resource import ResourceId
from enforcer.model.guarantee import CutReadiness
from enforcer.model.lease import Claim, Granted, Guarantee, LeaseStatus, Liveness
from enforcer.model.lease_names import name_of, resource_of
from enforcer.node import cgroups
from enforcer.node.guarantee_offer import current_offer
from enforcer.node.named_lease_file import NAMED, NamedLeaseEntry, read_named, write_named
from enforcer.node.run_files import read_deadline, revoker_problem
from enforcer.stores.interface import StoreReader, WaitsToJoin
from enforcer.util.clock import boot_ns
from enforcer.util.errors import BadConfiguration, EnforcerError, LeaseLost, LeaseTaken, StoreUnavailable

log = logging.getLogger(__name__)
STORE_TIMEOUT_S = 5.0  # for one answer of the store
POLL_S, MAX_POLL_S = 0.5, 3.0  # how often a lease is asked for that somebody else has: less and less often
RETRY_S = 1.0  # the first pause before a release is tried again
_MAX_PAUSE_S = 8.0
GRACE_S = 10.0  # between SIGTERM and SIGKILL
KILLED_S = 2.0  # after SIGKILL; what takes longer waits for a disk
CHECK_S = 0.5  # how often to check whether the revoker has ended a command


@dataclass(frozen=True, slots=True)
class NamedLeaseRequest:
    """A request for a named lease.

    ``wait_s``: how long to wait for the present holder. ``outlives_owner``: the lease does not end with the process
    that asks.
    """

    name: str
    owner: OwnerProcess
    wait_s: float = 0.0
    command: str = ""  # what is to run under the lease, for people; it gets a control group
    outlives_owner: bool = False


@dataclass(slots=True)
class _NamedLeaseEntry:
    named: NamedLeaseEntry
    owner: OwnerProcess | None = None
    release_task: asyncio.Task[None] | None = None  # the lease is being released
    uncertain: bool = False  # the store was asked, and its answer is not known
    lost: bool = False
    release_error: str = ""  # why it is not released yet


class NamedLeases:
    """Acquires and releases the named leases of this node.

    All methods run on the daemon's loop. ``notice(kind, message, facts)`` writes to the audit log.
    """

    def __init__(
        self,
        client: LeaseClient,
        run_dir: Path,
        blockers: BlockerHandler,
        notice: Callable[[str, str, Mapping[str, object]], None],
    ) -> None:
        self._client, self._store, self._run_dir = client, client.store, run_dir
        self._blockers, self._notice = blockers, notice
        self._entries: dict[str, _NamedLeaseEntry] = {}
        self._has_entries = asyncio.Event()
        self._late = LateWrites()
        self._highest_tokens: dict[str, int] = {}  # token ever seen
        self._file_damaged = False  # what an earlier daemon wrote down is damaged

    def held(self) -> tuple[NamedLeaseEntry, ...]:
        """List the names that are held or requested on this node."""
        return tuple(entry.named for entry in self._entries.values())

    def uncertainty(self) -> str:
        """Return the reason why :meth:`held` may lack a name that is in use; "" if it lacks none."""
        return f"{self._run_dir / NAMED} is damaged" if self._file_damaged else ""

    def guarantee(self, resource: ResourceId) -> Guarantee:
        """Return what a lease of this name may promise now: that the revoker stops its command in time."""
        entry = self._entries.get(name_of(resource) or "")
        return self._offer() if entry is not None and entry.named.promised else Guarantee.NONE

    def _offer(self) -> Guarantee:
        ready = CutReadiness(revoker_problem(self._run_dir, commands=True))
        promised = current_offer(self._run_dir, ready).guarantee
        return promised if promised is Guarantee.CUT else Guarantee.NONE  # a reset is promised for disks only

    # -- taking ----------------------------------------------------------------------------------------------------

    async def acquire(self, request: NamedLeaseRequest) -> NamedLeaseEntry:
        """Acquire the lease, and return it with its token.

        Raises EnforcerError, which names the holder. A cancelled caller gets nothing, and a lease that was granted
        meanwhile is released.
        """
        end_ns = boot_ns() + int(request.wait_s * 1e9)
        try:
            resource = self._validate_name(request.name)
            entry = await self._reserve_name(name_of(resource) or "", request, end_ns)
        except BaseException:
            request.owner.close()
            raise
        try:
            self._watch_owner(entry)
            self._write()
            granted = await self._acquire_from_store(resource, entry, request, end_ns)
            promised = entry.named.promised and granted.leases[0].guarantee is Guarantee.CUT  # it may have waited long
            entry.named = replace(entry.named, token=granted.token, promised=promised)
            self._highest_tokens[entry.named.name] = granted.token
            self._write()
            if entry.release_task is not None:
                raise _aborted_error(entry)
        except BaseException:
            self._start_release(entry)
            raise
        finally:
            if request.outlives_owner:
                request.owner.close()
        self._report("lease-acquire", entry, f"is held here now, for {request.owner.comm} (pid {request.owner.pid})")
        return entry.named

    def _validate_name(self, name: str) -> ResourceId:
        """Return the resource of a name. Raises EnforcerError if it cannot be requested."""
        resource = resource_of(name)
        if self._client.check_store_scope({resource.lun}):
            why = "the lease store of this node knows no other node, so it cannot grant a named lease"
            raise BadConfiguration(why, hint='[store] kind = "etcd" in enforcer.toml')
        if self._file_damaged:
            file = self._run_dir / NAMED
            hint = f"end all commands under leases of this node, rm {quote(str(file))}, systemctl restart enforcerd"
            raise EnforcerError(f"{file} is damaged, so nobody knows which names are in use here", hint=hint)
        return resource

    async def _reserve_name(self, name: str, request: NamedLeaseRequest, end_ns: int) -> _NamedLeaseEntry:
        """Wait for other processes of this node, and add the entry that lets this one ask the store."""
        while (other := self._entries.get(name)) is not None:
            if other.release_task is not None and not other.release_error:
                await asyncio.wait({other.release_task}, timeout=GRACE_S)
            elif boot_ns() >= end_ns:
                kind = EnforcerError if other.release_error else LeaseTaken
                raise kind(f"{name} is {_describe_local_holder(other)}", hint="wait for it with --wait SECONDS")
            else:
                await asyncio.sleep(POLL_S)
        entry = _NamedLeaseEntry(NamedLeaseEntry(name), None if request.outlives_owner else request.owner)
        if not request.outlives_owner:
            entry.named = NamedLeaseEntry(name, pid=request.owner.pid, began=request.owner.start_ticks)
        if request.command:
            promised = self._offer() is Guarantee.CUT
            entry.named = replace(entry.named, group=str(cgroups.create_group(request.owner.pid)), promised=promised)
        self._add_entry(entry)
        return entry

    def _add_entry(self, entry: _NamedLeaseEntry) -> None:
        self._entries[entry.named.name] = entry
        self._has_entries.set()

    async def _acquire_from_store(
        self, resource: ResourceId, entry: _NamedLeaseEntry, request: NamedLeaseRequest, end_ns: int
    ) -> Granted:
        facts = {**self._client.facts, "comm": request.owner.comm, "command": request.command}
        facts, pause_s = {fact: value for fact, value in facts.items() if value}, POLL_S
        while entry.release_task is None:
            entry.uncertain, was_joining = True, self._joining()
            outcome = await self._store.acquire(frozenset({Claim(resource)}), facts, budget_s=STORE_TIMEOUT_S)
            if isinstance(outcome, Granted) and outcome.token < self._highest_tokens.get(entry.named.name, 0):
                outcome = deny_stale_token(outcome)
            if isinstance(outcome, Granted):
                outcome = await self._client.session.wait_until_live(STORE_TIMEOUT_S) or outcome
            if isinstance(outcome, Granted):
                return outcome
            entry.uncertain = outcome.status is not LeaseStatus.ELSEWHERE
            joining = self._joining()  # the store may have noticed a new session only in this call
            if (was_joining or joining) and not outcome.blocking and (outcome.waited_to_join or not joining):
                continue  # the time went to joining, which takes one ttl at most
            if outcome.blocking and await self._blockers.check_fenced(outcome.blocking):
                continue
            outcome = self._blockers.explain(outcome)
            if boot_ns() >= end_ns:
                hint = outcome.remedy or "wait for it with --wait SECONDS"
                taken = {held.liveness for held in outcome.blocking} == {Liveness.LIVE}  # a dead holder runs no job
                kind = LeaseTaken if taken else EnforcerError
                raise kind(f"{entry.named.name} cannot be had: {outcome.reason}", hint=hint)
            await asyncio.sleep(min(pause_s, (end_ns - boot_ns()) / 1e9))
            pause_s = min(MAX_POLL_S, 1.5 * pause_s)  # a thousand nodes may wait for one job
        raise _aborted_error(entry)

    def _joining(self) -> str:
        return self._store.join_wait_reason if isinstance(self._store, WaitsToJoin) else ""

    # -- releasing -------------------------------------------------------------------------------------------------

    async def release(self, name: str, token: int | None = None, *, within_s: float) -> bool:
        """Stop the command and release the lease. Return True if the lease was lost before.

        Raises EnforcerError if this node does not hold it, or not under this token, and StoreUnavailable if that takes
        longer than ``within_s`` seconds; it goes on.
        """
        name = name_of(resource_of(name)) or ""
        entry = self._entries.get(name)
        if entry is None or (token is not None and entry.named.token != token):
            under = f" under token {token}" if token is not None else ""
            raise LeaseLost(f"this node does not hold {name}{under}", hint="enforcer lease list")
        self._detect_loss(entry)
        done, _ = await asyncio.wait({self._start_release(entry)}, timeout=within_s)
        if not done:
            why = entry.release_error or "its command has not ended"
            raise StoreUnavailable(f"{name} is not released yet: {why}", hint="enforcerd goes on trying")
        return entry.lost

    def _start_release(self, entry: _NamedLeaseEntry) -> asyncio.Task[None]:
        if entry.release_task is None:
            entry.release_task = asyncio.create_task(self._release_until_done(entry))
        return entry.release_task

    async def _release_until_done(self, entry: _NamedLeaseEntry) -> None:
        """Stop the command and release the lease, however long that takes.

        The lease stays until its command is gone for certain.
        """
        resource = resource_of(entry.named.name)
        pause_s = RETRY_S
        while True:
            try:
                await self._stop_command(entry)
                await self._release_in_store(resource, entry)
                break
            except (EnforcerError, OSError) as error:
                if str(error) != entry.release_error:
                    log.warning("%s cannot be released yet: %s", entry.named.name, error)
                entry.release_error = str(error)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _MAX_PAUSE_S)
        if entry.owner is not None:
            asyncio.get_running_loop().remove_reader(entry.owner.descriptor)
            entry.owner.close()
        del self._entries[entry.named.name]
        with contextlib.suppress(OSError):  # it is written later, or the next daemon finds that it is over
            self._write()
        if entry.named.token:
            self._report(
                "lease-lost" if entry.lost else "lease-release", entry, "was lost" if entry.lost else "is free"
            )

    async def _stop_command(self, entry: _NamedLeaseEntry) -> None:
        """Send SIGTERM to the command, and after a while SIGKILL to what is left.

        SIGKILL comes at once if others may have the lease. Raises OSError.
        """
        if not entry.named.group:
            return
        group, kill_ns = Path(entry.named.group), boot_ns()
        if not entry.lost:
            kill_ns += int(GRACE_S * 1e9)
            cgroups.terminate(group)
        while not cgroups.remove(group):
            if boot_ns() >= kill_ns:
                cgroups.mark_lost(group)
                cgroups.kill(group)
            if boot_ns() >= kill_ns + int(KILLED_S * 1e9):
                raise TimeoutError("its command was killed, and does not end")
            await asyncio.sleep(cgroups.POLL_S)

    async def _release_in_store(self, resource: ResourceId, entry: _NamedLeaseEntry) -> None:
        """Release the lease in the store. Raises StoreUnavailable."""
        tokens = {entry.named.token} - {0}
        if entry.uncertain and not tokens:
            tokens = {held.lease.token for held in await self._store.leases(resource.lun) if self._client.is_mine(held)}
        for token in tokens:
            with contextlib.suppress(LeaseLost):  # that is what was wanted
                await self._store.release(frozenset({resource}), token)

    # -- what happens to them --------------------------------------------------------------------------------------

    def restore(self) -> None:
        """Restore the leases that an earlier daemon of this boot has written.

        Call it before the store is read.
        """
        try:
            known = read_named(self._run_dir)
        except (OSError, ValueError) as error:
            log.critical("named leases are no longer released automatically: %s", error)
            self._file_damaged, known = True, ()
        for named in known:
            entry = _NamedLeaseEntry(
                named, reopen_owner(named.pid, named.began) if named.pid else None, uncertain=not named.token
            )
            self._add_entry(entry)
            self._highest_tokens[named.name] = named.token
            if not named.token or (named.pid and entry.owner is None and _has_ended(named)):
                self._start_release(entry)
            self._watch_owner(entry)

    def _watch_owner(self, entry: _NamedLeaseEntry) -> None:
        """Watch the owner process, so that the lease ends with it."""
        if entry.owner is not None:
            asyncio.get_running_loop().add_reader(entry.owner.descriptor, self._on_owner_ended, entry)

    def _on_owner_ended(self, entry: _NamedLeaseEntry) -> None:
        assert entry.owner is not None
        asyncio.get_running_loop().remove_reader(entry.owner.descriptor)
        self._start_release(entry)

    async def refresh(self, snapshot: StoreReader) -> None:
        """Compare the entries with the store. Raises StoreUnavailable.

        ``snapshot`` may be older than the last grant or release here, so whatever differs is read once more.
        """
        stored = {
            held.lease.resource: held.lease.token
            for held in await snapshot.leases()
            if name_of(held.lease.resource) is not None and self._client.is_mine(held)
        }
        ours = {resource_of(name): entry.named.token for name, entry in self._entries.items() if entry.named.token}
        for resource in (stored.keys() | ours.keys()) if stored != ours else ():
            if stored.get(resource) != ours.get(resource):
                await self._reconcile(resource)

    async def _reconcile(self, resource: ResourceId) -> None:
        name = name_of(resource) or ""
        before = self._entries.get(name)
        token = before.named.token if before is not None else 0
        found = [held.lease.token for held in await self._store.leases(resource.lun) if self._client.is_mine(held)]
        entry = self._entries.get(name)
        if entry is not before or (
            entry is not None and (entry.release_task is not None or entry.named.token != token)
        ):
            return  # something has happened to it meanwhile
        if entry is None and found and not self._file_damaged:
            log.info("%s: a late grant is released", name)
            self._add_entry(_NamedLeaseEntry(NamedLeaseEntry(name, found[0])))
            self._start_release(self._entries[name])
        elif entry is not None and token and token not in found:
            log.critical("%s: the store does not know our lease (token %d): its command is killed", name, token)
            entry.lost = True
            self._start_release(entry)

    async def run(self) -> None:
        """Detect the commands that the revoker has stopped, and stop them if it cannot.

        Runs until cancelled.
        """
        while True:
            if not self._entries:
                self._has_entries.clear()
                await self._has_entries.wait()
            await tick(CHECK_S)
            for entry in list(self._entries.values()):
                self._detect_loss(entry)
                if entry.lost:
                    self._start_release(entry)

    def _detect_loss(self, entry: _NamedLeaseEntry) -> None:
        """Mark the entry as lost if its control group is gone, or its promised session is over.

        Only the revoker removes the group of a lease that is not being released.
        """
        if not entry.named.group or entry.release_task is not None:
            return
        gone = not Path(entry.named.group).exists()
        entry.lost = gone or (entry.named.promised and self._is_session_over())

    def _is_session_over(self) -> bool:
        """Return True if the session is over, as the revoker sees it.

        The kernel's table may be new, and not know of the session yet.
        """
        with contextlib.suppress(OSError, ValueError):
            deadline = read_deadline(self._run_dir)
            return deadline is not None and boot_ns() >= deadline.stop_ns
        return False

    async def close(self) -> None:
        """Stop all work at the daemon's end. The leases stay, and the next daemon restores them."""
        releases = [entry.release_task for entry in self._entries.values() if entry.release_task is not None]
        for entry in self._entries.values():
            if entry.owner is not None:
                asyncio.get_running_loop().remove_reader(entry.owner.descriptor)
        for task in releases:
            task.cancel()
        await asyncio.gather(*releases, return_exceptions=True)

    def _write(self) -> None:
        """Write the entries to their file. Raises OSError."""
        self._late.attempt(self._run_dir / NAMED, partial(write_named, self._run_dir, self.held()))

    def _report(self, kind: str, entry: _NamedLeaseEntry, message: str) -> None:
        named = entry.named
        self._notice(kind, f"the lease {named.name} {message}", {"name": named.name, "token": named.token})


def _has_ended(named: NamedLeaseEntry) -> bool:
    """Return True if the owner is gone for certain.

    A daemon that lacks descriptors or memory cannot watch a live one.
    """
    try:
        stat = process.stat(named.pid)
        if stat.start_ticks != named.began or stat.state in ("Z", "X"):
            return True
    except (FileNotFoundError, ProcessLookupError, ValueError):
        return True
    except OSError:
        pass
    log.error("%s stays, because its process %d cannot be watched; enforcer lease release NAME", named.name, named.pid)
    return False


def _aborted_error(entry: _NamedLeaseEntry) -> LeaseLost:
    """Return the error for a request whose lease was lost or given up meanwhile."""
    name = entry.named.name
    return LeaseLost(f"this node lost its session while {name} was asked for" if entry.lost else f"{name} is given up")


def _describe_local_holder(other: _NamedLeaseEntry) -> str:
    if other.release_error:
        return f"not released yet: {other.release_error}"
    if other.owner is None:
        return "held by this node until somebody releases it"
    doing = "held by" if other.named.token else "waited for by"
    return f"{doing} {other.owner.comm} (pid {other.owner.pid}) on this node"
