# SPDX-License-Identifier: GPL-2.0-or-later
"""The default view of ``enforcer who``: the uses, the other guarded disks, the nodes, and what needs attention."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from rich.console import RenderableType
from rich.text import Text

from enforcer.cli.views import who_tables
from enforcer.cli.views.disk_names import DiskNames
from enforcer.cli.views.held_uses import Answer, HeldUse, held_uses
from enforcer.cli.views.render import cell
from enforcer.cli.views.use_table import short_node_names, table_of
from enforcer.cli.views.who_alarms import alarms
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import ResourceId, ResourceSet
from enforcer.model.disks.volumes import is_change, is_volume
from enforcer.model.reservations.roster import RosterRole
from enforcer.util.escape import PATH_LIMIT
from enforcer.util.json_fields import mappings, number, text, texts

_MAX_NAMES = 8  # in one list
_MEANINGS = {
    "evictable": "a node that reserves the LUN can shut the holder out, and take it",
    **dict.fromkeys(("expired", "fenced", "rebooted"), "another node may take it over"),
}
_DISK_LABELS = {
    "mounted": "mounted here without a lease",
    "elsewhere": "in use elsewhere",
    "live": "held here",
    "closing": "being released",
}
_UNUSED = ("free", "not leased here")
_DISK_STYLES = {"conflict": "bold red", **dict.fromkeys(_UNUSED, "")}


def render(data: Answer, whole: Answer | None = None) -> list[RenderableType]:
    """Render the daemon's answer, or the part of the ``whole`` answer that a name has selected."""
    who = whole or data
    selected = set(map(id, mappings(data, "leases")))
    uses = [use for use in held_uses(who) if not selected.isdisjoint(map(id, use.leases))]
    names, nodes = DiskNames(who), short_node_names(who)
    found = table_of(uses, nodes) or [who_tables.no_leases(data)]
    if whole:
        for table in (*who_tables.pool_tables(data), *who_tables.node_tables(data)):
            found += [Text(""), table]
        found += [each for table in who_tables.reservation_tables(data) for each in (Text(""), table)]
    notes = [*_meanings(uses), *_other_disks(data, names, nodes), *(() if whole else _nodes(data, nodes))]
    unreadable = {
        str(resource): use.label
        for use in uses
        for resource in use.resources
        if is_volume(resource) or is_change(resource) or is_pool(resource.lun)
    }
    faults = [*_device_faults(data), *_key_faults(data, names), *alarms(data, unreadable)]
    for lines in ([*notes, *who_tables.cluster_lines(data)], faults):
        found += [Text(""), *lines] if lines else []
    return found


def _listed(names: Collection[str]) -> str:
    shown = ", ".join([*names][:_MAX_NAMES])
    return f"{shown} and {len(names) - _MAX_NAMES} more, which -v lists" if len(names) > _MAX_NAMES else shown


def _meanings(uses: Sequence[HeldUse]) -> Iterator[Text]:
    """Explain the states whose word does not say if the disk can be used."""
    for state in dict.fromkeys(use.state for use in uses if use.state in _MEANINGS):
        yield cell(f"{state}: {_MEANINGS[state]}", "yellow")


def _other_disks(data: Answer, names: DiskNames, nodes: Mapping[str, str]) -> Iterator[Text]:
    """List the guarded devices by their state, unless the row of a use says it."""
    leased = ResourceSet(ResourceId.parse(text(lease, "resource")) for lease in mappings(data, "leases"))
    devices = [(each, [*map(ResourceId.parse, texts(each, "resources"))]) for each in mappings(data, "devices")]
    divided = {outer for _, resources in devices for each in resources for outer in each.with_ancestors()[:-1]}
    by_label, taken = defaultdict[str, set[str]](set), set[str]()
    for device, resources in devices:
        state = text(device, "state")
        if state == "unguarded" or (state in ("free", "unknown") and not divided.isdisjoint(resources)):
            continue  # the partitions or volumes of a disk stand for it
        if device.get("reader") is True:
            label = "read here"
        elif state not in ("conflict", "mounted", "unknown") and any(map(leased.overlaps, resources)):
            taken.add(names.of_device(device))
            continue
        elif state in ("free", "elsewhere") and (users := texts(device, "claimed_by")):
            label = f"claimed by {' and '.join(nodes.get(each, each) for each in users)}"
        elif state == "free" and (text(device, "in_use") or number(device, "uses")):
            label = "in use here without a lease"
        elif state == "free" and data.get("local_store") is True:
            label = "not leased here"  # the store knows no other node
        else:
            label = _DISK_LABELS.get(state, state or "unknown")
        by_label[label].add(names.of_device(device))
    # The paths of a LUN share a name, and so do the hidden parts of a volume. It is free only if all of them are.
    busy = taken.union(*(found for label, found in by_label.items() if label not in _UNUSED))
    for label in sorted(by_label, key=lambda label: (label in _UNUSED, label)):
        if found := by_label[label] - busy if label in _UNUSED else by_label[label]:
            yield cell(f"{label}: {_listed(sorted(found))}", _DISK_STYLES.get(label, "yellow"))


def _nodes(data: Answer, short: Mapping[str, str]) -> Iterator[Text]:
    """List the nodes, the silent ones first."""
    live = {text(node, "node") for node in mappings(data, "nodes") if node.get("live") is True}
    silent = {text(node, "node") for node in mappings(data, "nodes")} - live
    if names := [*(f"{short[each]} (silent)" for each in sorted(silent)), *(short[each] for each in sorted(live))]:
        yield cell(f"nodes: {_listed(names)}")


def _device_faults(data: Answer) -> Iterator[Text]:
    """Name the devices that cannot be resolved or identified. Each reason and each remedy stands once."""
    by_reason = defaultdict[str, list[str]](list)
    remedies: dict[str, None] = {}
    for device in mappings(data, "devices"):
        remedy = text(device, "remedy")
        if reason := text(device, "problem", PATH_LIMIT) or (remedy and text(device, "unidentified", PATH_LIMIT)):
            by_reason[reason].append(text(device, "name"))
            remedies[remedy] = None
    for reason, names in by_reason.items():
        is_named = len(names) == 1 and reason.startswith(f"{names[0]} ")
        yield cell(f"! {reason}" if is_named else f"! {_listed(names)}: {reason}", "yellow")
    yield from (cell(f"  for a disk without an identity: {remedy}", "yellow") for remedy in remedies if remedy)


def _key_faults(data: Answer, names: DiskNames) -> Iterator[Text]:
    """Name the reserved LUNs whose keys are not as they should be."""
    by_fault = defaultdict[str, list[str]](list)
    for lun in mappings(data, "reservations"):
        faults = [f"the keys cannot be read: {unread}"] if (unread := text(lun, "unread")) else []
        for key in mappings(lun, "keys"):
            if key.get("foreign") is True:
                faults.append(f"the foreign key {text(key, 'key')} is registered")
            elif key.get("registered") is False and text(key, "role") == RosterRole.WRITER:
                faults.append(f"the key of {text(key, 'node')} is not registered")
        for fault in dict.fromkeys(faults):
            by_fault[fault].append(names.of(ResourceId(text(lun, "lun"))))
    yield from (cell(f"! {_listed(luns)}: {fault}", "yellow") for fault, luns in by_fault.items())
