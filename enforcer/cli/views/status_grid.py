# SPDX-License-Identifier: GPL-2.0-or-later
"""The view of ``enforcer status``."""

from __future__ import annotations

from collections.abc import Mapping

from rich.table import Table
from rich.text import Text

from enforcer.cli.views.record_text import waiting_caller
from enforcer.cli.views.render import cell, plain_text
from enforcer.util.json_fields import mapping, mappings, number, text, texts
from enforcer.util.plural import counted

_MAX_WAITING_SHOWN = 3


def render(data: Mapping[str, object], *, counters: bool = True) -> list[Table | Text]:
    """Render the view of ``status``: one screen, with the problems last, where the eye ends."""
    from enforcer.cli.views import finding_lines

    store, kernel, keeper = mapping(data, "store"), mapping(data, "kernel"), mapping(data, "keeper")
    grid = Table.grid(padding=(0, 2, 0, 0))
    grid.add_column(style="dim", no_wrap=True)
    grid.add_column(overflow="fold")
    grid.add_row("node", cell(f"{text(data, 'node')}, boot id {text(data, 'boot_id')}"))
    grid.add_row("session", cell(text(data, "session")))
    grid.add_row("enforcing", _enforcing_cell(data))
    policy = f"generation {number(data, 'generation')}, digest {text(data, 'policy_digest')[:16]}"
    grid.add_row("policy", cell(policy))
    _add_store(grid, store)
    _add_cluster(grid, mapping(data, "cluster"))
    alive = keeper.get("alive") is True
    beat = "alive" if alive else "NOT ALIVE"
    if alive and keeper.get("deadline_in_s") is not None:
        beat += f", next deadline in {plain_text(keeper.get('deadline_in_s'))} s"
    beat += f": {text(keeper, 'detail')}" if not alive and text(keeper, "detail") else ""
    grid.add_row("keeper", cell(beat, "green" if alive else "bold red"))
    lost = mapping(data, "lost")
    if lost.get("worst_takeover_s"):
        promise = f"guarantee {text(lost, 'guarantee')}" + (
            f" ({text(lost, 'reason')})" if text(lost, "reason") else ""
        )
        worst = f"; a holder that cuts itself off is taken over within {plain_text(lost.get('worst_takeover_s'))} s"
        older = data.get("self_fencing_leases")
        kept = (
            f"; do not pause this machine: it has {_counted(older, 'older lease')} with self-fencing" if older else ""
        )
        grid.add_row("if lost", cell(promise + (kept if text(lost, "guarantee") == "none" else worst)))
    programs = kernel.get("programs")
    count = len(programs) if isinstance(programs, list) else plain_text(programs)
    has_losses = bool(kernel.get("misses") or kernel.get("drops"))
    kept = (
        f"{count} programs, {_counted(kernel.get('misses'), 'miss', 'misses')}, {_counted(kernel.get('drops'), 'drop')}"
    )
    grid.add_row("kernel", cell(kept, "yellow" if has_losses else ""))
    _add_versions(grid, data)
    grid.add_row("devices", cell(number(data, "devices")))
    if guarded := mapping(data, "guarded"):  # without the words "mode enforce", for which scripts search
        modes = f"{number(guarded, 'enforce')} enforced, {number(guarded, 'audit')} only recorded"
        grid.add_row("guarded", cell(modes))
    if missing := texts(data, "names_without_disk"):
        grid.add_row("not here", cell(f"disks named in the settings: {', '.join(missing)}"))
    if counters:
        counts = (f"{name} {plain_text(value)}" for name, value in mapping(data, "counters").items())
        grid.add_row("counters", cell(", ".join(counts)))
    _add_waiting(grid, data)
    return [grid, *(cell(message, style, 4096) for message, style in finding_lines.status_lines(data))]


def _enforcing_cell(data: Mapping[str, object]) -> Text:
    """Show if the gate is in force, and if it refuses anything. Scripts search for the first words."""
    mode = text(data, "mode")
    guarded = mapping(data, "guarded")
    if data.get("enforcing") is not True:
        return cell(f"NO, mode {mode}", "bold red")
    if mode != "enforce":
        return cell(f"yes, mode {mode}, but enforcerd only records", "yellow")
    if number(guarded, "audit") and not number(guarded, "enforce"):
        return cell("yes, mode enforce, but the policy only records", "yellow")
    return cell("yes, mode enforce", "green")


def _add_waiting(grid: Table, data: Mapping[str, object]) -> None:
    """Add the callers that have waited longest."""
    shown = mappings(data, "waiting")[:_MAX_WAITING_SHOWN]
    for index, caller in enumerate(shown):
        grid.add_row("" if index else "waiting", cell(waiting_caller(caller).lstrip(), "yellow"))
    if shown and (more := number(mapping(data, "counters"), "waiting") - len(shown)) > 0:
        grid.add_row("", cell(f"and {more} more", "yellow"))


def _add_store(grid: Table, store: Mapping[str, object]) -> None:
    """Add a row that shows if the store answers, and why it grants nothing."""
    reachable = store.get("reachable") is True and store.get("no_session") is not True
    reach = "reachable" if reachable else "NOT REACHABLE: guarded devices are refused"
    if store.get("no_session") is True:
        reach = "reachable, but guarded devices are refused"
    if store.get("stopped") is True:
        reach = "STOPPED: guarded devices are refused until enforcer store rebuild"
    detail = f", {text(store, 'detail')}" if text(store, "detail") else ""
    ttl = f", time to live {plain_text(store.get('ttl_s'))} s" if store.get("ttl_s") else ""
    message = f"{text(store, 'kind')}: {reach}{ttl}{detail}"
    grid.add_row("store", cell(message, "green" if reachable else "bold red"))


def _add_versions(grid: Table, data: Mapping[str, object]) -> None:
    """Add this daemon's version, and the nodes that have another one."""
    if text(data, "version"):
        grid.add_row("version", cell(text(data, "version")))
    for other in mappings(data, "other_versions"):
        nodes = texts(other, "nodes")
        more = f" and {len(nodes) - 8} more" if len(nodes) > 8 else ""
        grid.add_row("", cell(f"{text(other, 'version')} on {', '.join(nodes[:8])}{more}", "yellow"))


def _add_cluster(grid: Table, cluster: Mapping[str, object]) -> None:
    """Add a row about the cluster manager, if the daemon asks one."""
    if text(cluster, "view") not in ("", "none"):
        style = "green" if text(cluster, "quorum") == "held" else "bold red"
        grid.add_row("cluster", cell(text(cluster, "detail"), style))


def _counted(value: object, one: str, several: str = "") -> str:
    """Format like ``counted``, for a number that the daemon may not have reported."""
    return counted(value, one, several) if isinstance(value, int) else f"{plain_text(value)} {several or one + 's'}"
