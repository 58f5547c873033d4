# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases of this node that are for a name and for no disk, each for one process, or until somebody gives it back.

They go the way of all leases: the same store, session, tokens and takeover. What is different is what has to end before
one is given back: no use of a device, but the command that runs under it, with all that it has started.

Every lease is written down before the store is asked, and until it is given back (``node/named.py``). So a daemon that
is started anew knows whose they are, and the revoker ends the commands without us.

For the store, two processes of one node are one holder. Between them decides the book that is kept here.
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
from enforcer.daemon.fencing.blockers import InTheWay
from enforcer.daemon.leases.holdings import forgetful
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.named_leases.owner_process import OwnerProcess, same
from enforcer.linux.files.late_writes import LateWrites
from enforcer.linux.processes import process
from enforcer.model.disks.resource import ResourceId
from enforcer.model.guarantee import Ready
from enforcer.model.lease import Claim, Granted, Guarantee, Liveness, Standing
from enforcer.model.lease_names import name_of, resource_of
from enforcer.node import groups
from enforcer.node.files import read_deadline, revoker_trouble
from enforcer.node.guarantee_offer import offered
from enforcer.node.named import NAMED, Named, read_named, write_named
from enforcer.stores.interface import Joins, Telling
from enforcer.util.clock import boot_ns
from enforcer.util.errors import BadConfiguration, EnforcerError, LeaseLost, LeaseTaken, StoreUnavailable

log = logging.getLogger(__name__)
ASK_S = 5.0  # for one answer of the store
POLL_S, MOST_POLL_S = 0.5, 3.0  # how often a lease is asked for that somebody else has: less and less often
AGAIN_S = 1.0  # the first pause before giving back is tried again
_LONGEST_PAUSE_S = 8.0
GRACE_S = 10.0  # between SIGTERM and SIGKILL
KILLED_S = 2.0  # after SIGKILL; what takes longer waits for a disk
LOOK_S = 0.5  # how often to look whether the revoker has ended a command


@dataclass(frozen=True, slots=True)
class Wish:
    """``wait_s``: for who has the lease. ``stays``: it does not end with the process that asks."""

    name: str
    owner: OwnerProcess
    wait_s: float = 0.0
    command: str = ""  # what is to run under the lease, for people; it gets a control group
    stays: bool = False


@dataclass(slots=True)
class _Entry:
    named: Named
    owner: OwnerProcess | None = None
    giving: asyncio.Task[None] | None = None  # the lease is being given back
    unsure: bool = False  # the store was asked, and its answer is not known
    lost: bool = False
    trouble: str = ""  # why it is not given back yet


