# SPDX-License-Identifier: GPL-2.0-or-later
"""The labelled lines of ``enforcer status``: the nodes, the store and the takeover, and the details of ``-v``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from rich.table import Table
from rich.text import Text

from enforcer.cli.views import if_lost
from enforcer.cli.views.record_text import waiting_caller
from enforcer.cli.views.render import cell, plain_text
from enforcer.health import answers
from enforcer.model.findings import format_names
from enforcer.util.json_fields import mapping, mappings, number, text, texts
from enforcer.util.plural import counted

Answer = Mapping[str, object]
_Row = tuple[str, Text]
_MAX_WAITING_SHOWN = 3
_MAX_NODES_SHOWN = 8
_SILENT_CODES = ("peer-silent", "peer-shut-down")


def render(status: Answer, who: Answer, *, verbose: bool, counters: bool) -> Table:
    """Render the lines. ``who`` is the daemon's answer to that verb, or empty if there is none."""
    rows = [
        *_labelled("nodes", _nodes(status, who)),
        ("enforcing", _enforcing_cell(status)),
        ("store", _store_cell(mapping(status, "store"), verbose=verbose)),
        *_cluster(mapping(status, "cluster")),
        *_labelled("if lost", map(cell, if_lost.sentences(status))),
        *_labelled("waiting", _waiting(status)),
    ]
    if missing := texts(status, "names_without_disk"):
        rows.append(("not here", cell(f"disks named in the settings: {', '.join(missing)}")))
    rows += [(label, each) for label, each in _details(status) if verbose or each.style]
    if counters:
        counts = (f"{name} {plain_text(value)}" for name, value in mapping(status, "counters").items())
        rows.append(("counters", cell(", ".join(counts))))
    grid = Table.grid(padding=(0, 2, 0, 0))
    grid.add_column(style="dim", no_wrap=True)
    grid.add_column(overflow="fold")
    for row in rows:
        grid.add_row(*row)
    return grid


def _labelled(label: str, cells: Iterable[Text]) -> list[_Row]:
    return [("" if index else label, each) for index, each in enumerate(cells)]


def reported_silent(status: Answer) -> set[str]:
    """Return the nodes that have no session, according to the findings."""
    return {each.subject for each in answers.findings(status) if each.code in _SILENT_CODES}


def _nodes(status: Answer, who: Answer) -> Iterator[Text]:
    """Name the live nodes, the silent ones, and those that run another version."""
    me, records = text(status, "node"), mappings(who, "nodes")
    others = {text(each, "node") for each in records} - {me}
    # On Kubernetes, a record counts as live until this node has watched it. The findings know more.
    silent = reported_silent(status)
    silent |= others - {text(each, "node") for each in records if each.get("live") is True}
    live, gone = sorted(others - silent), sorted(silent - {me})
    own = [each.get("live") is True for each in records if text(each, "node") == me]
    if not who or text(who, "trouble"):
        yield cell(f"{me} (this node); which nodes are live is not known", "yellow")
    else:
        has_session = any(own) if own else mapping(status, "store").get("no_session") is not True
        (live if has_session else gone).insert(0, f"{me} (this node)")
    if live:
        yield cell(f"live: {format_names(live, _MAX_NODES_SHOWN)}")
    if gone:
        yield cell(f"silent: {format_names(gone, _MAX_NODES_SHOWN)}", "bold yellow")
    for other in mappings(status, "other_versions"):
        names = format_names(texts(other, "nodes"), _MAX_NODES_SHOWN)
        yield cell(f"version {text(status, 'version')} here, but {text(other, 'version')} on {names}", "yellow")
    if text(mapping(status, "store"), "kind") == "kubernetes":
        yield cell("enforcer status --cluster has the nodes and disks that do not concern this one", "dim")


