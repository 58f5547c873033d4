# SPDX-License-Identifier: GPL-2.0-or-later
"""Warnings for settings that have no effect.

They are no errors, because earlier versions accepted such files.
"""

from __future__ import annotations

from collections.abc import Iterator

from enforcer.policy.document import Document, Problem, pasted_value_warnings
from enforcer.settings.lost import HypervisorPauses
from enforcer.settings.sections import SETTINGS, Settings, StoreKind, ViewKind

_OF_SERVERS = ("endpoints", "ca", "cert", "key", "server_name", "ttl", "renew")  # Kubernetes has these too
_ONLY_FOR = {
    StoreKind.SQLITE: ("path",),
    StoreKind.ETCD: (*_OF_SERVERS, "username", "password_file"),
    StoreKind.KUBERNETES: ("token_file", "exec_file"),
    StoreKind.EXTERNAL: ("command", "socket", "schema"),
    StoreKind.SANLOCK: ("host_id", "io_timeout"),
}
_SHARED = "choose a store that all nodes share with kind in [store]"


def warnings(settings: Settings, document: Document) -> tuple[Problem, ...]:
    """Return one warning for each ignored key, in the order of the file.

    A default that is written out gets none.
    """
    values = settings.as_dict()
    changed = {(each.section, each.key) for each in SETTINGS if values[each.section][each.key] != each.default}
    found = [
        Problem(
            document.file,
            document.line((section, key)),
            f'"{key}" has no effect {when}',
            f"Remove it, or {alternative}",
        )
        for section, key, when, alternative in _ignored(settings)
        if (section, key) in changed
    ]
    for index, entry in enumerate(settings.findings.accept):
        code, colon, subject = entry.partition(":")
        if colon and not subject:
            what = f'"{entry}" has an empty subject, so it accepts no node, disk or rule'
            remedy = f'Name one after the colon, or write "{code}" to accept all'
            found.append(Problem(document.file, document.line(("findings", "accept", index)), what, remedy))
    found += pasted_value_warnings(document, ascii_only=("lost",), cleaned=("endpoints", "accept"))
    return tuple(sorted(found, key=lambda problem: problem.line))


def _ignored(settings: Settings) -> Iterator[tuple[str, str, str, str]]:
    """Yield section and key of all that these settings ignore, with the cause and how to enable it."""
    kind = settings.store.kind
    with_store = f"with the {kind} store"
    own = (*_ONLY_FOR[kind], *(_OF_SERVERS if kind is StoreKind.KUBERNETES else ()))
    for other, keys in _ONLY_FOR.items():
        yield from (("store", key, with_store, f'set kind = "{other}" in [store]') for key in keys if key not in own)
    if kind is StoreKind.KUBERNETES:
        yield "store", "cluster", f"{with_store}, which is one for each cluster", 'set kind = "etcd" in [store]'
    if kind is not StoreKind.SANLOCK:
        yield "store", "device", f"{with_store}, except that this disk is never guarded", 'set kind = "sanlock"'
    if kind is StoreKind.SQLITE:
        yield "store", "cluster", with_store, _SHARED
        yield "fencing", "on_demand", with_store, _SHARED
    if not settings.store.renews:
        yield "lost", "hypervisor_pauses", with_store, 'set kind = "etcd" in [store]'
    if not settings.store.knows_extents:
        yield "lvm", "whole_groups", "with schema 1, which leases all groups whole", "set schema = 2 in [store]"
    if not settings.lost.watchdog:
        yield "lost", "watchdog_timeout", "without a watchdog", "name its device with watchdog in [lost]"
    if settings.lost.hypervisor_pauses is HypervisorPauses.YES:
        yield "lost", "watchdog", "on a machine that may be paused", "correct hypervisor_pauses if it never is"
    if settings.cluster.view is ViewKind.NONE:
        yield "cluster", "power_agents", "without a cluster manager", 'set view = "pacemaker"'
