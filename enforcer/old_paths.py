# SPDX-License-Identifier: GPL-2.0-or-later
"""Modules that programs of others may import by an older path: it leads to the very same module.

Only what nobody else finds is looked for here (``enforcer/__init__.py``), so this file is not even read as long as
nobody uses an old path. The same holds for the old code of a module that has kept its path.
"""

from __future__ import annotations

import importlib.util
import sys
import threading
from importlib.abc import InspectLoader, Loader
from importlib.machinery import ModuleSpec
from types import ModuleType

from enforcer import old_names

NOW_AT = {
    "revoker.filesystems": "lost.filesystems",
    "cli.boot_uses": "_released.boot_uses",
    "cli.client": "_control_client",
    "cli.find_device": "_planning.find_device",
    "cli.new_rules": "_planning.new_rules",
    "cli.objections": "_planning.objections",
    "cli.pool_survey": "_planning.pool_survey",
    "cli.promotion": "_planning.promotion",
    "cli.proxmox_storage": "_planning.proxmox_storage",
    "cli.sbd_settings": "_planning.sbd_settings",
    "cli.sharing": "_planning.sharing",
    "cli.survey": "_planning.survey",
    "cli.this_node": "_planning.this_node",
    "cli.written_by_all": "_planning.written_by_all",
    "install.tables": "_next_boot.tables",
    "cli.sides": "cli.layer_table",
    "cli.sightings": "cli.witness_table",
    "cluster.conflicts": "cluster.claims",
    "cluster.corosync": "cluster.manager.corosync",
    "cluster.dlm": "cluster.filesystems.dlm",
    "cluster.etcd_access": "cluster.etcd.access",
    "cluster.etcd_api": "cluster.etcd.api",
    "cluster.etcd_board": "cluster.etcd.board",
    "cluster.etcd_grants": "cluster.etcd.grants",
    "cluster.etcd_http": "cluster.etcd.client",
    "cluster.etcd_records": "cluster.etcd.records",
    "cluster.etcd_session": "cluster.etcd.session",
    "cluster.etcd_store": "cluster.etcd.store",
    "cluster.etcd_tls": "cluster.etcd.tls",
    "cluster.external_peer": "cluster.external.peer",
    "cluster.external_protocol": "cluster.external.protocol",
    "cluster.external_store": "cluster.external.store",
    "cluster.external_tokens": "cluster.highest_tokens",
    "cluster.http1": "cluster.etcd.http1",
    "cluster.o2cb": "cluster.filesystems.o2cb",
    "cluster.pacemaker": "cluster.manager.pacemaker",
    "cluster.pacemaker_rules": "cluster.manager.pacemaker_rules",
    "cluster.pacemaker_state": "cluster.manager.pacemaker_state",
    "cluster.same_cluster": "cluster.etcd.same_cluster",
    "cluster.sanlock_area": "cluster.sanlock.area",
    "cluster.sanlock_init": "cluster.sanlock.initialise",
    "cluster.sanlock_moment": "cluster.sanlock.snapshot",
    "cluster.sanlock_records": "cluster.sanlock.records",
    "cluster.sanlock_socket": "cluster.sanlock.client",
    "cluster.sanlock_store": "cluster.sanlock.store",
    "cluster.stacks": "cluster.filesystems.stacks",
    "daemon.cluster_mounts": "daemon.mounted.cluster_mounts",
    "daemon.covered_uses": "daemon.rounds.covered_uses",
    "daemon.disk_naming": "daemon.disks.disk_naming",
    "daemon.hotplug": "daemon.disks.hotplug",
    "daemon.layered": "daemon.queries.layers_verb",
    "daemon.layers_verb": "daemon.queries.layers_verb",
    "daemon.lease_news": "daemon.leasing.lease_news",
    "daemon.lease_records": "daemon.leasing.lease_records",
    "daemon.lease_verbs": "daemon.named.lease_verbs",
    "daemon.mount_memory": "daemon.mounted.mount_memory",
    "daemon.mounts": "daemon.mounted.mounts",
    "daemon.neighbours": "daemon.rounds.neighbours",
    "daemon.news": "daemon.reporting.news",
    "daemon.node_news": "daemon.fencing.node_news",
    "daemon.own_devices": "daemon.queries.own_devices",
    "daemon.prepare_verbs": "daemon.preparing.prepare_verbs",
    "daemon.protection_records": "daemon.judging.protection_records",
    "daemon.reactions": "daemon.judging.reactions",
    "daemon.reconcile": "daemon.rounds.reconcile",
    "daemon.recorder": "daemon.reporting.recorder",
    "daemon.report": "daemon.reporting.report",
    "daemon.rule_commands": "daemon.mounted.rule_commands",
    "daemon.selftest_verb": "daemon.judging.selftest_verb",
    "daemon.status": "daemon.reporting.status",
    "daemon.superblocks": "daemon.mounted.superblocks",
    "daemon.tally": "daemon.reporting.tally",
    "daemon.verbs": "daemon.queries.verbs",
    "daemon.volume_verbs": "daemon.lvm.volume_verbs",
    "daemon.volumes": "daemon.lvm.volumes",
    "keeper.feeding": "keeper.watchdog_feeding",
    "keeper.lifeline": "keeper.watchdog_hold",
    "lost.alone": "lost.single_instance",
    "workflow.asks": "workflow.requests.pending",
    "workflow.callers": "workflow.requests.callers",
    "workflow.clustered": "workflow.requests.lease_mode",
    "workflow.commands": "workflow.disks.lun_commands",
    "workflow.conflicting": "workflow.leasing.conflicts",
    "workflow.consent": "workflow.requests.consent",
    "workflow.devices": "workflow.disks.devices",
    "workflow.disks.lease_reservations": "workflow.reservations.lease_reservations",
    "workflow.earlier": "workflow.disks.reserved_luns",
    "workflow.fencing": "workflow.leasing.fencing",
    "workflow.freshness": "workflow.disks.freshness",
    "workflow.guarded_swap": "workflow.disks.guarded_swap",
    "workflow.holdings": "workflow.leasing.holdings",
    "workflow.judge": "workflow.requests.judge",
    "workflow.layers": "workflow.inspection.layers",
    "workflow.leases": "workflow.leasing.leases",
    "workflow.liveness": "workflow.leasing.session_life",
    "workflow.looking": "workflow.inspection.readers",
    "workflow.parting": "workflow.leasing.shutdown",
    "workflow.partitions": "workflow.disks.partitions",
    "workflow.patience": "storage.disk_access",
    "workflow.promises": "workflow.leasing.promises",
    "workflow.reserving": "workflow.reservations.lease_reservations",
    "workflow.resolver": "workflow.requests.resolver",
    "workflow.sharing": "workflow.leasing.sharing",
    "workflow.turns": "workflow.leasing.lun_locks",
    "workflow.uses": "workflow.disks.use_counts",
    "workflow.vacancy": "workflow.disks.unused",
    "workflow.vetoing": "workflow.disks.veto_checks",
    "workflow.wayback": "workflow.disks.cut_recovery",
}
# Modules that call keep_released_names(), and the file with their old code.
OLD_CODE = {
    "audit.reader": "_released.audit_reader",
    "history.scan": "_released.history_scan",
    "storage.reservations": "_released.storage_reservations",
    "storage.vetoes.medium": "_released.storage_medium",
    "umount.units": "_released.umount_units",
    "uses.answer": "_released.uses_answer",
    "uses.managers": "_released.uses_managers",
    "workflow.disks.older_opens": "_released.older_opens",
}

