# SPDX-License-Identifier: GPL-2.0-or-later
"""Tables and panels. Everything goes through ``cell``: escaped, and never taken for markup."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from enforcer.audit.read.view import parse_time
from enforcer.audit.sentence import local
from enforcer.cli import doubt as cli_doubt
from enforcer.cli.views.liveness import liveness
from enforcer.cli.views.narrow import NarrowTable
from enforcer.cli.views.words import Explanation, waiting_caller
from enforcer.frontend import advice
from enforcer.util.escape import PATH_LIMIT, for_terminal
from enforcer.util.json_fields import mapping, mappings, number, text, texts
from enforcer.util.plural import counted

STYLES = {"permit": "green", "refuse": "bold red", "would-refuse": "yellow"}
_MOST_WAITING = 3
_LIVENESS = {"live": "green", "stranded": "bold red", "fenced": "yellow", "rebooted": "yellow"}
_STATES = {"live": "green", "elsewhere": "red", "unknown": "yellow", "closing": "yellow", "conflict": "bold red"}


def cell(value: object, style: str = "", limit: int = PATH_LIMIT) -> Text:
    """Text that shows what it holds and does nothing."""
    return Text(for_terminal(str(value), limit), style=style, overflow="fold")


def explanation(found: Explanation, effect: str) -> list[Table | Text]:
    """``explain``: a headline, labelled lines, and what to type."""
    grid = Table.grid(padding=(0, 2, 0, 0))
    grid.add_column(style="dim", no_wrap=True)
    grid.add_column(overflow="fold")
    for label, said in found.rows:
        grid.add_row(Text("  " + label), cell(said))
    inside = [*takewhile(lambda step: not advice.offers_confirm(step), found.next_steps)]  # a table would fold it
    for index, step in enumerate(inside):
        grid.add_row(Text("" if index else "  next", style="bold"), cell(step, "bold"))
    width = 4 + max(len(label) for label in ("next", *(label for label, _ in found.rows)))
    below = [cell(" " * width + step, "bold") for step in found.next_steps[len(inside) :]]
    return [cell(found.headline, STYLES.get(effect, "bold")), grid, *below]


def status_grid(data: Mapping[str, object], *, counters: bool = True) -> list[Table | Text]:
    """``status``: one screen, troubles last, where the eye ends."""
    from enforcer.cli.views import finding_lines

    store, kernel, keeper = mapping(data, "store"), mapping(data, "kernel"), mapping(data, "keeper")
    grid = Table.grid(padding=(0, 2, 0, 0))
    grid.add_column(style="dim", no_wrap=True)
    grid.add_column(overflow="fold")
    grid.add_row("node", cell(f"{text(data, 'node')}, boot id {text(data, 'boot_id')}"))
    grid.add_row("session", cell(text(data, "session")))
    grid.add_row("enforcing", _enforcing(data))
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
        kept = f"; do not pause this machine: it has {_some(older, 'older lease')} with self-fencing" if older else ""
        grid.add_row("if lost", cell(promise + (kept if text(lost, "guarantee") == "none" else worst)))
    programs = kernel.get("programs")
    count = len(programs) if isinstance(programs, list) else _plain(programs)
    trouble = bool(kernel.get("misses") or kernel.get("drops"))
    kept = f"{count} programs, {_some(kernel.get('misses'), 'miss', 'misses')}, {_some(kernel.get('drops'), 'drop')}"
    grid.add_row("kernel", cell(kept, "yellow" if trouble else ""))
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
    return [grid, *(cell(said, style, 4096) for said, style in finding_lines.of_status(data))]


def _enforcing(data: Mapping[str, object]) -> Text:
    """Say whether the gate is in force, and whether it refuses anything. Scripts search for the first words."""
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
    shown = mappings(data, "waiting")[:_MOST_WAITING]
    for index, caller in enumerate(shown):
        grid.add_row("" if index else "waiting", cell(waiting_caller(caller).lstrip(), "yellow"))
    if shown and (more := number(mapping(data, "counters"), "waiting") - len(shown)) > 0:
        grid.add_row("", cell(f"and {more} more", "yellow"))


def _add_store(grid: Table, store: Mapping[str, object]) -> None:
    """Whether the store answers, and why it grants nothing."""
    reachable = store.get("reachable") is True and store.get("no_session") is not True
    reach = "reachable" if reachable else "NOT REACHABLE: guarded devices are refused"
    if store.get("no_session") is True:
        reach = "reachable, but guarded devices are refused"
    if store.get("stopped") is True:
        reach = "STOPPED: guarded devices are refused until enforcer store rebuild"
    detail = f", {text(store, 'detail')}" if text(store, "detail") else ""
    ttl = f", time to live {_plain(store.get('ttl_s'))} s" if store.get("ttl_s") else ""
    said = f"{text(store, 'kind')}: {reach}{ttl}{detail}"
    grid.add_row("store", cell(said, "green" if reachable else "bold red"))


def _add_versions(grid: Table, data: Mapping[str, object]) -> None:
    """This daemon's version, and the nodes that have another one."""
    if text(data, "version"):
        grid.add_row("version", cell(text(data, "version")))
    for other in mappings(data, "other_versions"):
        nodes = texts(other, "nodes")
        more = f" and {len(nodes) - 8} more" if len(nodes) > 8 else ""
        grid.add_row("", cell(f"{text(other, 'version')} on {', '.join(nodes[:8])}{more}", "yellow"))


def _add_cluster(grid: Table, cluster: Mapping[str, object]) -> None:
    """One line about the cluster manager; none where nobody is asked."""
    if text(cluster, "view") not in ("", "none"):
        style = "green" if text(cluster, "quorum") == "held" else "bold red"
        grid.add_row("cluster", cell(text(cluster, "detail"), style))


