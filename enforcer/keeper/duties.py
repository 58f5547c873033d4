# SPDX-License-Identifier: GPL-2.0-or-later
"""The keeper's duties on one loop: renew the session, tell the kernel until when, watch the daemon's progress."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer import settings
from enforcer.keeper import gate_report
from enforcer.keeper.counting import Counting
from enforcer.keeper.in_force import InForce, end_promises, renew_s, under_terms
from enforcer.keeper.progress import Progress
from enforcer.keeper.revoker import Patience, end_if_hung
from enforcer.keeper.watchdog_hold import Lifeline
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables, open_pinned
from enforcer.linux.files.small_file import content
from enforcer.linux.processes import hangup, priority
from enforcer.model.guarantee import Tiers
from enforcer.node import guarantee_offer
from enforcer.node.files import write_deadline
from enforcer.node.former_names import former_names
from enforcer.node.identity import forget_session, holder, node_name, write_session
from enforcer.node.machine import Machine
from enforcer.node.session import SessionFacts
from enforcer.settings import Settings, StoreKind, membership
from enforcer.settings import terms as settings_terms
from enforcer.util.clock import boot_ns
from enforcer.util.errors import BadConfiguration, EnforcerError, LeaseLost, StoreUnavailable

if TYPE_CHECKING:
    from enforcer.stores.etcd.connection.access import EtcdAccess
    from enforcer.stores.etcd.session import EtcdSession
    from enforcer.stores.kubernetes.connection.api import Api
    from enforcer.stores.kubernetes.session import KubernetesSession

    Session = EtcdSession | KubernetesSession

log = logging.getLogger("enforcer-keeper")
RETRY_S = 1.0
_LOOK_S = 1.0
_EAGER_S = 0.2  # between two looks, if news must not wait
_WEIGH_S = 30.0
_KUBELET_S = 600.0  # after the boot; the keeper starts before the kubelet has reported whose machine the Node is


class Keeper:
    """Renews and probes until it is stopped."""

    def __init__(
        self,
        chosen: Settings,
        *,
        root: Path = Path("/"),
        open_tables: Callable[[Path], Tables] = open_pinned,
        watches: bool = True,
    ) -> None:
        """``root``: where /sys is. Without ``watches`` it only renews, and neither ends nor weighs any process."""
        self._open_tables = open_tables
        self._watches = (self._watch_daemon, self._watch_revoker, self._watch_gate, _keep_weights) if watches else ()
        cpuinfo = Path("/proc/cpuinfo").read_text(errors="replace")
        chosen = under_terms(chosen, cpuinfo)
        self._settings = chosen
        self._reached_by = chosen.store  # as of the last reload
        self._under_name: asyncio.Timeout | None = None  # ends the renewals under a former name
        self._in_force = InForce(chosen)
        self._run_dir, self._pins = Path(chosen.paths.run_dir), Path(chosen.paths.bpffs)
        me = holder(node_name(chosen.node.name), self._run_dir)
        self._holder = Machine(me, Path(chosen.paths.state_dir), root).holder
        self._progress = Progress(self._run_dir, chosen.keeper.restart, chosen.keeper.progress_timeout_s)
        self._tables: Tables | None = None
        self._pinned_as = 0
        self._access: EtcdAccess | Api | None = None
        self._tiers = chosen.lost.tiers(cpuinfo)
        self._lifeline = Lifeline(chosen.lost.watchdog, self._tiers, pins=self._pins, run_dir=self._run_dir)
        self._promised: Tiers | None = self._lifeline.tiers  # as the daemon was told; None if that failed
        self._counting = Counting(chosen, root)
        self._count: Callable[[SessionFacts], None] = lambda _: None  # for the present session; only etcd has counts
        self._told_ns = -1  # the deadline that the revoker was told
        self._stop = asyncio.Event()

    def stop(self) -> None:
        """End soon. The session is left to run out: ending it while leases are held would strand them."""
        self._stop.set()

    def reload(self) -> None:
        """Go by the endpoints, certificates and user that the settings name now; the session goes on."""
        began_ns = boot_ns()
        try:
            fresh = settings.load(self._settings.file or None, fencing=False)
            store = fresh.store
            changed = membership.is_same(store, self._settings.store) and self._access and self._access.change(store)
        except EnforcerError as error:
            log.error("cannot reload the settings, the previous ones stay in force: %s", error.for_journal())
            self._in_force.not_reloaded(began_ns, error.for_journal())
            return
        guarantee_offer.note(self._run_dir, fresh)
        if changed:
            self._reached_by = store
        reached = f"{store.kind} is reached by {' '.join(store.endpoints)} now"
        log.info("reload: %s", reached if changed else "nothing changed")
        if left := self._in_force.reloaded(began_ns, fresh):
            log.warning("a reload does not apply %s; for what does, run enforcer status", ", ".join(left))

    async def run(self, *, reload: bool = False) -> None:
        """Do all duties side by side. ``reload``: the settings may have changed since they were read."""
        self._in_force.begin()
        duties = [asyncio.ensure_future(duty()) for duty in (*self._watches, self._follow_name)]
        if change := self._settings.change:
            log.error("%s", change.for_journal())
        if obstacle := membership.obstacle(self._settings):
            self._write_session(None, self._lifeline.tiers, obstacle)  # the last deadline passes by itself
        elif self._settings.store.kind in (StoreKind.ETCD, StoreKind.KUBERNETES):
            end_promises(self._run_dir)  # what the keeper before us could, this one perhaps cannot
            duties.append(asyncio.ensure_future(self._keep_sessions()))
            self._lifeline.start()
        elif self._settings.store.kind is StoreKind.SANLOCK:
            from enforcer.keeper import renewals  # its checksums load OpenSSL, which would be locked in memory whole

            following = renewals.follow(self._settings.store, self._until_next, joined=self._in_force.joined)
            duties.append(asyncio.ensure_future(following))
        if reload:
            asyncio.get_running_loop().call_soon(self.reload)  # after the duties have begun
        stopping = asyncio.ensure_future(self._stop.wait())
        done, _ = await asyncio.wait([*duties, stopping], return_when=asyncio.FIRST_COMPLETED)
        for duty in (*duties, stopping):
            duty.cancel()
        await asyncio.gather(*duties, return_exceptions=True)
        self._counting.stop()
        self._lifeline.end()
        for ended in done:
            if ended is not stopping and not ended.cancelled():
                ended.result()  # raises what ended a duty

    async def _follow_name(self) -> None:
        """Take the name that a new daemon has put into the terms. No lease has the old one then."""
        file = f"{self._run_dir}/{settings_terms.FILE}"
        before = b""
        while True:
            await asyncio.sleep(_LOOK_S)
            with contextlib.suppress(OSError):
                if (now := content(file)) != before and (terms := settings_terms.read(self._run_dir)):
                    before = now
                    if terms.node.name != self._holder.node and settings_terms.are_for(terms, self._settings.store):
                        self._rename(terms.node.name)

    def _rename(self, name: str) -> None:
        log.info("this node is called %s from now on", name)
        self._holder = replace(self._holder, node=name)
        self._in_force.renamed(name)
        if self._under_name is not None and not self._under_name.expired():
            self._under_name.reschedule(0)

    async def _keep_sessions(self) -> None:
        """Keep the session of the node's present name. That of a former name runs out."""
        while True:
            under_name = self._under_name = asyncio.timeout(None)
            try:
                async with under_name:
                    await self._keep_session()
            except TimeoutError:
                if not under_name.expired():
                    raise
            self._write_session(None, self._lifeline.tiers, "this node has just been renamed")

    def _make_session(self) -> tuple[EtcdAccess | Api, Session]:
        store, state_dir = self._settings.store, Path(self._settings.paths.state_dir)
        if store.kind is StoreKind.KUBERNETES:
            from enforcer.stores.kubernetes.connection.api import Api
            from enforcer.stores.kubernetes.session import KubernetesSession

            api = Api(self._reached_by)
            return api, KubernetesSession(api, store, self._holder, self._run_dir, state_dir)
        from enforcer.stores.etcd.connection.access import EtcdAccess
        from enforcer.stores.etcd.same_cluster import SameCluster
        from enforcer.stores.etcd.session import EtcdSession

        access, ttl_s = EtcdAccess(self._reached_by, self._holder.node), int(store.deadlines().ttl_s)
        same = SameCluster(access, state_dir, store.cluster, self._holder.node)
        names = former_names(self._run_dir)
        session = EtcdSession(same, store.cluster, self._holder, former_names=names, ttl_s=ttl_s, tiers=self._tiers)
        self._count = partial(self._counting.turn, session.counts, session.holder)
        return access, session

    async def _keep_session(self) -> None:
        from enforcer.stores.etcd.connection.client import EtcdRefused

        access, session = self._make_session()
        self._access = access
        pause_s = self._settings.store.renew_s
        told = ""
        ours = False  # until the first answer the kernel's deadline is that of the keeper before us, and stays
        try:
            while True:
                try:
                    is_due = False
                    if session.facts is None:
                        began_ns = boot_ns()
                        opened = await session.open()
                        self._write_deadline(session.deadline_ns)  # nothing is promised before its end is known
                        self._write_session(opened, self._lifeline.tiers)
                        self._in_force.granted(opened.ttl_s, session.least_ttl_s)
                        pause_s = renew_s(self._settings, opened.ttl_s)
                        log.info("session of %s is open, ttl %d s", self._holder.node, opened.ttl_s)
                        is_due = boot_ns() - began_ns > pause_s * 1e9  # its deadline may count from so long ago
                    else:
                        await session.renew(budget_s=max(pause_s, session.facts.ttl_s / 4))  # etcd may be slow
                    told, ours = "", True
                    self._lifeline.until(session.last_pet_ns)
                    await self._until_next(session.deadline_ns, 0 if is_due else pause_s, session)
                    continue
                except LeaseLost as lost:
                    told, ours = self._tell(told, f"the session is lost: {lost}"), True
                except BadConfiguration as namesake:
                    is_early = self._settings.store.kind is StoreKind.KUBERNETES and boot_ns() < _KUBELET_S * 1e9
                    if not ours and not is_early:
                        raise
                    told = self._tell(told, f"the session is lost: {namesake}")  # it returns when the other one stops
                except (StoreUnavailable, EtcdRefused) as error:
                    told = self._tell(told, f"not renewed: {error}")
                # the last deadline stays: it passes by itself, and until then what is live may go on
                if session.facts is None:
                    self._write_session(None, self._lifeline.tiers, told)
                    self._lifeline.until(session.last_pet_ns if ours else None)
                self._write_deadline(session.deadline_ns if ours else None)
                await asyncio.sleep(RETRY_S)
        finally:
            await access.close()

    async def _until_next(self, deadline_ns: int | None, pause_s: float, session: Session | None = None) -> None:
        """Wait for the next renewal; a gate that comes into force meanwhile is told at once, and so is the daemon
        what became of the watchdog of ``session``."""
        end_ns = boot_ns() + int(pause_s * 1e9)
        told_as = -1
        while boot_ns() < end_ns:
            if told_as != self._pinned_as or self._gate_inode() != self._pinned_as:
                self._write_deadline(deadline_ns)
                told_as = self._pinned_as
            if session is not None:
                if self._lifeline.tiers != self._promised:
                    self._write_session(session.facts, self._lifeline.tiers)
                self._lifeline.tell()
                if session.facts is not None:
                    self._count(session.facts)
            eager = not self._pinned_as or self._tiers.watchdog_s  # for a gate, or for news of the watchdog
            await asyncio.sleep(min(_EAGER_S if eager else _LOOK_S, (end_ns - boot_ns()) / 1e9))

    def _write_session(self, facts: SessionFacts | None, tiers: Tiers, trouble: str = "") -> None:
        """Tell the daemon. If that fails, it is left without a session and grants nothing, but the renewals go on."""
        try:
            write_session(self._run_dir, facts, trouble, tiers)
            self._promised = tiers
        except OSError as error:
            log.error("cannot notify enforcerd of the session: %s", error)
            self._promised = None
            forget_session(self._run_dir)

    def _tell_revoker(self, deadline_ns: int) -> int:
        """Write the deadline down, and return the one for the kernel: nothing may begin after the cut has begun."""
        tiers = self._tiers
        try:
            write_deadline(self._run_dir, deadline_ns, cut_s=tiers.cut_s, watchdog_s=tiers.watchdog_s)
        except OSError as error:
            log.error("cannot notify enforcer-revoker of the deadline: %s", error)
            return min(deadline_ns, max(self._told_ns, 0)) if tiers.cut_s else deadline_ns
        self._told_ns = deadline_ns
        return deadline_ns

    def _gate_inode(self) -> int:
        try:
            return os.stat(f"{self._pins}/maps/deadline").st_ino  # noqa: PTH116, a Path takes longer than the call
        except OSError:
            return 0

    def _tell(self, told: str, now: str) -> str:
        if now != told:
            log.warning("%s", now)
        return now

    def _write_deadline(self, deadline_ns: int | None) -> None:
        """Tell the revoker, and the kernel, if a gate is in force; a later one is told at the next renewal.

        None changes nothing.
        """
        if deadline_ns is not None and deadline_ns != self._told_ns:
            deadline_ns = self._tell_revoker(deadline_ns)
        try:
            self._meet_gate()
            if self._tables is not None and deadline_ns is not None:
                self._tables.deadline.put(0, abi.Deadline(deadline_ns=deadline_ns, renewed_ns=boot_ns()))
        except (EnforcerError, OSError) as error:
            log.error("cannot write the kernel's deadline: %s", error)
            self._tables, self._pinned_as = None, 0

    def _meet_gate(self) -> None:
        """Open the tables of the gate that is in force, and make it know us. Raises EnforcerError, OSError."""
        inode = self._gate_inode()
        if not inode:
            self._tables, self._pinned_as = None, 0
        elif self._tables is None or inode != self._pinned_as:
            tables = self._open_tables(self._pins)
            tables.introduce(abi.KEEPER, os.getpid())
            self._tables, self._pinned_as = tables, inode

    async def _watch_daemon(self) -> None:
        loop = asyncio.get_running_loop()

        def meet_gate() -> None:
            with contextlib.suppress(EnforcerError, OSError):  # it is being replaced: the next turn finds the new one
                self._meet_gate()

        def watch(over: threading.Event) -> None:
            pause_s = _LOOK_S
            while not over.wait(pause_s):
                began_s = time.monotonic()
                if self._gate_inode() != self._pinned_as:  # with any store, or it would keep us from ending the daemon
                    loop.call_soon_threadsafe(meet_gate)
                if not self._progress.check() and not over.is_set():
                    self._progress.rescue()
                    began_s = time.monotonic()
                pause_s = began_s + _LOOK_S - time.monotonic()  # a late daemon is watched without a break

        await _in_own_thread(watch)

    async def _watch_gate(self) -> None:
        def watch() -> None:
            report = gate_report.GateReport(self._settings, gate_report.run_helper)
            while not over.wait(_LOOK_S):
                report.turn(boot_ns(), has_gate=bool(self._gate_inode()))

        over = threading.Event()
        threading.Thread(target=watch, name="gate", daemon=True).start()  # a slow helper must not delay our restart
        try:
            await asyncio.Future()
        finally:
            over.set()

    async def _watch_revoker(self) -> None:
        def watch(over: threading.Event) -> None:
            patience = Patience(self._run_dir)
            spared = False
            while not over.wait(_LOOK_S):
                spared = patience.spares()
                if not spared:
                    end_if_hung(self._run_dir)
            if spared:
                end_if_hung(self._run_dir)  # from now on nobody would replace it in time

        await _in_own_thread(watch)


async def _in_own_thread(watch: Callable[[threading.Event], None]) -> None:
    """Run a watch that keeps its own time, so that the loop sleeps on. The event tells it to end."""
    over = threading.Event()
    thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="watch")  # the loop's few are for names of hosts
    try:
        await asyncio.get_running_loop().run_in_executor(thread, watch, over)
    finally:
        over.set()
        thread.shutdown(wait=False)


async def _keep_weights() -> None:
    while True:
        await asyncio.sleep(_WEIGH_S)
        await asyncio.to_thread(priority.weigh_units)  # the lock of all control groups may be taken for long


async def serve(keeper: Keeper) -> None:
    """Run until SIGTERM or SIGINT; SIGHUP reads the way to the store again."""
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, keeper.stop)
    loop.add_signal_handler(signal.SIGHUP, keeper.reload)
    await keeper.run(reload=hangup.noted())
