# SPDX-License-Identifier: GPL-2.0-or-later
"""The tables of ``enforcer who -v``: leases, pools, devices, nodes and reservations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rich.console import RenderableType
from rich.text import Text

from enforcer.audit.read.view import parse_time
from enforcer.audit.sentence import to_local_time
from enforcer.cli import uncertainty as cli_uncertainty
from enforcer.cli.views.liveness import liveness
from enforcer.cli.views.narrow_table import NarrowTable
from enforcer.cli.views.render import cell, plain_text
from enforcer.cli.views.who_alarms import alarms
from enforcer.util.escape import PATH_LIMIT
from enforcer.util.json_fields import mapping, mappings, number, text, texts

_LIVENESS_STYLES = {"live": "green", "stranded": "bold red", "fenced": "yellow", "rebooted": "yellow"}
_STATE_STYLES = {"live": "green", "elsewhere": "red", "unknown": "yellow", "closing": "yellow", "conflict": "bold red"}


def render(data: Mapping[str, object]) -> list[RenderableType]:
    """Render the view of ``who -v``: leases, devices (guarded first), nodes, then disagreements."""
    leases, devices = mappings(data, "leases"), mappings(data, "devices")
    renderables: list[RenderableType] = [_lease_table(leases) if leases else no_leases(data)]
    device_tables = [_device_table(sorted(devices, key=_guarded_first))] if devices else []
    for each in (*pool_tables(data), *device_tables, *node_tables(data), *reservation_tables(data)):
        renderables += [Text(""), each]
    lines = [*cluster_lines(data), *alarms(data)]
    return [*renderables, Text(""), *lines] if lines else renderables


def no_leases(data: Mapping[str, object]) -> Text:
    """Return the line that stands for an empty table of leases."""
    if cli_uncertainty.uncertainty_reason(data):
        return Text("the leases are not known", style="yellow")
    return Text("no leases", style="dim")


def cluster_lines(data: Mapping[str, object]) -> list[Text]:
    """Return the line of the cluster manager, or nothing if there is none."""
    cluster = mapping(data, "cluster")
    style = "" if text(cluster, "quorum") == "held" else "bold red"
    return [cell(text(cluster, "detail"), style)] if text(cluster, "view") not in ("", "none") else []


def pool_tables(data: Mapping[str, object]) -> list[NarrowTable]:
    """Return the table of leased arrays and pools, or nothing if there is none."""
    rows = [
        (
            cell(text(pool, "name") or text(pool, "resource")),
            cell(text(pool, "kind")),
            cell(text(pool, "holder")),
            cell(", ".join(texts(pool, "devices"))),
            cell(", ".join(texts(pool, "disks"))),
        )
        for pool in mappings(data, "pools")
    ]
    return [NarrowTable(("pool", "kind", "holder", "devices here", "disks"), rows)] if rows else []


def reservation_tables(data: Mapping[str, object]) -> list[NarrowTable]:
    """Return the table of reservations, with a row for each key, or nothing if there is none."""
    rows = [
        (
            cell(text(lun, "lun")),
            cell("?" if text(lun, "unread") else text(lun, "type") or "none"),
            cell("foreign", "yellow") if key.get("foreign") is True else cell(text(key, "node") or "unknown"),
            cell(text(key, "key")),
            cell(", ".join(filter(None, (text(key, "role"), _key_state(key, text(lun, "unread")))))),
        )
        for lun in mappings(data, "reservations")
        for key in mappings(lun, "keys")
    ]
    return [NarrowTable(("reservation", "type", "node", "key", "state"), rows)] if rows else []


def _key_state(key: Mapping[str, object], unread: str) -> str:
    if unread:
        return f"not read: {unread}"
    return "holds" if key.get("holds") is True else "registered" if key.get("registered") is True else "not registered"


def _lease_table(leases: Sequence[Mapping[str, object]]) -> NarrowTable:
    header = ("lease", "mode", "holder", "liveness", "since", "token", "use")
    rows = []
    for lease in leases:
        holder, facts = mapping(lease, "holder"), mapping(lease, "facts")
        use = " ".join(filter(None, (text(facts, "fstype"), text(facts, "target"), text(facts, "comm"))))
        began = to_local_time(parse_time(text(lease, "since")))
        row = (
            cell(text(lease, "resource")),
            cell(text(lease, "mode")),
            cell(text(holder, "node")),
            liveness_cell(lease),
            cell(f"{began:%Y-%m-%d %H:%M}" if began else text(lease, "since")),
            cell(number(lease, "token")),
            cell(use),
        )
        rows.append(row)
    return NarrowTable(header, rows)


def liveness_cell(lease: Mapping[str, object]) -> Text:
    return cell(liveness(lease), _LIVENESS_STYLES.get(liveness(lease), ""))


def _guarded_first(device: Mapping[str, object]) -> tuple[bool, bool]:
    state = text(device, "state")
    return state == "unguarded" or bool(text(device, "system")), state == "unknown"


def _device_table(devices: Sequence[Mapping[str, object]]) -> NarrowTable:
    header = ("device", "dev", "state", "uses", "rule", "seen by", "resources", "named by")
    rows = []
    for device in devices:
        state = "reader" if device.get("reader") is True else text(device, "state")
        system = text(device, "system")
        note = text(device, "problem") or (f"system: {system}" if system else "")
        note = note or (why_unidentified(device) if text(device, "remedy") else "")
        row = (
            cell(text(device, "name")),
            cell(text(device, "dev")),
            cell(state, _STATE_STYLES.get(state, "")),
            cell(plain_text(device.get("uses"))),
            cell(text(device, "rule")),
            cell(" ".join(texts(device, "seen_by"))),
            cell(", ".join(filter(None, (" ".join(texts(device, "resources")), note)))),
            cell(text(device, "named_by")),
        )
        rows.append(row)
    return NarrowTable(header, rows)


def why_unidentified(device: Mapping[str, object]) -> str:
    """Explain why other nodes cannot know a device by its name, with the remedy; "" if they can."""
    return ": ".join(filter(None, (text(device, "unidentified", PATH_LIMIT), text(device, "remedy"))))


def node_tables(data: Mapping[str, object]) -> list[NarrowTable]:
    """Return the table of nodes, or nothing if there is none."""
    nodes = mappings(data, "nodes")
    header = ("node", "live", "boot id", "policy", "LUNs")
    rows = []
    digests = {text(node, "policy_digest") for node in nodes}
    for node in nodes:
        live = node.get("live") is True
        row = (
            cell(text(node, "node")),
            cell("yes" if live else "no", "green" if live else "red"),
            cell(text(node, "boot_id")),
            cell(text(node, "policy_digest")[:12], "yellow" if len(digests) > 1 else ""),
            cell(f"{len(texts(node, 'luns'))}{', older enforcer' if node.get('older') is True else ''}"),
        )
        rows.append(row)
    return [NarrowTable(header, rows)] if rows else []
