# SPDX-License-Identifier: GPL-2.0-or-later
"""Findings for stranded leases, and their effect on the remedies for their holder."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import replace
from shlex import quote
from typing import cast

from enforcer.model.disks.pools import pools_in
from enforcer.model.disks.resource import Mode
from enforcer.model.disks.volumes import WISHES
from enforcer.model.findings import Finding, finding, format_names
from enforcer.model.lease import UNREPORTED, HeldLease, Lease, Liveness
from enforcer.util.json_fields import mapping, mappings, text, texts

_TAINT = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
_SECTIONS = {Liveness.STRANDED: "stranded", Liveness.PREEMPTIBLE: "stranded", Liveness.SILENT: "expired"}


def sections(leases: Iterable[HeldLease]) -> dict[str, object]:
    """List the leases of silent nodes for ``status``, by the boot that holds them."""
    boots: dict[tuple[str, str, str], list[HeldLease]] = {}
    for held in leases:
        if held.liveness in _SECTIONS and held.lease.resource.lun != WISHES:
            holder = held.lease.holder
            boots.setdefault((_SECTIONS[held.liveness], holder.node, holder.boot_id), []).append(held)
    found: dict[str, list[object]] = {"stranded": []}
    for (section, node, boot_id), own in sorted(boots.items()):
        entry: dict[str, object] = {"node": node, "boot_id": boot_id}
        entry["resources"] = sorted({str(held.lease.resource) for held in own})
        if (names := sorted({_name(held.lease) for held in own})) != entry["resources"]:
            entry["names"] = names
        flags = {
            "reserved": all(held.liveness is Liveness.PREEMPTIBLE for held in own),
            "name_in_use": any(held.namesake for held in own),
        }
        found.setdefault(section, []).append(entry | {key: True for key, holds in flags.items() if holds})
    return {**found}


def liveness_of_silent_holder(mode: str) -> Liveness:
    """Return the liveness of a lease on Kubernetes whose holder is known to be silent. Time frees only a reader's."""
    return Liveness.SILENT if mode == Mode.PR else Liveness.STRANDED


def _name(lease: Lease) -> str:
    """Name a lease as its administrator does, as far as the lease itself tells."""
    pool = next((each for each in pools_in(lease.facts) if each.resource == lease.resource), "")
    return lease.facts.get("volume") or str(pool or lease.resource)


def with_blockers(
    status: Mapping[str, object], blockers: Iterable[HeldLease], fenced: Container[tuple[str, str]]
) -> dict[str, object]:
    """Add the other records of silent boots to the section ``stranded``, one entry for each boot."""
    boots: dict[tuple[str, str], dict[str, object]] = {}
    for boot in (*mappings(status, "stranded"), *mappings(sections(blockers), "stranded")):
        entry = boots.setdefault((text(boot, "node"), text(boot, "boot_id")), {**boot})
        if "names" in entry or "names" in boot:
            entry["names"] = sorted({*_names(entry), *_names(boot)})
        entry["resources"] = sorted({name for x in (entry, boot) for name in cast("list[str]", x["resources"])})
        if not boot.get("reserved"):
            entry.pop("reserved", None)
    return {**status, "stranded": [boots[each] for each in sorted(boots) if each not in fenced]}


def findings(status: Mapping[str, object]) -> Iterator[Finding]:
    spared = {text(missed, "node") for missed in mappings(status, "missed_keys")}
    for boot in mappings(status, "stranded"):
        node = text(boot, "node")
        message = f"{format_names(_names(boot))}: stranded, {node} is gone but may still write"
        if boot.get("reserved") and node not in spared:
            message += f"; a use on a node with [lost] reservation evicts {node} first"
        yield finding("stranded", node, message, _remedy_to_free(boot, text(mapping(status, "store"), "kind")))


def _names(boot: Mapping[str, object]) -> tuple[str, ...]:
    """Name a boot's leases, with GROUP/VOLUME for those of a volume."""
    return texts(boot, "names") or texts(boot, "resources")


def _remedy_to_free(boot: Mapping[str, object], store: str) -> str:
    node, boot_id = text(boot, "node"), text(boot, "boot_id")
    command = f"enforcer fence confirm {quote(node)} --boot-id {quote(boot_id)}"
    if boot.get("name_in_use"):  # a taint would hit the machine that runs
        return f"make sure that {node} is off, or has rebooted and is not a clone, and only then: {command}"
    if store == "kubernetes" and not boot_id.startswith(UNREPORTED):
        command = f"kubectl taint node {quote(node)} {_TAINT}"
    return f"make sure that {node} is off, and only then: {command}"


def adjust_holder_remedies(found: Iterable[Finding], status: Mapping[str, object]) -> Iterator[Finding]:
    """Change the remedies that offer ``node retire`` for a node with leases, because that would be refused."""
    remedies = {}
    for key in ("expired", "stranded"):
        for boot in (boot for boot in mappings(status, key) if not boot.get("name_in_use")):
            node = text(boot, "node")
            retire = f"if it has left for good, {_remedy_to_free(boot, '')}; then: enforcer node retire {quote(node)}"
            remedies[node] = f"start {node} again; or {'free its stranded leases' if key == 'stranded' else retire}"
    for each in found:
        is_holder = each.code in ("peer-silent", "peer-unguarded") and each.subject in remedies
        yield replace(each, remedy=remedies[each.subject]) if is_holder else each
