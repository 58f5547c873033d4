# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer who DEVICE``: one row a layer, so that they can be read against each other. Fits 80 columns.

A layer that has nothing to say still has its row: an empty place on the disk is an answer, too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from rich.console import RenderableType
from rich.text import Text

from enforcer.cli.doubt import doubt
from enforcer.cli.views.narrow import NarrowTable
from enforcer.cli.views.render import cell, fencing, keys, nameless, pools
from enforcer.util.json_fields import mapping, mappings, number, text, texts

Row = tuple[str, str, str]  # layer, whom it names, what it says
SENTENCE: Final = 1024
_DISK: Final = {
    "ext4-mmp": "ext4 MMP",
    "ocfs2-slot": "OCFS2 slots",
    "sanlock": "sanlock",
    "lvm-system-id": "LVM",
}
_FREE: Final = "-"


def drawn(data: Mapping[str, object]) -> list[RenderableType]:
    """A table for each device, then what does not agree, where the eye ends."""
    found: list[RenderableType] = []
    devices = {text(device, "dev"): device for device in mappings(data, "devices")}
    for layers in mappings(data, "layers"):
        name = f"{text(layers, 'name')} ({text(layers, 'dev')})"
        found.append(cell(f"{name} = {', '.join(texts(layers, 'resources')) or 'nothing that can be leased'}", "bold"))
        told = (*_name(devices.get(text(layers, "dev"), {})), *rows(layers, in_doubt=bool(doubt(data))))
        cells = [(cell(f"  {layer}"), cell(names), cell(says, limit=SENTENCE)) for layer, names, says in told]
        found += [NarrowTable(("  layer", "names", "says"), cells, sentences=True), Text("")]
    for table in (*pools(data), *keys(data)):
        found += [table, Text("")]
    for lease in mappings(data, "leases"):
        found += fencing(lease)
    said = texts(data, "disagreements")
    found += [cell(f"! {line}", "bold red", SENTENCE) for line in said]
    return found if said else [*found, Text("all layers agree", style="green")]


def _name(device: Mapping[str, object]) -> Iterator[Row]:
    """Where the name of the LUN came from. An older daemon does not say."""
    if named_by := text(device, "named_by"):
        yield "name", "this node", f"from {named_by}"
    elif why := nameless(device):
        yield "name", _FREE, why


def rows(layers: Mapping[str, object], *, in_doubt: bool = False) -> Iterator[Row]:
    """List the layers of one device, from the cluster down to the disk. With ``in_doubt``, none says "free"."""
    store = mapping(layers, "store")
    leases = mappings(store, "leases")
    if text(store, "trouble"):
        yield text(store, "kind"), "?", f"did not answer: {text(store, 'trouble', SENTENCE)}"
    elif not leases and in_doubt:
        yield f"store ({text(store, 'kind')})", "?", "lists no lease"
    elif not leases:
        yield f"store ({text(store, 'kind')})", _FREE, "free"
    for lease in leases:
        holder, facts = mapping(lease, "holder"), mapping(lease, "facts")
        use = " ".join(filter(None, (text(facts, "fstype"), text(facts, "target"), text(facts, "comm"))))
        says = f"{text(lease, 'mode')} of {text(lease, 'resource')}, token {number(lease, 'token')}"
        says += f", {text(lease, 'liveness')}, guarantee {text(lease, 'guarantee')}, since {text(lease, 'since')}"
        yield f"store ({text(store, 'kind')})", text(holder, "node"), f"{says}; {use}" if use else says
    for use_of in {(text(x, "node"), text(x, "says")): x for x in mappings(layers, "conflicts")}.values():
        leased = text(use_of, "node") in texts(use_of, "holders")  # both sides of a hand-over are
        yield (
            "  double use",
            text(use_of, "node"),
            f"{text(use_of, 'says')} there{'' if leased else ', without a lease'}",
        )
    yield _cluster(mapping(layers, "cluster"))
    held = [f"token {number(h, 'token')}, {text(h, 'hold')}" for h in mappings(layers, "enforcerd")]
    yield "enforcerd", "this node" if held else _FREE, "; ".join(held) or "holds nothing of it"
    yield _kernel(mapping(layers, "kernel"), in_doubt=in_doubt)
    yield _proc(mapping(layers, "proc"))
    yield from _disk(mapping(layers, "disk"))


def _cluster(cluster: Mapping[str, object]) -> Row:
    if text(cluster, "kind") == "none":
        return "cluster", _FREE, "no cluster manager"
    runs_on = cluster.get("runs_on")
    where = ", ".join(texts(cluster, "runs_on")) if isinstance(runs_on, list) else ""
    says = "runs nowhere" if isinstance(runs_on, list) and not where else "runs there" if where else "not managed"
    return text(cluster, "kind"), where or _FREE, f"{says}, quorum {text(cluster, 'quorum')}"


def _kernel(kernel: Mapping[str, object], *, in_doubt: bool) -> Row:
    state, left = text(kernel, "state"), kernel.get("deadline_in_s")
    if in_doubt and state == "free":
        state = "no lease here"
    says = f"{state}, token {number(kernel, 'token')}" if number(kernel, "token") else state
    if state == "live" and isinstance(left, int | float):
        says += f", deadline {f'in {left:.0f} s' if left > 0 else f'passed {-left:.0f} s ago'}"
    says += f", uses {number(kernel, 'uses')}"
    if number(kernel, "inflight"):
        says += f", opens under way {number(kernel, 'inflight')}"
    rule = text(kernel, "rule")
    return "kernel", "this node" if state == "live" else _FREE, f"{says}, by {rule}" if rule else says


def _proc(proc: Mapping[str, object]) -> Row:
    found = [f"mounted at {place}" for place in texts(proc, "mounted_at")]
    found += ["active swap"] if proc.get("swap") is True else []
    found += [f"held by {name}" for name in texts(proc, "holders")]
    found += [f"open for writing by {text(w, 'comm')} (pid {number(w, 'pid')})" for w in mappings(proc, "writers")]
    return "/proc", "this node" if text(proc, "says") else _FREE, "; ".join(found) or "not in use"


def _disk(disk: Mapping[str, object]) -> Iterator[Row]:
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
            _DISK.get(text(mark, "layer"), text(mark, "layer")),
            text(mark, "owner") or "?",
            (text(mark, "says", SENTENCE) + moves),
        )
    missing = [shown for layer, shown in _DISK.items() if layer not in {text(m, "layer") for m in marks}]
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
    says = f"{text(reserved, 'kind')}, key {text(reserved, 'key')}; {allowed}"
    yield "SCSI PR", holders or text(reserved, "key"), f"{says}; registered: {keys}" if keys else says