def _enforcing_cell(status: Answer) -> Text:
    """Show if the gate is in force, and if it refuses anything. Scripts search for the first words."""
    mode = text(status, "mode")
    guarded = mapping(status, "guarded")
    if status.get("enforcing") is not True:
        return cell(f"NO, mode {mode}", "bold red")
    if mode != "enforce":
        return cell(f"yes, mode {mode}, but enforcerd only records", "yellow")
    if number(guarded, "audit") and not number(guarded, "enforce"):
        return cell("yes, mode enforce, but the policy only records", "yellow")
    return cell("yes, mode enforce", "green")


def _store_cell(store: Answer, *, verbose: bool) -> Text:
    """Show if the store answers. A finding has the reason why it grants nothing."""
    reachable = store.get("reachable") is True and store.get("no_session") is not True
    reach = "reachable" if reachable else "NOT REACHABLE: guarded devices are refused"
    if store.get("no_session") is True:
        reach = "reachable, but guarded devices are refused"
    if store.get("stopped") is True:
        reach = "STOPPED: guarded devices are refused until enforcer store rebuild"
    ttl = f", time to live {plain_text(store.get('ttl_s'))} s" if verbose and store.get("ttl_s") else ""
    has_finding = store.get("no_session") is not True
    detail = f", {text(store, 'detail')}" if text(store, "detail") and (verbose or not has_finding) else ""
    return cell(f"{text(store, 'kind')}: {reach}{ttl}{detail}", "green" if reachable else "bold red")


def _cluster(cluster: Answer) -> Iterator[_Row]:
    """Describe the cluster manager, if the daemon asks one."""
    if text(cluster, "view") not in ("", "none"):
        yield "cluster", cell(text(cluster, "detail"), "green" if text(cluster, "quorum") == "held" else "bold red")


def _waiting(status: Answer) -> Iterator[Text]:
    """Name the callers that have waited longest."""
    shown = mappings(status, "waiting")[:_MAX_WAITING_SHOWN]
    yield from (cell(waiting_caller(caller).lstrip(), "yellow") for caller in shown)
    if shown and (more := number(mapping(status, "counters"), "waiting") - len(shown)) > 0:
        yield cell(f"and {more} more", "yellow")


def _details(status: Answer) -> Iterator[_Row]:
    """Yield the lines of ``-v``. One that reports a fault has a style, and is always shown."""
    kernel, lost = mapping(status, "kernel"), mapping(status, "lost")
    yield "node", cell(f"{text(status, 'node')}, boot id {text(status, 'boot_id')}")
    yield "session", cell(text(status, "session"))
    if text(status, "version"):
        yield "version", cell(text(status, "version"))
    yield "policy", cell(f"generation {number(status, 'generation')}, digest {text(status, 'policy_digest')[:16]}")
    yield "keeper", _keeper_cell(mapping(status, "keeper"))
    if lost.get("worst_takeover_s"):
        reason = f" ({text(lost, 'reason')})" if text(lost, "reason") else ""
        yield "new leases", cell(f"guarantee {text(lost, 'guarantee')}{reason}")
    programs = kernel.get("programs")
    count = len(programs) if isinstance(programs, list) else plain_text(programs)
    losses = f"{_counted(kernel.get('misses'), 'miss', 'misses')}, {_counted(kernel.get('drops'), 'drop')}"
    yield "kernel", cell(f"{count} programs, {losses}", "yellow" if kernel.get("misses") or kernel.get("drops") else "")
    yield "devices", cell(number(status, "devices"))
    if guarded := mapping(status, "guarded"):  # without the words "mode enforce", for which scripts search
        yield "guarded", cell(f"{number(guarded, 'enforce')} enforced, {number(guarded, 'audit')} only recorded")


def _keeper_cell(keeper: Answer) -> Text:
    if keeper.get("alive") is not True:
        return cell(": ".join(filter(None, ("NOT ALIVE", text(keeper, "detail")))), "bold red")
    left_s = keeper.get("deadline_in_s")
    return cell("alive" if left_s is None else f"alive, next deadline in {plain_text(left_s)} s")


def _counted(value: object, one: str, several: str = "") -> str:
    """Format like ``counted``, for a number that the daemon may not have reported."""
    return counted(value, one, several) if isinstance(value, int) else f"{plain_text(value)} {several or one + 's'}"
