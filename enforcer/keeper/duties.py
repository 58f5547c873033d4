# SPDX-License-Identifier: GPL-2.0-or-later
"""The keeper's loop: renews the session, writes the kernel's deadline, and watches the daemon."""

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
from enforcer.keeper.boot_counter import BootCounter
from enforcer.keeper.daemon_monitor import DaemonMonitor
from enforcer.keeper.in_force import KeeperStatePublisher, end_promises, renew_s, settle_keeper_terms
from enforcer.keeper.revoker_monitor import RevokerMonitor, kill_if_hung
from enforcer.keeper.watchdog_control import WatchdogController
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables, open_pinned
from enforcer.linux.files.small_file import content
from enforcer.linux.processes import hangup, priority
from enforcer.model.guarantee import FencingTiers
from enforcer.node import guarantee_offer
from enforcer.node.former_names import former_names
from enforcer.node.identity import forget_session, holder, node_name, write_session
from enforcer.node.machine import Machine
from enforcer.node.run_files import write_deadline
from enforcer.node.session import SessionFacts
from enforcer.settings import Settings, StoreKind, membership
from enforcer.settings import terms as settings_terms
from enforcer.util.clock import boot_ns
from enforcer.util.errors import BadConfiguration, EnforcerError, LeaseLost, StoreUnavailable

if TYPE_CHECKING:
    from enforcer.stores.etcd.connection.access import EtcdAccess
    from enforcer.stores.etcd.session import EtcdSession
    from enforcer.stores.kubernetes.connection.api import KubernetesApi
    from enforcer.stores.kubernetes.session import KubernetesSession

    Session = EtcdSession | KubernetesSession

