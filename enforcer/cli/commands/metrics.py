# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``metrics``: the daemon's state in Prometheus' text format 0.0.4 (docs/events.md).

A daemon that does not answer is a figure, too, and no failure of this command.
"""

from __future__ import annotations

import time
from argparse import Namespace
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.health import answers
from enforcer.linux.files import atomic_file
from enforcer.model.findings import CODES, Finding
from enforcer.model.kept import KeptCause
from enforcer.model.lease import Liveness
from enforcer.util.errors import EnforcerError, Exit, NotRunning
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, number, text, texts

METRICS = {
    "up": ("gauge", "1 if enforcerd answers."),
    "metrics_timestamp_seconds": ("gauge", "When these figures were taken."),
    "enforcing": ("gauge", "1 if the gate is in force, and the daemon was not started to record only."),
    "store_reachable": ("gauge", "1 if the lease store answers."),
    "renewal_age_seconds": ("gauge", "Time since this node's session was last renewed."),
    "deadline_seconds": ("gauge", "Time until the kernel stops trusting this node's leases."),
    "waiting_callers": ("gauge", "Callers that wait for a verdict."),
    "findings": ("gauge", "Findings of this node that the settings do not accept, by code."),
    "findings_accepted": ("gauge", "Findings of this node that the settings accept, by code."),
    "conflicts": ("gauge", "Devices that are in use on this node and on another one."),
    "leases_kept": ("gauge", "Leases that this node keeps although it sees no use of them, by cause."),
    "wrong_paths": ("gauge", "Paths that lead to another LUN than the kernel thinks."),
    "verdicts_total": ("counter", "Verdicts since enforcerd started."),
    "verdict_duration_seconds": ("histogram", "How long each stage of a verdict took."),
    "leases_held": ("gauge", "Leases of this node."),
    "cluster_leases": ("gauge", "Leases of all nodes, by what is known of their holders."),
}


class Sample(NamedTuple):
    """One line of the metrics. ``part`` is the suffix for a histogram."""

    metric: str
    value: float
    labels: Mapping[str, str] = {}
    part: str = ""


def run(options: Namespace, output: Output) -> int:
    samples = [Sample("metrics_timestamp_seconds", int(time.time())), *_samples(ControlClient(options.socket))]
    if options.json:
        rows = [{"name": f"enforcer_{x.metric}{x.part}", "labels": x.labels, "value": x.value} for x in samples]
        output.json({"schema": 1, "samples": rows})
    elif options.output:
        _replace_file(options.output, "".join(f"{line}\n" for line in _lines(samples)))
    else:
        output.line("\n".join(_lines(samples)))
    return Exit.OK


def _samples(client: ControlClient) -> Iterator[Sample]:
    try:
        status = client.ask("status")
    except NotRunning:
        yield Sample("up", 0)
        return
    yield from _status_samples(status)
    try:
        on_kubernetes = text(mapping(status, "store"), "kind") == "kubernetes"  # which cannot list all for each node
        who = client.ask("who", {"nearby": True} if on_kubernetes else {})
    except NotRunning:  # it waits for its store, as store_reachable shows
        return
    if not text(who, "trouble"):
        leases = mappings(who, "leases")
        yield Sample("leases_held", sum(text(mapping(x, "holder"), "node") == text(status, "node") for x in leases))
        counts = Counter(text(lease, "liveness") for lease in leases)
        yield from (Sample("cluster_leases", counts[each], {"liveness": each}) for each in Liveness)


def _status_samples(status: Mapping[str, object]) -> Iterator[Sample]:
    yield Sample("up", 1)
    yield Sample("enforcing", int(status.get("enforcing") is True and text(status, "mode") == "enforce"))
    yield Sample("store_reachable", int(mapping(status, "store").get("reachable") is True))
    for metric, key in (("renewal_age_seconds", "renewed_s_ago"), ("deadline_seconds", "deadline_in_s")):
        if isinstance(value := mapping(status, "keeper").get(key), int | float):
            yield Sample(metric, value)
    yield Sample("waiting_callers", number(mapping(status, "counters"), "waiting"))
    found = answers.findings(status)
    yield from _finding_samples(found)
    yield Sample("conflicts", sum(each.code == "two-writers" for each in found))
    causes = Counter(text(lease, "cause") for lease in mappings(status, "kept"))
    yield from (Sample("leases_kept", causes[each], {"cause": each}) for each in KeptCause)
    yield Sample("wrong_paths", len(texts(status, "wrong_paths")))
    verdicts, latency = mapping(status, "verdicts"), mapping(status, "latency")
    yield from (Sample("verdicts_total", number(verdicts, effect), {"effect": effect}) for effect in verdicts)
    for stage in latency:
        metric, within = "verdict_duration_seconds", mapping(mapping(latency, stage), "within")
        yield from (Sample(metric, number(within, le), {"stage": stage, "le": le}, "_bucket") for le in within)
        yield Sample(metric, number(mapping(latency, stage), "sum_ns") / 1e9, {"stage": stage}, "_sum")
        yield Sample(metric, number(within, "+Inf"), {"stage": stage}, "_count")


def _finding_samples(found: Sequence[Finding]) -> Iterator[Sample]:
    """Yield a sample for every code.

    So an alert rule can distinguish a node without findings from one that does not report any.
    """
    severities = {code: each.severity for code, each in CODES.items()} | {each.code: each.severity for each in found}
    counts = Counter((each.code, each.accepted) for each in found)
    labels = {code: {"code": code, "severity": severity.value} for code, severity in severities.items()}
    yield from (Sample("findings", counts[code, False], labels[code]) for code in labels)
    yield from (Sample("findings_accepted", counts[code, True], labels[code]) for code in labels if counts[code, True])


def _lines(samples: Iterable[Sample]) -> Iterator[str]:
    before = ""
    for each in samples:
        name = f"enforcer_{each.metric}"
        if name != before:
            kind, meaning = METRICS[each.metric]
            yield from (f"# HELP {name} {meaning}", f"# TYPE {name} {kind}")
        before = name
        labels = ",".join(f'{key}="{_label(value)}"' for key, value in each.labels.items())
        yield f"{name}{each.part}{f'{{{labels}}}' if labels else ''} {each.value}"


def _label(value: str) -> str:
    return for_terminal(value).replace("\\", "\\\\").replace('"', '\\"')


def _replace_file(file: Path, content: str) -> None:
    """Replace the file atomically, so that a collector never reads half of it. Raises EnforcerError."""
    hint = "name a file NAME.prom in the textfile directory of the node exporter"
    if file.is_symlink() or (file.exists() and not file.is_file()):
        raise EnforcerError(f"{file} is not a regular file", hint=hint)
    try:
        atomic_file.write(file, content, mode=0o644)
    except OSError as error:
        raise EnforcerError(f"{file} cannot be written: {error.strerror}", hint=hint) from None
