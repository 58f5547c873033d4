# SPDX-License-Identifier: GPL-2.0-or-later
"""Puts the daemon together from its features, and holds the order of start and stop.

Each feature has a folder. Its file in ``wiring/`` makes its parts, and returns its verbs, listeners and loops.

The daemon is ready when everything local works and the self-test has passed. It does not wait for the network: as long
as the lease store is out of reach, guarded devices are refused, and the reason says so.

Each part that must be closed goes on the exit stack when it is made. So a start that fails half-way closes exactly what
there is. The daemon ends in this order:

1. The control socket closes, and the loops stop.
2. Work for callers that wait stops. Leases that nobody uses are released.
3. Fence agents are ended. This comes after the leases, because an agent may take long to end.
4. The gate ends, or stays in force if it is pinned.
5. The audit log ends. Then the connections to the cluster manager and to the lease store are closed.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from enforcer.audit import inbox
from enforcer.audit.record import stamp
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.config.backends import GuaranteeSource, NamedLeaseGuarantee, make_view
from enforcer.daemon.config.cluster_memory import ClusterMemory, unconfirmed_change
from enforcer.daemon.config.files import ConfigFileWatch
from enforcer.daemon.config.own_session import OwnSession
from enforcer.daemon.config.pending import PendingSettings
from enforcer.daemon.config.reload import DaemonConfiguration, Reloader
from enforcer.daemon.control.events import fan_out
from enforcer.daemon.control.server import Answer, ControlServer
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.fencing.blockers import BlockerHandler
from enforcer.daemon.judging.gate import Gate
from enforcer.daemon.judging.selftest_verb import SelftestVerb
from enforcer.daemon.leases.disk_leases import DiskLeaseSignal
from enforcer.daemon.leases.promises import Promises
from enforcer.daemon.leases.release.shutdown import release_at_shutdown
from enforcer.daemon.reconcile.blockers import BlockerFinder
from enforcer.daemon.reporting.command_notes import CommandNotes
from enforcer.daemon.reporting.earlier_runs import last_record_time
from enforcer.daemon.requests.stages.manager_stage import ManagerStage
from enforcer.daemon.requests.stages.resolver import DeviceResolver
from enforcer.daemon.wiring import boot_hold as hold_wiring
from enforcer.daemon.wiring import claims as claims_wiring
from enforcer.daemon.wiring import contents as contents_wiring
from enforcer.daemon.wiring import devices as disks_wiring
from enforcer.daemon.wiring import fencing as fencing_wiring
from enforcer.daemon.wiring import health as health_wiring
from enforcer.daemon.wiring import homes as homes_wiring
from enforcer.daemon.wiring import judging as judging_wiring
from enforcer.daemon.wiring import kubernetes as kubernetes_wiring
from enforcer.daemon.wiring import leases as leasing_wiring
from enforcer.daemon.wiring import leftovers as leftovers_wiring
from enforcer.daemon.wiring import lvm as lvm_wiring
from enforcer.daemon.wiring import mounts as mounted_wiring
from enforcer.daemon.wiring import named_leases as named_wiring
from enforcer.daemon.wiring import outdated as outdated_wiring
from enforcer.daemon.wiring import pacemaker as cib_wiring
from enforcer.daemon.wiring import pools as pools_wiring
from enforcer.daemon.wiring import prepare as preparing_wiring
from enforcer.daemon.wiring import reconcile as rounds_wiring
from enforcer.daemon.wiring import reservations as reserving_wiring
from enforcer.daemon.wiring import space as room_wiring
from enforcer.daemon.wiring import standby as standby_wiring
from enforcer.daemon.wiring import status as queries_wiring
from enforcer.daemon.wiring.core import Base, StartOptions, open_base
from enforcer.daemon.wiring.feature import Feature, combine
from enforcer.daemon.wiring.store_opening import open_store
from enforcer.linux.processes.accounts import group_id
from enforcer.model.findings import Finding
from enforcer.model.intent import Intent, Verdict
from enforcer.node import boot_terms
from enforcer.storage.reservations.key_notes import is_in_rosters


@dataclass(frozen=True, slots=True)
class DaemonParts:
    """The parts of a ready daemon that the service needs."""

    devices: Devices
    policy: CurrentPolicy
    session: OwnSession
    reload: Reloader


async def assemble(
    start: StartOptions, gate: AbstractAsyncContextManager[Gate], tasks: DaemonTasks, stack: AsyncExitStack
) -> DaemonParts:
    """Start everything; closing ``stack`` stops it. Raises EnforcerError, OSError."""

    def on_verdict(intent: Intent, verdict: Verdict) -> None:
        """Pass a verdict to the features' listeners.

        The audit log is made before the features, but no verdict comes before the gate serves.
        """
        for listener in features.on_verdict:
            listener(intent, verdict)

    def promises() -> tuple[Promises, NamedLeaseGuarantee]:
        """Return the sources of guarantees.

        The store is made before the leases, but it grants none before the gate serves.
        """
        return leasing.promises, named.leases.guarantee

    def sections() -> Answer:
        """Collect the status sections of all features.

        The report is made before the rounds, but the first round comes after all features are there.
        """
        return {key: value for section in features.status for key, value in section().items()}

    def findings() -> list[Finding]:
        return [each for find in features.findings for each in find()]

    # The core.
    in_rosters = is_in_rosters(Path(start.settings.paths.run_dir))
    start = replace(start, settings=boot_terms.settle_daemon_terms(start.settings, in_rosters=in_rosters))
    connections = await stack.enter_async_context(AsyncExitStack())  # connections that end after the audit log
    configuration = DaemonConfiguration(start.settings, audit_only=start.audit_only, policy_given=start.policy_given)
    silent_since = last_record_time(Path(start.settings.paths.log_dir))
    base = stack.enter_context(open_base(start, configuration, GuaranteeSource(promises), on_verdict))
    connections.push_async_callback(base.store.close)
    kernel = await stack.enter_async_context(gate)
    outdated_stacks = outdated_wiring.load_state(base)
    devices, naming = await disks_wiring.find_devices(base, kernel, outdated_stacks)
    stack.push_async_callback(tasks.close)  # if the start fails before the other loops begin
    await open_store(base.store, base.store_health, Path(base.settings.paths.state_dir), tasks)
    cib = cib_wiring.make_watch(base, devices)
    signs = claims_wiring.make_mobility_scanner(base, devices, cib)
    partitions = PartitionTables(devices, base.disks)
    comparer = await contents_wiring.restore_comparer(base, kernel.tables, devices, signs, partitions)
    claimant = await claims_wiring.restore_claims(base, devices, signs, partitions)
    await devices.classifier.resume_writing()
    outdated = outdated_wiring.wire(base, kernel.tables, devices, outdated_stacks)
    on_manager_name = base.own_manager_name.on_manager_answer
    view = make_view(
        base.settings, devices.scanner.resolve, base.recorder.notice, base.disks, cib.on_cib_read, on_manager_name
    )
    connections.push_async_callback(view.close)
    files = ConfigFileWatch(base.settings, lambda: configuration.loaded, audit_only=start.audit_only)
    disk_leases = DiskLeaseSignal()
    leasing = leasing_wiring.wire(
        base,
        kernel.tables,
        devices,
        partitions,
        view,
        lambda: unconfirmed_change(files.found.settings),
        outdated.watch.on_refusal,
        disk_leases,
    )
    fencing = await stack.enter_async_context(fencing_wiring.wired(base, view, leasing.peer_uses))
    core = leasing.core
    disks = stack.enter_context(disks_wiring.wired(base, core, naming))
    pools = pools_wiring.wire(base, core)
    stack.push_async_callback(release_at_shutdown, core.leases, devices, core.uncounted.scan, pools.watch.scan)

    # The other features.
    blocker_handler = BlockerHandler(fencing.fencings, fencing.fences)
    named = await stack.enter_async_context(named_wiring.wired(base, core, blocker_handler, leasing.events))
    lvm = lvm_wiring.wire(base, core)
    kubernetes = kubernetes_wiring.wire(base, core)
    manager_stage = ManagerStage(view, core.leases, base.settings.lvm.programs)
    resolver = DeviceResolver(devices, core.leases, kernel.tables, base.disks, disks.local)
    preparing = await stack.enter_async_context(preparing_wiring.wired(base, core, resolver))
    judging = await stack.enter_async_context(
        judging_wiring.wired(
            base,
            core,
            kernel,
            resolver=resolver,
            manager_stage=manager_stage,
            fences=fencing.fences,
            fencings=fencing.fencings,
            volumes=lvm.volumes,
            preparation=preparing.preparation,
            schedule_scan=disks.hotplug.schedule_scan,
            pods=kubernetes.stages,
            pools=pools.watch,
            outdated=outdated.watch,
            claims=claimant,
            comparisons=comparer,
        )
    )
    reserving = await stack.enter_async_context(reserving_wiring.wired(base, core))
    mounted = mounted_wiring.wire(base, core)
    warnings = health_wiring.wire_warnings(base, core, lambda: configuration.loaded.settings.store)
    hold = hold_wiring.wire(base, core, lambda: cib.last_resources)
    homes = homes_wiring.wire(
        base,
        core,
        hold.refresh,
        hold.add_listener,
        lambda: cib.last_resources,
        lvm.volumes.groups,
        blocker_handler,
        leasing.peer_uses,
    )
    accept = configuration.accepted_findings
    report = health_wiring.make_report(base, core, sections, accept, findings)
    leftovers = leftovers_wiring.wire(base, core, leasing.stopper)
    rounds = rounds_wiring.wire(
        base,
        core,
        manager_stage,
        lvm.volumes,
        named.leases,
        pools.older,
        leasing.writers,
        report,
        leasing.peer_uses,
        disk_leases,
        homes.entries,
        claimant,
        comparer,
        is_shut_down=leftovers.is_shut_down,
    )
    queries = stack.enter_context(
        queries_wiring.wired(base, core, rounds.conflicts, report.unguarded_writers, mounted.add_mount_points)
    )
    features: Feature = combine(
        queries, leasing, judging, preparing, mounted, disks, named, lvm, fencing, reserving, rounds, kubernetes, pools
    )
    memory = ClusterMemory(base.settings, lambda: configuration.loaded.settings)
    features = combine(outdated, features)  # first: a listener that fails ends the round
    features = combine(
        features, Feature(status=(memory.status,), on_store_read=(memory.on_store_read,), early_loops=(memory.run,))
    )
    pending = PendingSettings(base.settings, files, core.session, policy_given=start.policy_given)
    features = combine(features, warnings, homes, hold, cib_wiring.wire(cib, view), room_wiring.wire(base))
    features = combine(features, health_wiring.wire_store_space(base.store))
    features = combine(features, Feature(findings=(lambda: cib.found, *([comparer.findings] if comparer else []))))
    features = combine(features, standby_wiring.wire(base, core, outdated.watch, lvm.volumes, accept))
    features = combine(features, leftovers)
    features = combine(features, Feature(status=(pending.status,), loops=(files.run,)))

    # The parts that stand in front of all features.
    reconciler = rounds.reconciler_for(features)
    selftest = SelftestVerb(devices, base.recorder, base.settings.paths, fan_out(*features.on_kernel_event))
    reload = Reloader(
        configuration,
        base.policy,
        kernel.tables,
        devices.classifier,
        core.uncounted,
        base.recorder,
        pending.settings,
        hold.write_note,
        rounds.read_new_disks,
    )
    blockers = BlockerFinder(
        base.me, base.store, base.store_health, devices.catalogue, rounds.conflicts, leasing.peer_uses
    ).as_leases
    status = queries_wiring.make_status_verb(view, sections, hold.refresh, files.refresh, warnings.refresh, cib.refresh)
    health = health_wiring.wire(
        base, report, accept, status=status, reload=reload.answer, blockers=blockers, places=mounted.add_mount_points
    )
    notes = CommandNotes(Path(base.settings.paths.log_dir), base.recorder.log)
    verbs = Feature(acting={"selftest": selftest.answer, inbox.VERB: notes.import_notes})
    control = _make_control_server(base, combine(features, health, verbs))

    # The start.
    for end in features.on_stop:
        stack.push_async_callback(end)
    stack.push_async_callback(tasks.close)
    tasks.start(*(loop() for loop in features.early_loops))
    await kernel.serve(judging.requests, selftest.on_kernel_event, lost=tasks.fail)
    await kernel.enforce(base.policy.now)  # before anything is waited for that others could hold up
    times = {"since": stamp(datetime.now(UTC)), "last_record": silent_since}
    await reconciler.run_once()
    for begin in features.on_start:
        await begin()
    stack.push_async_callback(control.close)
    await control.start()
    await notes.import_notes()  # later commands reach the socket
    tasks.start(reconciler.run(), *(loop() for loop in features.loops))
    facts = {"policy": base.policy.now.digest, "store": base.store.name, "adopted": kernel.adopted, **times}
    base.recorder.notice("start", f"enforcement {'went on' if kernel.adopted else 'began'}", facts)
    return DaemonParts(devices, base.policy, core.session, reload)


def _make_control_server(base: Base, features: Feature) -> ControlServer:
    return ControlServer(
        base.run_dir / "control.sock",
        reading={name: base.store_health.with_fresh_round(verb) for name, verb in features.reading.items()},
        acting=features.acting,
        for_peer=features.for_peer,
        audit=base.recorder.log,
        group=group_id(base.settings.daemon.group),
        event_publisher=base.event_publisher,
        notice=base.recorder.notice,
    )