log = logging.getLogger("enforcer-keeper")
RETRY_S = 1.0
_CHECK_INTERVAL_S = 1.0
_FAST_CHECK_INTERVAL_S = 0.2  # between two checks, if news must not wait
_WEIGHTS_INTERVAL_S = 30.0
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
        """Set up the duties.

        ``root`` is where /sys is. Without ``watches`` it only renews, and neither kills a process nor sets its weight.
        """
        self._open_tables = open_tables
        self._watches = (self._watch_daemon, self._watch_revoker, self._watch_gate, _keep_weights) if watches else ()
        cpuinfo = Path("/proc/cpuinfo").read_text(errors="replace")
        chosen = settle_keeper_terms(chosen, cpuinfo)
        self._settings = chosen
        self._store_access = chosen.store  # as of the last reload
        self._rename_timeout: asyncio.Timeout | None = None  # ends the renewals under a former name
        self._in_force = KeeperStatePublisher(chosen)
        self._run_dir, self._pins = Path(chosen.paths.run_dir), Path(chosen.paths.bpffs)
        me = holder(node_name(chosen.node.name), self._run_dir)
        self._holder = Machine(me, Path(chosen.paths.state_dir), root).holder
        self._progress = DaemonMonitor(self._run_dir, chosen.keeper.restart, chosen.keeper.progress_timeout_s)
        self._tables: Tables | None = None
        self._pinned_inode = 0
        self._access: EtcdAccess | KubernetesApi | None = None
        self._tiers = chosen.lost.tiers(cpuinfo)
        self._watchdog = WatchdogController(chosen.lost.watchdog, self._tiers, pins=self._pins, run_dir=self._run_dir)
        self._promised: FencingTiers | None = self._watchdog.tiers  # as published to the daemon; None if that failed
        self._boot_counter = BootCounter(chosen, root)
        self._count: Callable[[SessionFacts], None] = lambda _: None  # for the present session; only etcd has counts
        self._revoker_deadline_ns = -1  # the deadline that was published to the revoker
        self._stop = asyncio.Event()

    def stop(self) -> None:
        """Stop soon.

        The session is left to run out: ending it while leases are held would strand them.
        """
        self._stop.set()

    def reload(self) -> None:
        """Apply the endpoints, certificates and user that the settings name now; the session goes on."""
        began_ns = boot_ns()
        try:
            fresh = settings.load(self._settings.file or None, fencing=False)
            store = fresh.store
            changed = (
                membership.is_same_store(store, self._settings.store)
                and self._access
                and self._access.reconfigure(store)
            )
        except EnforcerError as error:
            log.error("cannot reload the settings, the previous ones stay in force: %s", error.for_journal())
            self._in_force.on_reload_failed(began_ns, error.for_journal())
            return
        guarantee_offer.record_allowed(self._run_dir, fresh)
        if changed:
            self._store_access = store
        reached = f"{store.kind} is reached by {' '.join(store.endpoints)} now"
        log.info("reload: %s", reached if changed else "nothing changed")
        if left := self._in_force.on_reloaded(began_ns, fresh):
            log.warning("a reload does not apply %s; for what does, run enforcer status", ", ".join(left))

    async def run(self, *, reload: bool = False) -> None:
        """Do all duties side by side. ``reload``: the settings may have changed since they were read."""
        self._in_force.start()
        duties = [asyncio.ensure_future(duty()) for duty in (*self._watches, self._follow_name)]
        if change := self._settings.change:
            log.error("%s", change.for_journal())
        if obstacle := membership.obstacle(self._settings):
            self._write_session(None, self._watchdog.tiers, obstacle)  # the last deadline passes by itself
        elif self._settings.store.kind in (StoreKind.ETCD, StoreKind.KUBERNETES):
            end_promises(self._run_dir)  # what the keeper before us could, this one perhaps cannot
            duties.append(asyncio.ensure_future(self._keep_sessions()))
            self._watchdog.start()
        elif self._settings.store.kind is StoreKind.SANLOCK:
            from enforcer.keeper import renewals  # its checksums load OpenSSL, which would be locked in memory whole

            following = renewals.follow(self._settings.store, self._wait_for_renewal, joined=self._in_force.on_joined)
            duties.append(asyncio.ensure_future(following))
        if reload:
            asyncio.get_running_loop().call_soon(self.reload)  # after the duties have begun
        stopping = asyncio.ensure_future(self._stop.wait())
        done, _ = await asyncio.wait([*duties, stopping], return_when=asyncio.FIRST_COMPLETED)
        for duty in (*duties, stopping):
            duty.cancel()
        await asyncio.gather(*duties, return_exceptions=True)
        self._boot_counter.stop()
        self._watchdog.stop()
        for ended in done:
            if ended is not stopping and not ended.cancelled():
                ended.result()  # raises what ended a duty

    async def _follow_name(self) -> None:
        """Take the name that a new daemon has put into the terms. No lease has the old one then."""
        file = f"{self._run_dir}/{settings_terms.FILE}"
        before = b""
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            with contextlib.suppress(OSError):
                if (now := content(file)) != before and (terms := settings_terms.read(self._run_dir)):
                    before = now
                    if terms.node.name != self._holder.node and settings_terms.belong_to_store(
                        terms, self._settings.store
                    ):
                        self._rename(terms.node.name)

    def _rename(self, name: str) -> None:
        log.info("this node is called %s from now on", name)
        self._holder = replace(self._holder, node=name)
        self._in_force.on_renamed(name)
        if self._rename_timeout is not None and not self._rename_timeout.expired():
            self._rename_timeout.reschedule(0)

    async def _keep_sessions(self) -> None:
        """Keep the session of the node's present name. That of a former name runs out."""
        while True:
            rename_timeout = self._rename_timeout = asyncio.timeout(None)
            try:
                async with rename_timeout:
                    await self._keep_session()
            except TimeoutError:
                if not rename_timeout.expired():
                    raise
            self._write_session(None, self._watchdog.tiers, "this node has just been renamed")

    def _make_session(self) -> tuple[EtcdAccess | KubernetesApi, Session]:
        store, state_dir = self._settings.store, Path(self._settings.paths.state_dir)
        if store.kind is StoreKind.KUBERNETES:
            from enforcer.stores.kubernetes.connection.api import KubernetesApi
            from enforcer.stores.kubernetes.session import KubernetesSession

            api = KubernetesApi(self._store_access)
            return api, KubernetesSession(api, store, self._holder, self._run_dir, state_dir)
        from enforcer.stores.etcd.connection.access import EtcdAccess
        from enforcer.stores.etcd.session import EtcdSession
        from enforcer.stores.etcd.verifying_client import VerifyingClient

        access, ttl_s = EtcdAccess(self._store_access, self._holder.node), int(store.deadlines().ttl_s)
        same = VerifyingClient(access, state_dir, store.cluster, self._holder.node)
        names = former_names(self._run_dir)
        session = EtcdSession(same, store.cluster, self._holder, former_names=names, ttl_s=ttl_s, tiers=self._tiers)
        self._count = partial(self._boot_counter.tick, session.counts, session.holder)
        return access, session

    async def _keep_session(self) -> None:
        from enforcer.stores.etcd.connection.answers import EtcdRefused

        access, session = self._make_session()
        self._access = access
        pause_s = self._settings.store.renew_s
        logged = ""
        ours = False  # until the first answer the kernel's deadline is that of the keeper before us, and stays
        try:
            while True:
                try:
                    is_due = False
                    if session.facts is None:
                        began_ns = boot_ns()
                        opened = await session.open()
                        self._write_deadline(session.deadline_ns)  # nothing is promised before its end is known
                        self._write_session(opened, self._watchdog.tiers)
                        self._in_force.on_session_opened(opened.ttl_s, session.least_ttl_s)
                        pause_s = renew_s(self._settings, opened.ttl_s)
                        log.info("session of %s is open, ttl %d s", self._holder.node, opened.ttl_s)
                        is_due = boot_ns() - began_ns > pause_s * 1e9  # its deadline may count from so long ago
                    else:
                        await session.renew(budget_s=max(pause_s, session.facts.ttl_s / 4))  # etcd may be slow
                    logged, ours = "", True
                    self._watchdog.feed_until(session.last_pet_ns)
                    await self._wait_for_renewal(session.deadline_ns, 0 if is_due else pause_s, session)
                    continue
                except LeaseLost as lost:
                    logged, ours = self._log_change(logged, f"the session is lost: {lost}"), True
                except BadConfiguration as namesake:
                    is_early = self._settings.store.kind is StoreKind.KUBERNETES and boot_ns() < _KUBELET_S * 1e9
                    if not ours and not is_early:
                        raise
                    # It returns when the other one stops.
                    logged = self._log_change(logged, f"the session is lost: {namesake}")
                except (StoreUnavailable, EtcdRefused) as error:
                    logged = self._log_change(logged, f"not renewed: {error}")
                # the last deadline stays: it passes by itself, and until then what is live may go on
                if session.facts is None:
                    self._write_session(None, self._watchdog.tiers, logged)
                    self._watchdog.feed_until(session.last_pet_ns if ours else None)
                self._write_deadline(session.deadline_ns if ours else None)
                await asyncio.sleep(RETRY_S)
        finally:
            await access.close()

    async def _wait_for_renewal(self, deadline_ns: int | None, pause_s: float, session: Session | None = None) -> None:
        """Wait for the next renewal.

        A gate that comes into force meanwhile gets the deadline at once. The daemon is notified at once of a change in
        the watchdog of ``session``.
        """
        end_ns = boot_ns() + int(pause_s * 1e9)
        written_for_inode = -1
        while boot_ns() < end_ns:
            if written_for_inode != self._pinned_inode or self._gate_inode() != self._pinned_inode:
                self._write_deadline(deadline_ns)
                written_for_inode = self._pinned_inode
            if session is not None:
                if self._watchdog.tiers != self._promised:
                    self._write_session(session.facts, self._watchdog.tiers)
                self._watchdog.log_state()
                if session.facts is not None:
                    self._count(session.facts)
            eager = not self._pinned_inode or self._tiers.watchdog_s  # for a gate, or for news of the watchdog
            await asyncio.sleep(min(_FAST_CHECK_INTERVAL_S if eager else _CHECK_INTERVAL_S, (end_ns - boot_ns()) / 1e9))

    def _write_session(self, facts: SessionFacts | None, tiers: FencingTiers, problem: str = "") -> None:
        """Publish the session for the daemon.

        If that fails, it is left without a session and grants nothing, but the renewals go on.
        """
        try:
            write_session(self._run_dir, facts, problem, tiers)
            self._promised = tiers
        except OSError as error:
            log.error("cannot notify enforcerd of the session: %s", error)
            self._promised = None
            forget_session(self._run_dir)

    def _publish_revoker_deadline(self, deadline_ns: int) -> int:
        """Publish the deadline for the revoker, and return the one for the kernel.

        No use may begin after the cut has begun.
        """
        tiers = self._tiers
        try:
            write_deadline(self._run_dir, deadline_ns, cut_s=tiers.cut_s, watchdog_s=tiers.watchdog_s)
        except OSError as error:
            log.error("cannot notify enforcer-revoker of the deadline: %s", error)
            return min(deadline_ns, max(self._revoker_deadline_ns, 0)) if tiers.cut_s else deadline_ns
        self._revoker_deadline_ns = deadline_ns
        return deadline_ns

    def _gate_inode(self) -> int:
        try:
            return os.stat(f"{self._pins}/maps/deadline").st_ino  # noqa: PTH116, a Path takes longer than the call
        except OSError:
            return 0

    def _log_change(self, logged: str, now: str) -> str:
        if now != logged:
            log.warning("%s", now)
        return now

    def _write_deadline(self, deadline_ns: int | None) -> None:
        """Write the deadline for the revoker, and for the kernel if a gate is in force.

        A later gate gets it at the next renewal. None changes nothing.
        """
        if deadline_ns is not None and deadline_ns != self._revoker_deadline_ns:
            deadline_ns = self._publish_revoker_deadline(deadline_ns)
        try:
            self._attach_to_gate()
            if self._tables is not None and deadline_ns is not None:
                self._tables.deadline.put(0, abi.DeadlineEntry(deadline_ns=deadline_ns, renewed_ns=boot_ns()))
        except (EnforcerError, OSError) as error:
            log.error("cannot write the kernel's deadline: %s", error)
            self._tables, self._pinned_inode = None, 0

    def _attach_to_gate(self) -> None:
        """Open the tables of the gate that is in force, and register this process there.

        Raises EnforcerError, OSError.
        """
        inode = self._gate_inode()
        if not inode:
            self._tables, self._pinned_inode = None, 0
        elif self._tables is None or inode != self._pinned_inode:
            tables = self._open_tables(self._pins)
            tables.register_process(abi.KEEPER, os.getpid())
            self._tables, self._pinned_inode = tables, inode

    async def _watch_daemon(self) -> None:
        loop = asyncio.get_running_loop()

        def attach_to_gate() -> None:
            with contextlib.suppress(EnforcerError, OSError):  # it is being replaced: the next pass finds the new one
                self._attach_to_gate()

        def watch(stopped: threading.Event) -> None:
            pause_s = _CHECK_INTERVAL_S
            while not stopped.wait(pause_s):
                began_s = time.monotonic()
                # With any store, or it would keep us from ending the daemon.
                if self._gate_inode() != self._pinned_inode:
                    loop.call_soon_threadsafe(attach_to_gate)
                if not self._progress.check() and not stopped.is_set():
                    self._progress.restart_daemon()
                    began_s = time.monotonic()
                pause_s = began_s + _CHECK_INTERVAL_S - time.monotonic()  # a late daemon is watched without a break

        await _in_own_thread(watch)

    async def _watch_gate(self) -> None:
        def watch() -> None:
            report = gate_report.MissingGateReporter(self._settings, gate_report.run_helper)
            while not stopped.wait(_CHECK_INTERVAL_S):
                report.tick(boot_ns(), has_gate=bool(self._gate_inode()))

        stopped = threading.Event()
        threading.Thread(target=watch, name="gate", daemon=True).start()  # a slow helper must not delay our restart
        try:
            await asyncio.Future()
        finally:
            stopped.set()

    async def _watch_revoker(self) -> None:
        def watch(stopped: threading.Event) -> None:
            monitor = RevokerMonitor(self._run_dir)
            spared = False
            while not stopped.wait(_CHECK_INTERVAL_S):
                spared = monitor.should_spare()
                if not spared:
                    kill_if_hung(self._run_dir)
            if spared:
                kill_if_hung(self._run_dir)  # from now on nobody would replace it in time

        await _in_own_thread(watch)


async def _in_own_thread(watch: Callable[[threading.Event], None]) -> None:
    """Run a watch in its own thread, so that the loop sleeps on.

    The watch keeps its own time, and stops when the event is set.
    """
    stopped = threading.Event()
    thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="watch")  # the loop's few are for names of hosts
    try:
        await asyncio.get_running_loop().run_in_executor(thread, watch, stopped)
    finally:
        stopped.set()
        thread.shutdown(wait=False)


async def _keep_weights() -> None:
    while True:
        await asyncio.sleep(_WEIGHTS_INTERVAL_S)
        await asyncio.to_thread(priority.set_unit_weights)  # the lock of all control groups may be taken for long


async def serve(keeper: Keeper) -> None:
    """Run until SIGTERM or SIGINT.

    SIGHUP reloads the settings for reaching the store.
    """
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, keeper.stop)
    loop.add_signal_handler(signal.SIGHUP, keeper.reload)
    await keeper.run(reload=hangup.was_received())
