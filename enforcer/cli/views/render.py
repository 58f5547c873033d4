# SPDX-License-Identifier: GPL-2.0-or-later
"""Tables and panels. Everything goes through ``cell``: escaped, and never taken for markup."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from enforcer.audit.read.view import parse_time
from enforcer.audit.sentence import to_local_time
from enforcer.cli import uncertainty as cli_doubt
from enforcer.cli.views.liveness import liveness
from enforcer.cli.views.narrow_table import NarrowTable
from enforcer.cli.views.record_text import Explanation, waiting_caller
from enforcer.frontend import advice
from enforcer.util.escape import PATH_LIMIT, for_terminal
from enforcer.util.json_fields import mapping, mappings, number, text, texts
from enforcer.util.plural import counted

STYLES = {"permit": "green", "refuse": "bold red", "would-refuse": "yellow"}
_MAX_WAITING_SHOWN = 3
_LIVENESS_STYLES = {"live": "green", "stranded": "bold red", "fenced": "yellow", "rebooted": "yellow"}
_STATE_STYLES = {"live": "green", "elsewhere": "red", "unknown": "yellow", "closing": "yellow", "conflict": "bold red"}


def cell(value: object, style: str = "", limit: int = PATH_LIMIT) -> Text:
    """Return an escaped text that cannot act on the terminal."""
    return Text(for_terminal(str(value), limit), style=style, overflow="fold")


def explanation(found: Explanation, effect: str) -> list[Table | Text]:
    """Render the view of ``explain``: a headline, labelled lines, and the commands to type."""
    grid = Table.grid(padding=(0, 2, 0, 0))
    grid.add_column(style="dim", no_wrap=True)
    grid.add_column(overflow="fold")
    for label, message in found.rows:
        grid.add_row(Text("  " + label), cell(message))
    inside = [*takewhile(lambda step: not advice.offers_confirm(step), found.next_steps)]  # a table would fold it
    for index, step in enumerate(inside):
        grid.add_row(Text("" if index else "  next", style="bold"), cell(step, "bold"))
    width = 4 + max(len(label) for label in ("next", *(label for label, _ in found.rows)))
    below = [cell(" " * width + step, "bold") for step in found.next_steps[len(inside) :]]
    return [cell(found.headline, STYLES.get(effect, "bold")), grid, *below]


def status_grid(data: Mapping[str, object], *, counters: bool = True) -> list[Table | Text]:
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
        beat += f", next deadline in {_plain(keeper.get('deadline_in_s'))} s"
    beat += f": {text(keeper, 'detail')}" if not alive and text(keeper, "detail") else ""
    grid.add_row("keeper", cell(beat, "green" if alive else "bold red"))
    lost = mapping(data, "lost")
    if lost.get("worst_takeover_s"):
        promise = f"guarantee {text(lost, 'guarantee')}" + (
            f" ({text(lost, 'reason')})" if text(lost, "reason") else ""
        )
        worst = f"; a holder that cuts itself off is taken over within {_plain(lost.get('worst_takeover_s'))} s"
        older = data.get("self_fencing_leases")
        kept = (
            f"; do not pause this machine: it has {_counted(older, 'older lease')} with self-fencing" if older else ""
        )
        grid.add_row("if lost", cell(promise + (kept if text(lost, "guarantee") == "none" else worst)))
    programs = kernel.get("programs")
    count = len(programs) if isinstance(programs, list) else _plain(programs)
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
        counts = (f"{name} {_plain(value)}" for name, value in mapping(data, "counters").items())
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
    ttl = f", time to live {_plain(store.get('ttl_s'))} s" if store.get("ttl_s") else ""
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


def who_tables(data: Mapping[str, object]) -> list[RenderableType]:
    """Render the view of ``who``: leases, devices (guarded first), nodes, then disagreements."""
    renderables: list[RenderableType] = []
    leases = mappings(data, "leases")
    if leases:
        renderables.append(_lease_table(leases))
    elif cli_doubt.uncertainty_reason(data):
        renderables.append(Text("the leases are not known", style="yellow"))
    else:
        renderables.append(Text("no leases", style="dim"))
    for table in pool_tables(data):
        renderables += [Text(""), table]
    devices = mappings(data, "devices")
    if devices:
        renderables += [Text(""), _device_table(sorted(devices, key=_guarded_first))]
    nodes = mappings(data, "nodes")
    if nodes:
        renderables += [Text(""), _node_table(nodes)]
    for table in reservation_tables(data):
        renderables += [Text(""), table]
    for lease in leases:
        renderables += fencing_advice(lease)
    cluster = mapping(data, "cluster")
    if text(cluster, "view") not in ("", "none"):
        renderables += [
            Text(""),
            cell(text(cluster, "detail"), "" if text(cluster, "quorum") == "held" else "bold red"),
        ]
    renderables += [cell(f"! {message}", "bold red") for message in _other_disagreements(data)]
    return renderables


def _other_disagreements(data: Mapping[str, object]) -> list[str]:
    """List the disagreements, except those about a stranded holder.

    :func:`fencing_advice` has shown their command.
    """
    stranded = (lease for lease in mappings(data, "leases") if text(lease, "liveness") == "stranded")
    boots = {text(mapping(lease, "holder"), "boot_id") for lease in stranded} - {""}
    messages = texts(data, "disagreements")
    shown = {text(each, "message") for each in mappings(data, "disagreements_about") if text(each, "boot_id") in boots}
    return [each for each in messages if each not in shown]


def fencing_advice(lease: Mapping[str, object]) -> list[Table | Text]:
    """Render the command to type for a stranded lease, and nothing for any other."""
    if text(lease, "liveness") != "stranded":
        return []
    node, boot = text(mapping(lease, "holder"), "node"), text(mapping(lease, "holder"), "boot_id")
    message = f"! {text(lease, 'resource')} is stranded: make sure that {node} is off, and only then:"
    uncertainty = [cell(f"! {text(lease, 'doubt', 1024)}", "bold red")] if text(lease, "doubt") else []
    return [
        *uncertainty,
        cell(message, "bold yellow"),
        cell(f"  enforcer fence confirm {node} --boot-id {boot}", "bold"),
    ]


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
            cell(_plain(device.get("uses"))),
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


def _node_table(nodes: Sequence[Mapping[str, object]]) -> NarrowTable:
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
    return NarrowTable(header, rows)


def plain_table(header: Sequence[str], rows: Iterable[Sequence[object]], styles: Mapping[str, str]) -> Table:
    """Make a plain table. A cell whose whole text is a key of ``styles`` gets that style."""
    table = _table(*header)
    for row in rows:
        table.add_row(*(cell(value, styles.get(str(value), "")) for value in row))
    return table


def _table(*header: str) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    for name in header:
        table.add_column(name, overflow="fold")
    return table


def _counted(value: object, one: str, several: str = "") -> str:
    """Format like ``counted``, for a number that the daemon may not have reported."""
    return counted(value, one, several) if isinstance(value, int) else f"{_plain(value)} {several or one + 's'}"


def _plain(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.1f}"
    if isinstance(value, dict):
        return ", ".join(f"{for_terminal(str(k))} {for_terminal(str(v))}" for k, v in value.items())
    return for_terminal(str(value)) if value is not None else "?"
