# SPDX-License-Identifier: GPL-2.0-or-later
"""The view of ``who DEVICE``: one row for each layer, for comparison, within 80 columns.

A layer with nothing to report still has its row: an empty place on the disk is an answer, too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from rich.console import RenderableType
from rich.text import Text

from enforcer.cli.uncertainty import uncertainty_reason
from enforcer.cli.views.narrow_table import NarrowTable
from enforcer.cli.views.render import cell
from enforcer.cli.views.who_alarms import alarms
from enforcer.cli.views.who_tables import pool_tables, reservation_tables, why_unidentified
from enforcer.util.json_fields import mapping, mappings, number, text, texts

Row = tuple[str, str, str]  # layer, whom it names, what it says
MAX_SENTENCE_LENGTH: Final = 1024
_MARK_LABELS: Final = {
    "ext4-mmp": "ext4 MMP",
    "ocfs2-slot": "OCFS2 slots",
    "sanlock": "sanlock",
    "lvm-system-id": "LVM",
}
_FREE: Final = "-"


def render(data: Mapping[str, object]) -> list[RenderableType]:
    """Render a table for each device. The disagreements come last, where the eye ends."""
    found: list[RenderableType] = []
    devices = {text(device, "dev"): device for device in mappings(data, "devices")}
    for layers in mappings(data, "layers"):
        name = f"{text(layers, 'name')} ({text(layers, 'dev')})"
        found.append(cell(f"{name} = {', '.join(texts(layers, 'resources')) or 'nothing that can be leased'}", "bold"))
        all_rows = (
            *_name_rows(devices.get(text(layers, "dev"), {})),
            *rows(layers, uncertain=bool(uncertainty_reason(data))),
        )
        cells = [
            (cell(f"  {layer}"), cell(names), cell(description, limit=MAX_SENTENCE_LENGTH))
            for layer, names, description in all_rows
        ]
        found += [NarrowTable(("  layer", "names", "says"), cells, sentences=True), Text("")]
    for table in (*pool_tables(data), *reservation_tables(data)):
        found += [table, Text("")]
    found += alarms(data)
    return found if texts(data, "disagreements") else [*found, Text("all layers agree", style="green")]


def _name_rows(device: Mapping[str, object]) -> Iterator[Row]:
    """Yield the row for the origin of the LUN's name."""
    if named_by := text(device, "named_by"):
        yield "name", "this node", f"from {named_by}"
    elif why := why_unidentified(device):
        yield "name", _FREE, why


def rows(layers: Mapping[str, object], *, uncertain: bool = False) -> Iterator[Row]:
    """List the layers of one device, from the cluster down to the disk.

    With ``uncertain``, none is shown as "free".
    """
    store = mapping(layers, "store")
    leases = mappings(store, "leases")
    if text(store, "trouble"):
        yield text(store, "kind"), "?", f"did not answer: {text(store, 'trouble', MAX_SENTENCE_LENGTH)}"
    elif not leases and uncertain:
        yield f"store ({text(store, 'kind')})", "?", "lists no lease"
    elif not leases:
        yield f"store ({text(store, 'kind')})", _FREE, "free"
    for lease in leases:
        holder, facts = mapping(lease, "holder"), mapping(lease, "facts")
        use = " ".join(filter(None, (text(facts, "fstype"), text(facts, "target"), text(facts, "comm"))))
        description = f"{text(lease, 'mode')} of {text(lease, 'resource')}, token {number(lease, 'token')}"
        description += (
            f", {text(lease, 'liveness')}, guarantee {text(lease, 'guarantee')}, since {text(lease, 'since')}"
        )
        yield f"store ({text(store, 'kind')})", text(holder, "node"), f"{description}; {use}" if use else description
    for use_of in {(text(x, "node"), text(x, "says")): x for x in mappings(layers, "conflicts")}.values():
        leased = text(use_of, "node") in texts(use_of, "holders")  # both sides of a hand-over are
        yield (
            "  double use",
            text(use_of, "node"),
            f"{text(use_of, 'says')} there{'' if leased else ', without a lease'}",
        )
    yield _cluster_row(mapping(layers, "cluster"))
    held = [f"token {number(h, 'token')}, {text(h, 'hold')}" for h in mappings(layers, "enforcerd")]
    yield "enforcerd", "this node" if held else _FREE, "; ".join(held) or "holds nothing of it"
    yield _kernel_row(mapping(layers, "kernel"), uncertain=uncertain)
    yield _proc_row(mapping(layers, "proc"))
    yield from _disk_rows(mapping(layers, "disk"))


