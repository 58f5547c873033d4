# SPDX-License-Identifier: GPL-2.0-or-later
"""The view of ``who vg:NAME``: a row for each volume of a group, then what needs attention."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from rich.console import RenderableType
from rich.text import Text

from enforcer.audit.read.view import parse_time
from enforcer.audit.sentence import to_local_time
from enforcer.cli.views.narrow_table import NarrowTable
from enforcer.cli.views.render import cell
from enforcer.util.json_fields import mapping, mappings, number, text, texts

Facts = Mapping[str, object]
_HEADER = ("volume", "in use on", "since", "by", "sectors", "old map on")
_MAX_EXTENTS_SHOWN = 2  # of one disk are shown


def render(group: Facts) -> list[RenderableType]:
    """Render a volume group from the daemon's answer."""
    volumes = mappings(group, "volumes")
    head = f"{text(group, 'name')} on {', '.join(texts(group, 'disks'))}, sequence number {number(group, 'seqno')}"
    rows = [[*map(cell, row)] for volume in volumes for row in _rows(volume)]
    table = NarrowTable(_HEADER, rows) if rows else Text("no volumes", style="dim")
    return [cell(head, "bold"), table, *(cell(f"! {remark}", "yellow") for remark in dict.fromkeys(_remarks(group)))]


def _rows(volume: Facts) -> Iterator[tuple[str, ...]]:
    sectors = mapping(volume, "sectors")
    where = ", ".join(f"{disk} {_format_extents(text(sectors, disk, 1 << 20))}" for disk in sectors) or "removed"
    for lease in mappings(volume, "leases") or [{}]:
        use = (_node(lease), _since(lease), _program(lease)) if lease else ("-", "", "")
        yield text(volume, "name"), *use, where, ", ".join(texts(volume, "old_on"))


def _format_extents(extents: str) -> str:
    each = extents.split()
    return " ".join(each[:_MAX_EXTENTS_SHOWN]) + (
        f" and {len(each) - _MAX_EXTENTS_SHOWN} more" if each[_MAX_EXTENTS_SHOWN:] else ""
    )


def _remarks(group: Facts) -> Iterator[str]:
    name = text(group, "name")
    leases = [*mappings(group, "changing"), *mappings(group, "whole")]
    for lease in mappings(group, "changing"):
        yield f"{name} is being changed on {_node(lease)} ({_program(lease)}) since {_since(lease)}"
    for lease in mappings(group, "whole"):
        yield f"{_node(lease)} has a whole disk of {name} since {_since(lease)}: no other node can use a volume on it"
    for volume in mappings(group, "volumes"):
        own, used = text(volume, "name"), mappings(volume, "leases")
        leases += used
        for heir in filter(None, (text(mapping(lease, "handover"), "node") for lease in used)):
            yield f"{own} is being handed over to {heir}"
        if volume.get("lost") is True and used:
            remedy = f"vgcfgrestore --file FILE {name}, or end that use"
            yield f"{_node(used[0])} uses {own}, which the group has lost: {remedy}"
        elif nodes := ", ".join(texts(volume, "old_on")):
            remove = f"dmsetup remove {name.replace('-', '--')}-{own.replace('-', '--')}"
            yield f"on {nodes}: {remove if volume.get('lost') is True else f'lvchange --refresh {name}/{own}'}"
    for lease in (lease for lease in leases if text(lease, "liveness") == "stranded"):
        confirm = f"enforcer fence confirm {_node(lease)} --boot-id {text(mapping(lease, 'holder'), 'boot_id')}"
        yield f"{_node(lease)} is gone but may still write: {confirm}"


def _node(lease: Facts) -> str:
    return text(mapping(lease, "holder"), "node")


def _program(lease: Facts) -> str:
    facts = mapping(lease, "facts")
    return text(facts, "comm") or text(facts, "use")


def _since(lease: Facts) -> str:
    began = to_local_time(parse_time(text(lease, "since")))
    return f"{began:%m-%d %H:%M}" if began else "?"
