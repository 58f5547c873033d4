# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``reservation``: test what an idle LUN's array supports, or clear its keys."""

from __future__ import annotations

import io
import os
import sys
from argparse import Namespace
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from enforcer.cli.planning.find_device import find, find_among
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.model.disks.resource import Device
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mappings, text
from enforcer.util.manual import manual_page

TEST_TIMEOUT_S = 300.0  # an abort alone may take 40 s
_VOLATILE = """\
With reservation_volatile you accept a risk on all reserved LUNs. If the array restarts,
a node that was evicted and still runs can write beside its successor. enforcerd then raises an alarm."""
_REFUSAL_NOT_SHOWN = f"""\
The test has not shown that the storage refuses a write. If it does not, two nodes can write after a takeover.
Before you rely on it, try that with a spare LUN: see {manual_page("reservations", "Setting up")}."""
_EVICTIONS = {"abort": "PREEMPT AND ABORT", "reset": "PREEMPT and a reset of the LUN"}
_ONLY_ALONE = """\
This node can evict only a holder that uses the LUN alone. Any other must be fenced.
To lift that limit, let this machine log in to the storage array itself."""


def run(options: Namespace, output: Output) -> int:
    """Test or clear a LUN. It fails if the LUN is in use or unfit for reservations, or if keys stay."""
    if options.action == "clear":
        return _clear(options, output)
    device = find_among(options.device, mappings(ControlClient(options.socket).ask("who"), "devices"))
    data = ControlClient(options.socket, timeout=TEST_TIMEOUT_S).ask(
        "reservation-test", {"lun": _whole_lun(options, device)}
    )
    if options.json:
        output.json({"schema": 1, **data})
    else:
        _show(data, output, getattr(options, "config", None))
    return Exit.OK if data.get("fit") is True else Exit.FAILURE


def _clear(options: Namespace, output: Output) -> int:
    from enforcer import settings
    from enforcer.cli import command_audit
    from enforcer.cli.clear_keys import KeyClearer
    from enforcer.cli.planning.this_node import DAEMON_TIMEOUT_S, read_seen_file
    from enforcer.daemon.offline.leftovers import StorageLeftovers

    if os.geteuid() != 0:
        raise PermissionRefused("only root can clear keys", hint="sudo enforcer reservation clear DEVICE")
    node_settings = settings.load_for_repair(options.config)
    leftovers = StorageLeftovers(node_settings)
    lun = _whole_lun(options, find(options.device, leftovers.devices))
    nodes = (read_seen_file(Path(node_settings.paths.state_dir, "seen.json")) or {}).get(lun, ())
    progress = Output(sys.stderr) if options.json else output
    record = partial(command_audit.record_command, node_settings, "enforcer reservation clear")
    clearing = KeyClearer(
        leftovers, lun, nodes, ControlClient(options.socket, timeout=DAEMON_TIMEOUT_S), progress, record
    )
    removed = clearing.run(force=options.force, answers=None if options.yes else sys.stdin or io.StringIO())
    if options.json:
        output.json({"schema": 1, "lun": lun, "removed": [f"{key:#x}" for key in sorted(removed)]})
    return Exit.OK


def _whole_lun(options: Namespace, device: Device) -> str:
    """Return the device's LUN. Raises EnforcerError unless the device is one whole LUN."""
    if not device.resources or any(r.path for r in device.resources):
        luns = " ".join(sorted({r.lun for r in device.resources}))
        hint = f"a reservation covers all of a LUN; try {luns}" if luns else "enforcer who -v lists the LUNs"
        raise UsageError(f"{for_terminal(options.device)} is not a whole LUN", hint=hint)
    return device.resources[0].lun


def _is_configured(lun: str, config: Path | None, *, persists: bool) -> bool:
    """Return True if this node's settings reserve the LUN already."""
    from enforcer import settings
    from enforcer.policy.lun_masks import LunMasks

    try:
        lost = settings.load(config, fencing=False).lost
    except EnforcerError:
        return False
    return LunMasks(lost.reservation).matches(lun) and (persists or lost.reservation_volatile)


def _show(data: Mapping[str, object], output: Output, config: Path | None) -> None:
    from enforcer.cli.views import narrow_table
    from enforcer.cli.views.render import cell

    rows = []
    for check in mappings(data, "checks"):
        mark = ("ok", "green") if check.get("ok") is True else ("NO", "bold red")
        rows.append((cell(text(check, "name")), cell(*mark), cell(text(check, "says", 1024), limit=1024)))
    narrow_table.draw(output, [narrow_table.NarrowTable(("check", "result", "finding"), rows, sentences=True)])
    output.line()
    lun, eviction = text(data, "lun"), text(data, "eviction")
    if eviction in _EVICTIONS:  # an older daemon does not report it
        output.line(f"This node evicts by {_EVICTIONS[eviction]}: {text(data, 'eviction_reason', 1024)}.")
    if data.get("fit") is not True:
        output.line(f"No reservation can be promised on {lun}.")
        return
    output.line(f"{lun} has passed on this node, with the type {text(data, 'type')}.")
    untried = "write" if eviction == "reset" else "write, reset"
    output.line(f"No {untried} or loss of power was tried: for those, only the storage's own word stands.")
    if data.get("evicts_beside_others") is False:
        output.line(_ONLY_ALONE)
    if data.get("refuses") is not True:
        output.line(_REFUSAL_NOT_SHOWN)
    if data.get("shared") is not True:
        output.line("It has passed only for use as a whole: not for partitions, volumes or a cluster filesystem.")
    if data.get("persists") is not True:
        output.line(_VOLATILE)
    if _is_configured(lun, config, persists=data.get("persists") is True):
        output.line("The settings of this node name it already. Test it on the other nodes too.")
        return
    output.line("Test it on each node. Then add this to /etc/enforcer/enforcer.toml on all, and restart enforcerd:\n")
    for line in str(data.get("setting", "")).splitlines():
        output.line(for_terminal(line, 1024))
