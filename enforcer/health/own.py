# SPDX-License-Identifier: GPL-2.0-or-later
"""The findings of one node by itself, from the fields of its answer to ``status``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from enforcer.health import standby, stranded
from enforcer.model.findings import CODES, Finding, finding, format_names
from enforcer.util.json_fields import mapping, mappings, number, text, texts
from enforcer.util.plural import counted

Status = Mapping[str, object]
MAX_MESSAGE_CHARS = 1024
_MAX_COMMAND_CHARS = 380  # two of them fit into a sentence, with the advice for a new start
#: The lists whose entries have a ``subject`` and a ``message``, and the code of each.
_LISTS = {
    "conflicts": "two-writers",
    "system_conflicts": "two-writers",
    "unleased": "unleased-use",
    "paths_astray": "wrong-path",
    "unreserved": "reservation-missing",
}


def node_findings(status: Status) -> list[Finding]:
    listed = (
        finding(code, text(each, "subject"), text(each, "message", MAX_MESSAGE_CHARS))
        for key, code in _LISTS.items()
        for each in mappings(status, key)
    )
    return [
        *listed,
        *map(_outdated, mappings(status, "outdated")),
        *_modes(status),
        *_session(status),
        *_store(status),
        *_change(status),
        *_files(status),
        *map(_pending, mappings(status, "pending")),
        *_leases(status),
        *map(_group_disk, mappings(status, "unguarded_group_disks")),
        *_gate(status),
        *standby.standby_findings(status),
    ]


def _outdated(stack: Status) -> Finding:
    """Build the finding of an outdated stack.

    A truncated command could do harm, so a long one is left to the JSON.
    """
    stop, discard = (text(stack, key, _MAX_COMMAND_CHARS + 1) for key in ("stop", "discard"))
    if max(len(stop), len(discard)) > _MAX_COMMAND_CHARS:
        stop, discard = (f"see outdated[].{key} of enforcer status --json" for key in ("stop", "discard"))
    loss = "reset this node, which loses all its" if stack.get("discard_resets") else "lose its"
    remedy = f"stop it before its next use: {stop}; or, to write least, {loss} unwritten data: {discard}"
    remedy += "; then start it again with enforcer mount DIRECTORY if fstab has its line"
    if start := text(stack, "start", MAX_MESSAGE_CHARS + 1):
        is_short = len(remedy) + len(start) < MAX_MESSAGE_CHARS - 20
        remedy += f", or else with: {start if is_short else 'see outdated[].start of enforcer status --json'}"
    else:
        remedy += ", or else as it was started"
    return finding("outdated-stack", text(stack, "stack"), text(stack, "message", MAX_MESSAGE_CHARS), remedy)


def _group_disk(entry: Status) -> Finding:
    disk, group, rule = (text(entry, key) for key in ("disk", "group", "rule"))
    message = f"{disk} has no rule, but belongs to the volume group {group}, whose volumes rule {rule} guards"
    return finding("group-disk-unguarded", disk, message)


def _modes(status: Status) -> Iterator[Finding]:
    """Yield the reasons for which the gate lets a second writer through."""
    guarded = mapping(status, "guarded")
    audited = number(guarded, "audit")
    if status.get("enforcing") is not True:
        yield finding("gate-off")
    elif text(status, "mode") != "enforce":
        yield finding("daemon-audit")
    elif not guarded:
        yield finding("daemon-older")
    elif audited and not number(guarded, "enforce"):
        yield finding("policy-audit")
    elif audited:
        yield finding("partly-audit", "", f"the policy only records for {counted(audited, 'device')} (mode audit)")
    if number(guarded, "enforce") and text(mapping(status, "store"), "kind") == "sqlite":
        yield finding("manager-only" if _has_manager(status) else "local-store")


def _has_manager(status: Status) -> bool:
    return text(mapping(status, "cluster"), "view") not in ("", "none")


def _session(status: Status) -> Iterator[Finding]:
    store = mapping(status, "store")
    keeper = mapping(status, "keeper")
    lost = mapping(status, "lost")
    if failed := text(lost, "failed", MAX_MESSAGE_CHARS):
        yield finding("cut-failed", "", f"this node could not cut itself off: {failed}")
    if revoker := text(lost, "revoker", MAX_MESSAGE_CHARS):
        yield finding("revoker-down", "", f"the settings ask for a cut, but {revoker}")
    yield from (finding("cut-off", disk, f"CUT OFF: {disk}") for disk in texts(lost, "cut"))
    if status.get("keeper_down"):
        yield finding("keeper-down")
    elif store.get("no_session") or (store.get("reachable") is True and keeper.get("alive") is not True):
        yield finding("no-session")


def _store(status: Status) -> Iterator[Finding]:
    store = mapping(status, "store")
    cluster = mapping(status, "cluster")
    detail = text(store, "detail", MAX_MESSAGE_CHARS)
    if store.get("stopped"):
        yield finding("store-stopped", text(store, "kind"), detail and f"store: {detail}")
    elif store.get("reachable") is not True and not store.get("no_session"):
        yield finding("store-unreachable", text(store, "kind"), detail and f"store: {detail}")
    elif store.get("joining"):
        yield finding("joining", text(store, "kind"), text(store, "joining", MAX_MESSAGE_CHARS))
    if path := text(store, "single_path"):
        message = (
            f"sanlock renews by the path {path} and not by its multipath map: if it fails, this node can be evicted"
        )
        yield finding("store-single-path", path, message)
    if _has_manager(status) and text(cluster, "quorum") != "held":
        yield finding("no-quorum", text(cluster, "view"), text(cluster, "detail", MAX_MESSAGE_CHARS))


def _change(status: Status) -> Iterator[Finding]:
    if change := mapping(status, "cluster_change"):
        code = "no-cluster" if change.get("obstacle") else "cluster-changed"
        yield finding(code, "", text(change, "message", MAX_MESSAGE_CHARS))


def _files(status: Status) -> Iterator[Finding]:
    files = mapping(status, "files")
    message = "the files differ from what is in force"
    changed = [*["the policy"] * (files.get("policy_differs") is True), *texts(files, "not_reloaded")]
    if mistakes := texts(files, "mistakes"):
        remedy = "correct them, and reload; to see the mistakes: enforcer config check && enforcer policy check"
        yield finding(
            "files-differ", "", f"{message}, and no reload or restart takes them: see {format_names(mistakes)}", remedy
        )
    elif changed:
        yield finding("files-differ", "", f"{message}: {format_names(changed, 8)}")


def _pending(setting: Status) -> Finding:
    name = text(setting, "setting")
    step = text(setting, "step")
    restart = f"systemctl restart {' '.join(texts(setting, 'programs'))}"
    remedies = {
        "restart": restart,
        "drain": f"move this node's work away, then: enforcer drain && {restart}",
        "session": CODES["ttl-pending"].remedy,
        "reboot": "move this node's work away, then: systemctl reboot",
    }
    if "granted_s" in setting:
        kept = f"the session keeps its {number(setting, 'granted_s')} s"
        message = f"a ttl of {number(setting, 'wanted_s')} s is pending: {kept}"
        return finding("ttl-pending", "", message, remedies.get(step, ""))
    if name == "node.name":
        message = "node.name or the host name has changed, but this node keeps its name for now"
        return finding(
            "restart-pending", name, message, f"set [node] name to the old name; or {remedies.get(step, '')}"
        )
    return finding("restart-pending", name, f"{name} is changed in the file, but not in force", remedies.get(step, ""))


def _leases(status: Status) -> Iterator[Finding]:
    yield from stranded.findings(status)
    if unpublished := texts(status, "untold_uses"):
        yield finding(
            "uses-untold",
            "",
            f"the store has no room to tell other nodes that this one uses {format_names(unpublished)}",
        )
    for kept in mappings(status, "kept"):
        resource = text(kept, "resource")
        yield finding(
            "lease-kept", resource, f"{resource} is kept without a use: {text(kept, 'why', MAX_MESSAGE_CHARS)}"
        )
    for lease in mappings(status, "no_takeover"):
        resource = text(lease, "resource")
        message = f"{resource} lacks automatic takeover by a {text(lease, 'next')} until its next mount"
        yield finding("no-takeover", resource, message)
    for missed in mappings(status, "missed_keys"):
        node = text(missed, "node")
        message = (
            f"{format_names(texts(missed, 'luns'))}: the storage keeps separate reservations for this node and {node}"
        )
        yield finding("reservations-separate", node, f"{message}, so this node does not evict {node}")
    for left in mappings(status, "reservations_left"):
        lun = text(left, "lun")
        yield finding(
            "reservation-left",
            lun,
            f"{lun}: {text(left, 'why', MAX_MESSAGE_CHARS)}",
            text(left, "remedy", MAX_MESSAGE_CHARS),
        )


def _gate(status: Status) -> Iterator[Finding]:
    kernel = mapping(status, "kernel")
    if seconds := number(kernel, "unlocked_s"):
        yield finding("gate-unlocked", "", f"UNLOCKED for another {seconds} s")
    if kernel.get("pinned") is False:
        yield finding("gate-unpinned", "", "not pinned: the gate ends with enforcerd")
    if gap := text(kernel, "protection_gap", MAX_MESSAGE_CHARS):
        yield finding("protection-gap", "", gap)
