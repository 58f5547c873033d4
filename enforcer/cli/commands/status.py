# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``status``: show the protection of this node or its cluster, and the findings.

``cli/views/status_screen.py`` draws the screen.
"""

from __future__ import annotations

from argparse import Namespace
from collections import Counter
from collections.abc import Mapping
from enum import IntEnum

from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, Exit, NotRunning
from enforcer.util.json_fields import mapping, mappings
from enforcer.util.manual import manual_page

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from enforcer.cli.views.headline import Headline

_MAX_CHECK_LINES = 20
_WHO_TIMEOUT_S = 3.0


class _PluginStatus(IntEnum):
    """The exit codes of a monitoring plug-in."""

    OK = 0
    WARNING = 1
    CRITICAL = 2
    UNKNOWN = 3


def run(options: Namespace, output: Output) -> int:
    """Print the status, and return the exit code. Raises EnforcerError."""
    cluster = options.cluster
    if options.check:
        return _run_as_plugin(options, output, cluster=cluster)
    try:
        data = _ask(options, cluster=cluster)
    except NotRunning as error:
        if not options.json:
            _print_without_daemon(output)
            if _awaits_set_up(str(options.socket)):
                error.hint = f"set this node up: {manual_page('getting-started')}"
        raise
    if options.json:
        output.json({"schema": 1, **data})
        return Exit.OK
    from enforcer.cli.views import cluster_table, narrow_table, render, status_screen

    first = _headline(data, cluster=cluster)
    if cluster:
        body = cluster_table.render(data)
    else:
        who = _ask_who(options, mapping(data, "store"))
        body = status_screen.render(data, who, verbose=options.verbose, counters=options.counters)
    narrow_table.draw(output, [render.cell(first, first.style), *body])
    return Exit.OK


def _ask_who(options: Namespace, store: Mapping[str, object]) -> Mapping[str, object]:
    """Ask for the nodes and leases. The verdict must not wait long for a store that is slow."""
    if store.get("reachable") is not True:
        return {}
    fields = {"nearby": True} if store.get("kind") == "kubernetes" else {}  # its API server is shared
    try:
        return ControlClient(options.socket, timeout=_WHO_TIMEOUT_S).ask("who", fields)
    except EnforcerError as error:
        return {"trouble": str(error)}


def _ask(options: Namespace, *, cluster: bool) -> Mapping[str, object]:
    return ControlClient(options.socket).ask("cluster-status" if cluster else "status")


def _headline(data: Mapping[str, object], *, cluster: bool) -> Headline:
    from enforcer.cli.views import headline

    return headline.cluster_headline(data) if cluster else headline.node_headline(data)


def _print_without_daemon(output: Output) -> None:
    from enforcer.cli.views import headline

    first = headline.without_daemon()
    output.line(str(first), flush=True)
    if disks := headline.detached_disks(first):
        output.line(f"! {disks}", flush=True)


def _awaits_set_up(socket: str) -> bool:
    """Return True if the node of this socket has no gate and no policy of its own.

    To start its daemon would protect nothing.
    """
    from pathlib import Path

    from enforcer import settings
    from enforcer.linux.switch import start_advice

    try:
        paths = settings.paths_for_repair()
        if Path(socket).parent != Path(paths.run_dir) or Path(paths.bpffs).exists() or start_advice(usual=""):
            return False
        own = map(Path, paths.policy_dirs[-1:])  # after pip's installation, only set-up creates it
        return not any(each.exists() and any(each.iterdir()) for each in own)
    except (OSError, EnforcerError):
        return False


def _run_as_plugin(options: Namespace, output: Output, *, cluster: bool) -> _PluginStatus:
    """Print the status as a monitoring plug-in does, and raise no error.

    That is one line with figures after a bar, and the details below it.
    """
    from enforcer.cli.views import finding_lines
    from enforcer.health import answers
    from enforcer.model.findings import Severity, worst_severity
    from enforcer.util.escape import for_terminal

    try:
        data = _ask(options, cluster=cluster)
    except EnforcerError as error:
        state = _PluginStatus.CRITICAL if isinstance(error, NotRunning) else _PluginStatus.UNKNOWN
        if options.json:
            output.json({"schema": 1, "health": state.name.lower(), "findings": [], "trouble": str(error)})
        else:
            output.line(f"ENFORCER {state.name}: {_replace_bars(for_terminal(str(error), 1024))}")
        return state
    found = answers.findings(data)
    state = _PluginStatus[severity.name] if (severity := worst_severity(found)) else _PluginStatus.OK
    # The finding about an unknown node may be accepted. One without a finding shares no disk, as far as is known.
    unknown = any(node.get("health") == "unknown" and not node.get("codes") for node in mappings(data, "nodes"))
    if state is _PluginStatus.OK and (unknown or data.get("trouble")):
        state = _PluginStatus.UNKNOWN
    if options.json:
        output.json({"schema": 1, **data, "health": state.name.lower()})
        return state
    counts = Counter(each.severity for each in found if not each.accepted)
    figures = " ".join(f"{each}={counts[each]};;;0" for each in (Severity.CRITICAL, Severity.WARNING))
    output.line(f"ENFORCER {state.name}: {_headline(data, cluster=cluster)} | {figures}")
    listed = answers.cluster_findings(data) if cluster else found
    for each in listed[:_MAX_CHECK_LINES]:
        output.line(_replace_bars(finding_lines.line(each)))
    if more := len(listed[_MAX_CHECK_LINES:]):
        output.line(f"and {more} more, which --json lists")
    return state


def _replace_bars(text: str) -> str:
    """Replace each bar, because a monitoring system takes all that follows one for figures."""
    return text.replace("|", "/")