def _cluster_row(cluster: Mapping[str, object]) -> Row:
    if text(cluster, "kind") == "none":
        return "cluster", _FREE, "no cluster manager"
    runs_on = cluster.get("runs_on")
    where = ", ".join(texts(cluster, "runs_on")) if isinstance(runs_on, list) else ""
    description = (
        "runs nowhere" if isinstance(runs_on, list) and not where else "runs there" if where else "not managed"
    )
    return text(cluster, "kind"), where or _FREE, f"{description}, quorum {text(cluster, 'quorum')}"


def _kernel_row(kernel: Mapping[str, object], *, uncertain: bool) -> Row:
    state, left = text(kernel, "state"), kernel.get("deadline_in_s")
    if uncertain and state == "free":
        state = "no lease here"
    description = f"{state}, token {number(kernel, 'token')}" if number(kernel, "token") else state
    if state == "live" and isinstance(left, int | float):
        description += f", deadline {f'in {left:.0f} s' if left > 0 else f'passed {-left:.0f} s ago'}"
    description += f", uses {number(kernel, 'uses')}"
    if number(kernel, "inflight"):
        description += f", opens under way {number(kernel, 'inflight')}"
    rule = text(kernel, "rule")
    return "kernel", "this node" if state == "live" else _FREE, f"{description}, by {rule}" if rule else description


def _proc_row(proc: Mapping[str, object]) -> Row:
    found = [f"mounted at {place}" for place in texts(proc, "mounted_at")]
    found += ["active swap"] if proc.get("swap") is True else []
    found += [f"held by {name}" for name in texts(proc, "holders")]
    found += [f"open for writing by {text(w, 'comm')} (pid {number(w, 'pid')})" for w in mappings(proc, "writers")]
    return "/proc", "this node" if text(proc, "says") else _FREE, "; ".join(found) or "not in use"


def _disk_rows(disk: Mapping[str, object]) -> Iterator[Row]:
    if text(disk, "unread"):
        yield "disk", "?", f"cannot be read: {text(disk, 'unread')}"
        return
    marks = mappings(disk, "marks")
    for mark in marks:
        moves = (
            {True: "; it is changing: somebody is writing it now", False: "; it is not changing"}.get(
                mark.get("moves") is True, ""
            )
            if isinstance(mark.get("moves"), bool)
            else ""
        )
        yield (
            _MARK_LABELS.get(text(mark, "layer"), text(mark, "layer")),
            text(mark, "owner") or "?",
            (text(mark, "says", MAX_SENTENCE_LENGTH) + moves),
        )
    missing = [shown for layer, shown in _MARK_LABELS.items() if layer not in {text(m, "layer") for m in marks}]
    if missing:
        yield "disk", _FREE, f"no mark of {', '.join(missing)}"
    reserved = mapping(disk, "reservation")
    if not reserved:
        if all(text(mark, "layer") != "scsi-pr" for mark in marks):  # that row says why it cannot be read
            yield "SCSI PR", _FREE, "no reservation"
        return
    registered = mappings(reserved, "registrants")
    holders = ", ".join(dict.fromkeys(text(r, "initiator") for r in registered if r.get("holds") is True))
    keys = ", ".join(f"{text(r, 'key')} of {text(r, 'initiator')}" for r in registered)
    allowed = "this node may write" if reserved.get("ours") is True else "this node may not write"
    if reserved.get("ours") is None:
        allowed = "this node cannot tell whether it may write"
    description = f"{text(reserved, 'kind')}, key {text(reserved, 'key')}; {allowed}"
    yield "SCSI PR", holders or text(reserved, "key"), f"{description}; registered: {keys}" if keys else description