_adding = threading.RLock()


class _Loader(Loader):
    """Puts the module of today under its old name."""

    def create_module(self, spec: ModuleSpec) -> None:
        """An empty module will do: the one that counts has its own ``__spec__``, which must stay."""

    def exec_module(self, module: ModuleType) -> None:
        """The import system takes what sys.modules holds after this."""
        old = module.__name__.removeprefix("enforcer.")
        today = importlib.import_module(f"enforcer.{NOW_AT[old]}")
        old_names.restore(old, today)
        sys.modules[module.__name__] = today


def find_spec(name: str) -> ModuleSpec | None:
    """None if no module of ours ever had this path."""
    return ModuleSpec(name, _Loader()) if name.removeprefix("enforcer.") in NOW_AT else None


def add_old_code(module: str, names: dict[str, object]) -> None:
    """Run the old code of a module once, with the module's ``names`` as its globals.

    So it behaves as if it still stood there: a pickle names the released path, and a patch reaches all callers.
    """
    spec = importlib.util.find_spec(f"enforcer.{OLD_CODE[module.removeprefix('enforcer.')]}")
    assert spec is not None and isinstance(spec.loader, InspectLoader)
    with _adding:
        if "__getattr__" not in names:  # another thread was first
            return
        code = spec.loader.get_code(spec.name)
        assert code is not None
        living = dict(names)
        try:
            exec(code, names)
        finally:
            names.update(living)  # the docstring stays, and so does a patch that is in force
        del names["__getattr__"], names["__dir__"]