class NamedLeases:
    """All methods run on the daemon's loop. ``notice(kind, sentence, facts)`` writes to the audit log."""

    def __init__(
        self,
        client: LeaseClient,
        run_dir: Path,
        in_the_way: InTheWay,
        notice: Callable[[str, str, Mapping[str, object]], None],
    ) -> None:
        self._client, self._store, self._run_dir = client, client.store, run_dir
        self._in_the_way, self._notice = in_the_way, notice
        self._book: dict[str, _Entry] = {}
        self._booked = asyncio.Event()
        self._late = LateWrites()
        self._highest: dict[str, int] = {}  # token ever seen
        self._blind = False  # what an earlier daemon wrote down is damaged

    def held(self) -> tuple[Named, ...]:
        """Everything that is held or asked for on this node."""
        return tuple(entry.named for entry in self._book.values())

    def doubt(self) -> str:
        """Say why :meth:`held` may lack a name that is in use; "" if it lacks none."""
        return f"{self._run_dir / NAMED} is damaged" if self._blind else ""

    def guarantee(self, resource: ResourceId) -> Guarantee:
        """What a lease of this name, granted now, may promise: that the revoker ends its command in time."""
        entry = self._book.get(name_of(resource) or "")
        return self._offer() if entry is not None and entry.named.promised else Guarantee.NONE

    def _offer(self) -> Guarantee:
        ready = Ready(revoker_trouble(self._run_dir, commands=True))
        promised = offered(self._run_dir, ready).guarantee
        return promised if promised is Guarantee.CUT else Guarantee.NONE  # a reset is promised for disks only

    # -- taking ----------------------------------------------------------------------------------------------------

    async def acquire(self, wish: Wish) -> Named:
        """The lease, with its token. Raises EnforcerError, which says who has it.

        Whoever is cancelled gets nothing, and what he was granted meanwhile is given back.
        """
        end_ns = boot_ns() + int(wish.wait_s * 1e9)
        try:
            resource = self._may_be_asked_for(wish.name)
            entry = await self._turn(name_of(resource) or "", wish, end_ns)
        except BaseException:
            wish.owner.close()
            raise
        try:
            self._watch(entry)
            self._write()
            granted = await self._ask(resource, entry, wish, end_ns)
            promised = entry.named.promised and granted.leases[0].guarantee is Guarantee.CUT  # it may have waited long
            entry.named = replace(entry.named, token=granted.token, promised=promised)
            self._highest[entry.named.name] = granted.token
            self._write()
            if entry.giving is not None:
                raise _over(entry)
        except BaseException:
            self._give_back(entry)
            raise
        finally:
            if wish.stays:
                wish.owner.close()
        self._tell("lease-acquire", entry, f"is held here now, for {wish.owner.comm} (pid {wish.owner.pid})")
        return entry.named

    def _may_be_asked_for(self, name: str) -> ResourceId:
        """Raises EnforcerError."""
        resource = resource_of(name)
        if self._client.may_not_ask({resource.lun}):
            why = "the lease store of this node knows no other node, so it cannot grant a named lease"
            raise BadConfiguration(why, hint='[store] kind = "etcd" in enforcer.toml')
        if self._blind:
            file = self._run_dir / NAMED
            hint = f"end all commands under leases of this node, rm {quote(str(file))}, systemctl restart enforcerd"
            raise EnforcerError(f"{file} is damaged, so nobody knows which names are in use here", hint=hint)
        return resource

    async def _turn(self, name: str, wish: Wish, end_ns: int) -> _Entry:
        """Wait for other processes of this node, and be the one that asks the store."""
        while (other := self._book.get(name)) is not None:
            if other.giving is not None and not other.trouble:
                await asyncio.wait({other.giving}, timeout=GRACE_S)
            elif boot_ns() >= end_ns:
                kind = EnforcerError if other.trouble else LeaseTaken
                raise kind(f"{name} is {_held_here(other)}", hint="wait for it with --wait SECONDS")
            else:
                await asyncio.sleep(POLL_S)
        entry = _Entry(Named(name), None if wish.stays else wish.owner)
        if not wish.stays:
            entry.named = Named(name, pid=wish.owner.pid, began=wish.owner.began)
        if wish.command:
            promised = self._offer() is Guarantee.CUT
            entry.named = replace(entry.named, group=str(groups.make(wish.owner.pid)), promised=promised)
        self._enter(entry)
        return entry

    def _enter(self, entry: _Entry) -> None:
        self._book[entry.named.name] = entry
        self._booked.set()

    async def _ask(self, resource: ResourceId, entry: _Entry, wish: Wish, end_ns: int) -> Granted:
        facts = {**self._client.facts, "comm": wish.owner.comm, "command": wish.command}
        facts, pause_s = {fact: said for fact, said in facts.items() if said}, POLL_S
        while entry.giving is None:
            entry.unsure, was_joining = True, self._joining()
            outcome = await self._store.acquire(frozenset({Claim(resource)}), facts, budget_s=ASK_S)
            if isinstance(outcome, Granted) and outcome.token < self._highest.get(entry.named.name, 0):
                outcome = forgetful(outcome)
            if isinstance(outcome, Granted):
                outcome = await self._client.session.until_live(ASK_S) or outcome
            if isinstance(outcome, Granted):
                return outcome
            entry.unsure = outcome.standing is not Standing.ELSEWHERE
            joining = self._joining()  # the store may have noticed a new session only in this call
            if (was_joining or joining) and not outcome.blocking and (outcome.joining or not joining):
                continue  # the time went to joining, which takes one ttl at most
            if outcome.blocking and await self._in_the_way.freed(outcome.blocking):
                continue
            outcome = self._in_the_way.explain(outcome)
            if boot_ns() >= end_ns:
                hint = outcome.remedy or "wait for it with --wait SECONDS"
                taken = {held.liveness for held in outcome.blocking} == {Liveness.LIVE}  # a dead holder runs no job
                kind = LeaseTaken if taken else EnforcerError
                raise kind(f"{entry.named.name} cannot be had: {outcome.reason}", hint=hint)
            await asyncio.sleep(min(pause_s, (end_ns - boot_ns()) / 1e9))
            pause_s = min(MOST_POLL_S, 1.5 * pause_s)  # a thousand nodes may wait for one job
        raise _over(entry)

    def _joining(self) -> str:
        return self._store.joining if isinstance(self._store, Joins) else ""

    # -- giving back -----------------------------------------------------------------------------------------------

    async def release(self, name: str, token: int | None = None, *, within_s: float) -> bool:
        """End the command and give the lease back; True if the lease was lost before.

        Raises EnforcerError if this node does not hold it, or not under this token, and StoreUnavailable if that takes
        longer than ``within_s`` seconds; it goes on.
        """
        name = name_of(resource_of(name)) or ""
        entry = self._book.get(name)
        if entry is None or (token is not None and entry.named.token != token):
            under = f" under token {token}" if token is not None else ""
            raise LeaseLost(f"this node does not hold {name}{under}", hint="enforcer lease list")
        self._see_loss(entry)
        done, _ = await asyncio.wait({self._give_back(entry)}, timeout=within_s)
        if not done:
            why = entry.trouble or "its command has not ended"
            raise StoreUnavailable(f"{name} is not released yet: {why}", hint="enforcerd goes on trying")
        return entry.lost

    def _give_back(self, entry: _Entry) -> asyncio.Task[None]:
        if entry.giving is None:
            entry.giving = asyncio.create_task(self._end(entry))
        return entry.giving

    async def _end(self, entry: _Entry) -> None:
        """For as long as it takes. The lease stays until its command is gone for certain."""
        resource = resource_of(entry.named.name)
        pause_s = AGAIN_S
        while True:
            try:
                await self._end_command(entry)
                await self._tell_store(resource, entry)
                break
            except (EnforcerError, OSError) as error:
                if str(error) != entry.trouble:
                    log.warning("%s cannot be released yet: %s", entry.named.name, error)
                entry.trouble = str(error)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        if entry.owner is not None:
            asyncio.get_running_loop().remove_reader(entry.owner.descriptor)
            entry.owner.close()
        del self._book[entry.named.name]
        with contextlib.suppress(OSError):  # it is written later, or the next daemon finds that it is over
            self._write()
        if entry.named.token:
            self._tell("lease-lost" if entry.lost else "lease-release", entry, "was lost" if entry.lost else "is free")

    async def _end_command(self, entry: _Entry) -> None:
        """SIGTERM, and SIGKILL to what is left after a while; at once if others may have the lease. Raises OSError."""
        if not entry.named.group:
            return
        group, kill_ns = Path(entry.named.group), boot_ns()
        if not entry.lost:
            kill_ns += int(GRACE_S * 1e9)
            groups.ask_to_end(group)
        while not groups.remove(group):
            if boot_ns() >= kill_ns:
                groups.mark_lost(group)
                groups.kill(group)
            if boot_ns() >= kill_ns + int(KILLED_S * 1e9):
                raise TimeoutError("its command was killed, and does not end")
            await asyncio.sleep(groups.POLL_S)

    async def _tell_store(self, resource: ResourceId, entry: _Entry) -> None:
        """Raises StoreUnavailable."""
        tokens = {entry.named.token} - {0}
        if entry.unsure and not tokens:
            tokens = {held.lease.token for held in await self._store.leases(resource.lun) if self._client.is_mine(held)}
        for token in tokens:
            with contextlib.suppress(LeaseLost):  # that is what was wanted
                await self._store.release(frozenset({resource}), token)

    # -- what happens to them --------------------------------------------------------------------------------------

    def restore(self) -> None:
        """Take up what an earlier daemon of this boot has written down. Before the store is looked at."""
        try:
            known = read_named(self._run_dir)
        except (OSError, ValueError) as error:
            log.critical("named leases are no longer released automatically: %s", error)
            self._blind, known = True, ()
        for named in known:
            entry = _Entry(named, same(named.pid, named.began) if named.pid else None, unsure=not named.token)
            self._enter(entry)
            self._highest[named.name] = named.token
            if not named.token or (named.pid and entry.owner is None and _has_ended(named)):
                self._give_back(entry)
            self._watch(entry)

    def _watch(self, entry: _Entry) -> None:
        """The lease ends with its process."""
        if entry.owner is not None:
            asyncio.get_running_loop().add_reader(entry.owner.descriptor, self._owner_ended, entry)

    def _owner_ended(self, entry: _Entry) -> None:
        assert entry.owner is not None
        asyncio.get_running_loop().remove_reader(entry.owner.descriptor)
        self._give_back(entry)

    async def refresh(self, now: Telling) -> None:
        """Compare the book with what the store says. Raises StoreUnavailable.

        ``now`` may be older than the last grant or release here: so whatever differs is read once more.
        """
        stored = {
            held.lease.resource: held.lease.token
            for held in await now.leases()
            if name_of(held.lease.resource) is not None and self._client.is_mine(held)
        }
        ours = {resource_of(name): entry.named.token for name, entry in self._book.items() if entry.named.token}
        for resource in (stored.keys() | ours.keys()) if stored != ours else ():
            if stored.get(resource) != ours.get(resource):
                await self._settle(resource)

    async def _settle(self, resource: ResourceId) -> None:
        name = name_of(resource) or ""
        before = self._book.get(name)
        token = before.named.token if before is not None else 0
        found = [held.lease.token for held in await self._store.leases(resource.lun) if self._client.is_mine(held)]
        entry = self._book.get(name)
        if entry is not before or (entry is not None and (entry.giving is not None or entry.named.token != token)):
            return  # something has happened to it meanwhile
        if entry is None and found and not self._blind:
            log.info("%s: a late grant is released", name)
            self._enter(_Entry(Named(name, found[0])))
            self._give_back(self._book[name])
        elif entry is not None and token and token not in found:
            log.critical("%s: the store does not know our lease (token %d): its command is killed", name, token)
            entry.lost = True
            self._give_back(entry)

    async def run(self) -> None:
        """For ever: notice what the revoker has ended, and do it if the revoker cannot."""
        while True:
            if not self._book:
                self._booked.clear()
                await self._booked.wait()
            await tick(LOOK_S)
            for entry in list(self._book.values()):
                self._see_loss(entry)
                if entry.lost:
                    self._give_back(entry)

    def _see_loss(self, entry: _Entry) -> None:
        """Nobody but the revoker removes the group of a lease that is not being given back."""
        if not entry.named.group or entry.giving is not None:
            return
        gone = not Path(entry.named.group).exists()
        entry.lost = gone or (entry.named.promised and self._session_over())

    def _session_over(self) -> bool:
        """As the revoker sees it. The kernel's table may be new, and not know of the session yet."""
        with contextlib.suppress(OSError, ValueError):
            told = read_deadline(self._run_dir)
            return told is not None and boot_ns() >= told.stop_ns
        return False

    async def close(self) -> None:
        """The daemon ends. What is held stays; the next one takes it up."""
        giving = [entry.giving for entry in self._book.values() if entry.giving is not None]
        for entry in self._book.values():
            if entry.owner is not None:
                asyncio.get_running_loop().remove_reader(entry.owner.descriptor)
        for task in giving:
            task.cancel()
        await asyncio.gather(*giving, return_exceptions=True)

    def _write(self) -> None:
        """Raises OSError."""
        self._late.attempt(self._run_dir / NAMED, partial(write_named, self._run_dir, self.held()))

    def _tell(self, kind: str, entry: _Entry, what: str) -> None:
        named = entry.named
        self._notice(kind, f"the lease {named.name} {what}", {"name": named.name, "token": named.token})


def _has_ended(named: Named) -> bool:
    """Tell whether the owner is gone for certain. A daemon that lacks descriptors or memory cannot watch a live one."""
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


def _over(entry: _Entry) -> LeaseLost:
    """Why nobody gets what was asked for."""
    name = entry.named.name
    return LeaseLost(f"this node lost its session while {name} was asked for" if entry.lost else f"{name} is given up")


def _held_here(other: _Entry) -> str:
    if other.trouble:
        return f"not released yet: {other.trouble}"
    if other.owner is None:
        return "held by this node until somebody releases it"
    doing = "held by" if other.named.token else "waited for by"
    return f"{doing} {other.owner.comm} (pid {other.owner.pid}) on this node"
