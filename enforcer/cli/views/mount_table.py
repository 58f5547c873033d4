# SPDX-License-Identifier: GPL-2.0-or-later
"""The view of ``who --cluster``: a row for each guarded mount of each node."""

from __future__ import annotations

from collections.abc import Mapping

from rich.console import RenderableType
from rich.text import Text

from enforcer.audit.read.view import parse_time
from enforcer.audit.sentence import to_local_time
from enforcer.cli.views.event_lines import format_caller, format_targets
from enforcer.cli.views.narrow_table import NarrowTable
from enforcer.cli.views.render import cell
from enforcer.model.disks.resource import ResourceId
from enforcer.policy.checks import spellings
from enforcer.util.json_fields import mapping, mappings, text, texts

Facts = Mapping[str, object]
_HEADER = ("node", "device", "mounted at", "type", "since", "by")


def render(data: Facts) -> list[RenderableType]:
    """Render the table, then the caveats about some nodes."""
    nodes = mappings(data, "nodes")
    rows = [[*map(cell, _row(text(node, "node"), mount))] for node in nodes for mount in mappings(node, "mounts")]
    nothing = "nothing is mounted on this node" if text(data, "trouble") else "nothing is mounted"
    found: list[RenderableType] = [NarrowTable(_HEADER, rows) if rows else Text(nothing, style="dim")]
    for node in nodes:
        name = text(node, "node")
        if node.get("live") is not True and mappings(node, "mounts"):
            found.append(
                cell(f"! {name} is not alive: this is what it had mounted when it was last heard", "bold yellow")
            )
        if text(node, "told_by") == "leases":
            why = "is of an older version" if node.get("older") is True else "does not report what it has mounted"
            found.append(cell(f"{name} {why}: shown is what its leases were taken for", "dim"))
    if error := text(data, "trouble", 1024):
        found.append(cell(f"! only this node is shown, the store did not answer: {error}", "bold red"))
    return found


def select(data: Facts, name: str) -> dict[str, object]:
    """Return the part that concerns a node, a LUN, a device of a node, or a mount point."""
    nodes = []
    for node in mappings(data, "nodes"):
        mounts = [mount for mount in mappings(node, "mounts") if text(node, "node") == name or _matches(mount, name)]
        if mounts or text(node, "node") == name:
            nodes.append({**node, "mounts": mounts})
    return {**data, "nodes": nodes}


def _matches(mount: Facts, name: str) -> bool:
    device = mapping(mount, "device")
    wanted = [ResourceId.parse(each) for each in spellings.interpret_mask(name).surely]
    known = {text(device, "dev"), text(device, "name"), *texts(mount, "targets")} - {""}
    return (
        name in known
        or name.removeprefix("/dev/") in known
        or name.rstrip("/") in known
        or any(ResourceId.parse(resource).overlaps(each) for resource in texts(device, "resources") for each in wanted)
    )


def _row(node: str, mount: Facts) -> tuple[str, ...]:
    device = mapping(mount, "device")
    began = to_local_time(parse_time(text(mount, "since")))
    fstype = text(mount, "fstype")
    return (
        node,
        text(device, "name") or " ".join(texts(device, "resources")),
        format_targets(mount),
        f"{fstype}, read-only" if mount.get("read_only") is True else fstype,
        f"{began:%Y-%m-%d %H:%M}" if began else "?",
        format_caller(mount),
    )
