# SPDX-License-Identifier: GPL-2.0-or-later
"""Confirm a change of cluster or store, for ``store confirm`` and ``setup``."""

from __future__ import annotations

import asyncio
import os
from argparse import Namespace
from dataclasses import asdict

from enforcer import settings
from enforcer.cli.planning import boot_check
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.install import cluster_change, units
from enforcer.install.pair.services import Runner, run_command
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.settings import Settings, membership, terms
from enforcer.settings.sections import StoreIdentity
from enforcer.util.errors import Exit, NotListening, NotRunning, PermissionRefused
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, text


def run(options: Namespace, output: Output) -> int:
    """Run ``store confirm``, and return the exit code. Raises EnforcerError, OSError."""
    if os.geteuid():
        raise PermissionRefused("only root may confirm a change of the cluster", hint="run it with sudo")
    written = settings.load(options.config, as_written=True)
    named = StoreIdentity.of(written.store)
    force = options.force
    changed = is_needed(written, ControlClient(options.socket), force=force)
    runner = run_command if units.has_systemd() else None
    notes = [*boot_check.warnings_for_settings(written), *confirm(written, runner, force=force)] if changed else []
    membership.remember_other_link(written)
    if options.json:
        output.json({"schema": 1, "changed": changed, "store": asdict(named), "notes": notes})
        return Exit.OK
    if not changed:
        output.line(for_terminal(f"There is nothing to confirm: this node may use {named}.", 1024))
        return Exit.OK
    output.line(for_terminal(f"From now on this node uses {named}.", 1024))
    for note in notes:
        output.line(for_terminal(note, 2048))
    if runner is None:
        output.line("Start enforcer-keeper and enforcerd now.")
    return Exit.OK


def is_needed(written: Settings, client: ControlClient, *, force: bool = False) -> bool:
    """Return True if these settings wait for a confirmation.

    Raises EnforcerError if leases forbid it, and OSError.
    """
    before = membership.apply_membership(written)
    if before.change is None:
        return False
    cluster_change.check_free(before)
    if _has_leases(client, before):
        raise cluster_change.leases_held_error()
    if not force:
        from enforcer.install.old_store import OldStore  # it loads the stores

        asyncio.run(OldStore(terms.apply_terms(before), written).check())
    return True


def confirm(written: Settings, runner: Runner | None, *, force: bool = False) -> list[str]:
    """Move this node, and return notes. Raises EnforcerError, OSError."""
    return cluster_change.move(membership.apply_membership(written), written, runner, force=force)


def _has_leases(client: ControlClient, before: Settings) -> bool:
    """Ask the daemon if this node holds any lease.

    A lease that is kept without a use would stay stranded in the old cluster. Only the daemon knows of it.
    """
    try:
        who = client.ask("who")
    except NotListening:
        return False
    except NotRunning as error:
        if membership.has_joined_in_this_boot(before.paths):
            raise cluster_change.leases_unknown_error(str(error), error.hint) from None
        return False
    if (store_error := text(who, "trouble", 1024)) and membership.has_joined_in_this_boot(before.paths):
        raise cluster_change.leases_unknown_error(
            store_error, "wait for the old store; if it is gone for good, unmount and reboot"
        )
    me = {key: who.get(key) for key in ("node", "boot_id")}
    ours = (each for each in mappings(who, "leases") if me.items() <= mapping(each, "holder").items())
    return any(ResourceId.parse(text(each, "resource")).lun != WISHES for each in ours)
