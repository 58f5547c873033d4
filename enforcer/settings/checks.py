# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks for settings that are valid one by one, but wrong together."""

from __future__ import annotations

from enforcer.policy.document import Document
from enforcer.policy.fields import show_duration
from enforcer.settings.fencing import check_fencing
from enforcer.settings.readers import path_problem
from enforcer.settings.sections import SETTINGS, OnConflict, Settings, StoreKind, StoreSettings

MIN_WATCHDOG_S = 2.0
_TIMES = (("store", "ttl"), ("store", "renew"), ("store", "io_timeout"), ("lost", "cut"), ("lost", "watchdog_timeout"))
_INSTEAD = {
    StoreKind.SQLITE: "no other node ever takes over what the sqlite store holds",
    StoreKind.SANLOCK: "with sanlock, a reservation or a fence agent frees the leases of a lost node",
    StoreKind.EXTERNAL: "what silences a lost node is up to the external store",
    StoreKind.KUBERNETES: "the taint node.kubernetes.io/out-of-service frees the leases of a lost node",
}


def check(settings: Settings, document: Document) -> None:
    """Record a problem for settings that are valid one by one, but wrong together."""
    unread = {path[:2] for path in document.bad_keys}  # these have a stand-in value now
    deadlines = settings.deadlines()
    if unread.isdisjoint(_TIMES) and (what := deadlines.problem()):
        places = [("store", "renew"), ("store", "ttl"), *(("lost", s.key) for s in SETTINGS if s.section == "lost")]
        remedy = f"Raise ttl, or set renew to {show_duration(deadlines.max_renew_s)} or less"
        document.problem(next((place for place in places if place in document.lines), places[1]), what, remedy)
    if unread.isdisjoint(_TIMES) and settings.lost.watchdog and settings.lost.watchdog_timeout_s < MIN_WATCHDOG_S:
        what = "the watchdog's time-out is too short: it is programmed with half of it, in whole seconds"
        document.problem(("lost", "watchdog_timeout"), what, f"Set it to {MIN_WATCHDOG_S:g}s or more")
    _check_lost(settings, document)
    if settings.daemon.on_conflict is OnConflict.CUT:
        what = '"cut" cannot be done: nothing in this version ends a use by force'
        document.problem(("daemon", "on_conflict"), what, 'Set on_conflict = "alert"')
    check_fencing(settings.fencing, document)
    if any(("store", s.key) in unread for s in SETTINGS if s.section == "store" and s.key not in ("ttl", "renew")):
        return
    if settings.store.kind is StoreKind.ETCD and not settings.store.endpoints:
        document.problem(("store", "kind"), "the etcd store has no endpoints", 'Add endpoints = ["https://host:2379"]')
    if settings.store.kind is StoreKind.KUBERNETES:
        _check_kubernetes(settings.store, document)
    _check_access(settings.store, document)
    if settings.store.kind is StoreKind.EXTERNAL:
        _check_external(settings.store, document)
    if settings.store.kind is StoreKind.SANLOCK:
        _check_sanlock(settings.store, document)


def _check_lost(settings: Settings, document: Document) -> None:
    """Reject a protection that was asked for and would not exist, because readers of the file rely on it.

    A cut and a reset are kept before a session ends, and only etcd's has an end that is known here. A reservation needs
    no time, but a store that keeps rosters. ``hypervisor_pauses`` and ``watchdog_timeout`` ask for nothing by
    themselves, nor do defaults that are written out.
    """
    kind, lost = settings.store.kind, settings.lost
    stated = document.data.get("store")
    if kind is StoreKind.ETCD or (isinstance(stated, dict) and stated.get("kind", kind) != kind):
        return  # an invalid kind was already reported: perhaps it was to be etcd
    for key, wanted in (("cut", lost.cut_s > 0), ("watchdog", lost.watchdog), ("reservation", lost.reservation)):
        timed = key in ("cut", "watchdog")
        if wanted and (timed or kind is not StoreKind.SANLOCK):
            what = f'"{key}" has no effect with the {kind} store, only with {"etcd" if timed else "etcd or sanlock"}'
            document.problem(("lost", key), what, f"Remove it: {_INSTEAD[kind]}")


def _check_access(store: StoreSettings, document: Document) -> None:
    """Check the access to etcd: nothing half secured, and nothing that would be silently unused."""
    secure = [endpoint.startswith("https:") for endpoint in store.endpoints]
    if True in secure and False in secure:
        odd = secure.index(not secure[0])
        what = f'"{store.endpoints[odd]}" and "{store.endpoints[0]}" mix http and https'
        document.problem(("store", "endpoints", odd), what, "Make all of them https")
    elif True in secure and not store.ca:
        document.problem(("store", "endpoints"), "https endpoints need the authorities that sign them", "Set ca")
    for one, other in (("cert", "key"), ("key", "cert"), ("username", "password_file"), ("password_file", "username")):
        if getattr(store, one) and not getattr(store, other):
            document.problem(("store", one), f'"{one}" has no effect without "{other}"', f"Set {other} as well")
    if secure and True not in secure:
        for key in ("ca", "cert", "key", "server_name"):
            if getattr(store, key):
                document.problem(("store", key), f'"{key}" has no effect with http endpoints', "Make them https")
        if store.username:
            document.problem(
                ("store", "username"), "the password would cross the network in clear text", "Make the endpoints https"
            )


def _check_kubernetes(store: StoreSettings, document: Document) -> None:
    remedy = "Run enforcer setup --kubernetes, which takes them from the kubelet"
    proofs = [key for key in ("cert", "token_file", "exec_file") if getattr(store, key)]
    if not store.endpoints:
        document.problem(("store", "kind"), "the kubernetes store has no endpoints", remedy)
    elif not store.endpoints[0].startswith("https:"):
        document.problem(("store", "endpoints", 0), "an API server is reached by https", "Make the endpoints https")
    elif not proofs and not store.key:
        document.problem(("store", "kind"), "the kubernetes store needs cert and key, token_file or exec_file", remedy)
    elif len(proofs) > 1:
        document.problem(("store", proofs[1]), f'"{proofs[1]}" cannot be used with "{proofs[0]}"', "Remove one of them")


def _check_external(store: StoreSettings, document: Document) -> None:
    if store.schema not in (1, 2):
        document.problem(("store", "schema"), f"there is no schema {store.schema}", "Set 1, or 2 if the peer speaks it")
    if bool(store.command) == bool(store.socket):
        what = "the external store has " + ("both command and socket" if store.command else "no peer")
        document.problem(("store", "kind"), what, 'Give either command = ["/path/of/program"] or socket = "/path"')
    elif store.command and (what := path_problem(store.command[0])):
        document.problem(("store", "command", 0), f'"{store.command[0]}" {what}', "Give the program's full path")


def _check_sanlock(store: StoreSettings, document: Document) -> None:
    for key, wrong, what, remedy in (
        ("kind", not store.device, "the sanlock store has no device", 'Set device = "/dev/disk/by-id/..."'),
        ("host_id", not 1 <= store.host_id <= 32, "the sanlock store needs a host_id", "Number the nodes from 1 to 32"),
        ("cluster", len(store.cluster) > 48, "sanlock's names have at most 48 characters", "Shorten it"),
        ("io_timeout", store.io_timeout_s not in range(1, 61), "sanlock counts whole seconds, 60 at most", 'Set "10s"'),
    ):
        if wrong:
            document.problem(("store", key), what, remedy)