def who_tables(data: Mapping[str, object]) -> list[RenderableType]:
    """``who``: leases, then this node's devices, the guarded ones first, then nodes, then what does not agree."""
    drawn: list[RenderableType] = []
    leases = mappings(data, "leases")
    if leases:
        drawn.append(_leases(leases))
    elif cli_doubt.doubt(data):
        drawn.append(Text("the leases are not known", style="yellow"))
    else:
        drawn.append(Text("no leases", style="dim"))
    for table in pools(data):
        drawn += [Text(""), table]
    devices = mappings(data, "devices")
    if devices:
        drawn += [Text(""), _devices(sorted(devices, key=_guarded_first))]
    nodes = mappings(data, "nodes")
    if nodes:
        drawn += [Text(""), _nodes(nodes)]
    for table in keys(data):
        drawn += [Text(""), table]
    for lease in leases:
        drawn += fencing(lease)
    cluster = mapping(data, "cluster")
    if text(cluster, "view") not in ("", "none"):
        drawn += [Text(""), cell(text(cluster, "detail"), "" if text(cluster, "quorum") == "held" else "bold red")]
    drawn += [cell(f"! {said}", "bold red") for said in _not_offered(data)]
    return drawn


def _not_offered(data: Mapping[str, object]) -> list[str]:
    """List the disagreements, except those about a stranded holder: :func:`fencing` has shown their command."""
    stranded = (lease for lease in mappings(data, "leases") if text(lease, "liveness") == "stranded")
    boots = {text(mapping(lease, "holder"), "boot_id") for lease in stranded} - {""}
    said = texts(data, "disagreements")
    if "disagreements_about" not in data:
        return [each for each in said if _boot_in_old_daemons_line(each) not in boots]
    shown = {text(each, "message") for each in mappings(data, "disagreements_about") if text(each, "boot_id") in boots}
    return [each for each in said if each not in shown]


def _boot_in_old_daemons_line(said: str) -> str:
    return said.rpartition(" --boot-id ")[2]


def fencing(lease: Mapping[str, object]) -> list[Table | Text]:
    """What to type about a lease that is stranded; nothing for any other."""
    if text(lease, "liveness") != "stranded":
        return []
    node, boot = text(mapping(lease, "holder"), "node"), text(mapping(lease, "holder"), "boot_id")
    said = f"! {text(lease, 'resource')} is stranded: make sure that {node} is off, and only then:"
    doubt = [cell(f"! {text(lease, 'doubt', 1024)}", "bold red")] if text(lease, "doubt") else []
    return [*doubt, cell(said, "bold yellow"), cell(f"  enforcer fence confirm {node} --boot-id {boot}", "bold")]


def pools(data: Mapping[str, object]) -> list[NarrowTable]:
    """The table of leased arrays and pools; nothing if there is none."""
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


def keys(data: Mapping[str, object]) -> list[NarrowTable]:
    """The table of reservations, with a row for each key; nothing if there is none."""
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


def _leases(leases: Sequence[Mapping[str, object]]) -> NarrowTable:
    header = ("lease", "mode", "holder", "liveness", "since", "token", "use")
    rows = []
    for lease in leases:
        holder, facts = mapping(lease, "holder"), mapping(lease, "facts")
        use = " ".join(filter(None, (text(facts, "fstype"), text(facts, "target"), text(facts, "comm"))))
        began = local(parse_time(text(lease, "since")))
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
    return cell(liveness(lease), _LIVENESS.get(liveness(lease), ""))


def _guarded_first(device: Mapping[str, object]) -> tuple[bool, bool]:
    state = text(device, "state")
    return state == "unguarded" or bool(text(device, "system")), state == "unknown"


def _devices(devices: Sequence[Mapping[str, object]]) -> NarrowTable:
    header = ("device", "dev", "state", "uses", "rule", "seen by", "resources", "named by")
    rows = []
    for device in devices:
        state = "reader" if device.get("reader") is True else text(device, "state")
        system = text(device, "system")
        note = text(device, "problem") or (f"system: {system}" if system else "")
        note = note or (nameless(device) if text(device, "remedy") else "")
        row = (
            cell(text(device, "name")),
            cell(text(device, "dev")),
            cell(state, _STATES.get(state, "")),
            cell(_plain(device.get("uses"))),
            cell(text(device, "rule")),
            cell(" ".join(texts(device, "seen_by"))),
            cell(", ".join(filter(None, (" ".join(texts(device, "resources")), note)))),
            cell(text(device, "named_by")),
        )
        rows.append(row)
    return NarrowTable(header, rows)


def nameless(device: Mapping[str, object]) -> str:
    """Why other nodes cannot know a device by its name, and what to do about it; "" if they can."""
    return ": ".join(filter(None, (text(device, "unidentified", PATH_LIMIT), text(device, "remedy"))))


def _nodes(nodes: Sequence[Mapping[str, object]]) -> NarrowTable:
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
    """Any other table; a cell whose whole text is a key of ``styles`` gets that style."""
    table = _table(*header)
    for row in rows:
        table.add_row(*(cell(value, styles.get(str(value), "")) for value in row))
    return table


def _table(*header: str) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    for name in header:
        table.add_column(name, overflow="fold")
    return table


def _some(value: object, one: str, several: str = "") -> str:
    """As ``counted``, for a number that the daemon may not have told."""
    return counted(value, one, several) if isinstance(value, int) else f"{_plain(value)} {several or one + 's'}"


def _plain(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.1f}"
    if isinstance(value, dict):
        return ", ".join(f"{for_terminal(str(k))} {for_terminal(str(v))}" for k, v in value.items())
    return for_terminal(str(value)) if value is not None else "?"
