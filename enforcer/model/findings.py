# SPDX-License-Identifier: GPL-2.0-or-later
"""Findings: all that needs an administrator's attention, each under a stable code (docs/findings.md).

A finding only informs. It refuses no use, and frees no lease. A released code keeps its name and its meaning.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from fnmatch import fnmatchcase

_MAX_DISKS = 100  # in JSON, for one finding


class Severity(StrEnum):
    CRITICAL = "critical"
    WARNING = "warning"
    INFO = "info"


class StatusHeadline(StrEnum):
    """The first words of ``enforcer status``."""

    NOT_PROTECTED = "NOT PROTECTED"
    AT_RISK = "AT RISK"
    UNKNOWN = "Unknown"
    PARTLY = "Partly protected"
    LOCAL_ONLY = "Local only"
    HERE = "Protected here, but"
    BUT = "Protected, but"
    PROTECTED = "Protected"
    IDLE = "Idle"
    GATE_ONLY = "Gate only"


@dataclass(frozen=True, slots=True)
class FindingCode:
    """The meaning of a finding's code.

    ``clause`` follows the verdict in the first line, which must fit into 80 columns.

    ``published``: the other nodes see it. A finding about another node or about the store is not published, because
    one fault would then make every node write. Neither is one that keeps this node from writing to the store.
    """

    severity: Severity
    verdict: StatusHeadline
    clause: str
    remedy: str
    published: bool = True


def _critical(verdict: StatusHeadline, clause: str, remedy: str, *, published: bool = True) -> FindingCode:
    return FindingCode(Severity.CRITICAL, verdict, clause, remedy, published)


def _warning(verdict: StatusHeadline, clause: str, remedy: str, *, published: bool = True) -> FindingCode:
    return FindingCode(Severity.WARNING, verdict, clause, remedy, published)


_RELOAD = "then: enforcer policy reload"
#: The most urgent comes first.
CODES: dict[str, FindingCode] = {
    "two-writers": _critical(
        StatusHeadline.NOT_PROTECTED,
        "a disk is in use on two nodes",
        "end one of the two uses, then check the filesystem; to see both: enforcer who",
    ),
    "taken-over": _critical(
        StatusHeadline.AT_RISK,
        "a lease was taken over while its disk was in use here",
        "umount or end the stopped uses; reboot this node if it was fenced; check the filesystem on its new holder",
    ),
    "leftover-stopped": _critical(
        StatusHeadline.AT_RISK,
        "a filesystem had outlived its stop when Pacemaker left",
        "end what still has it, before Pacemaker starts here again; to see that: enforcer uses",
    ),
    "stranded": _warning(
        StatusHeadline.BUT,
        "a node that is gone has stranded leases",
        "make sure that the node is off, and only then run the command that enforcer status shows",
        published=False,
    ),
    "gate-off": _critical(StatusHeadline.NOT_PROTECTED, "the gate does not enforce", "systemctl restart enforcerd"),
    "daemon-audit": _critical(
        StatusHeadline.NOT_PROTECTED,
        "enforcerd only records (enforcer=audit, --audit-only)",
        "take enforcer=audit off the kernel's command line and reboot, or start enforcerd without --audit-only",
    ),
    "policy-audit": _critical(
        StatusHeadline.NOT_PROTECTED,
        "the policy only records (mode audit)",
        "promote each rule that is ready: enforcer policy promote --all",
    ),
    "peer-unguarded": _critical(
        StatusHeadline.NOT_PROTECTED,
        "another node can write to a guarded disk unasked",
        "make that node enforce the same rules; to compare the nodes: enforcer status --cluster",
        published=False,
    ),
    "peer-moved": _critical(
        StatusHeadline.NOT_PROTECTED,
        "a node that shares disks has moved to another store",
        "move this node too; or, if that node has left these disks for good: enforcer node retire",
        published=False,
    ),
    "unguarded-here": _critical(
        StatusHeadline.NOT_PROTECTED,
        "this node can write unasked to another node's disk",
        "enforce the same rules here; to compare the nodes: enforcer status --cluster",
        published=False,
    ),
    "peer-too-old": _critical(
        StatusHeadline.AT_RISK,
        "a node that shares disks is older than 0.6.0",
        "upgrade all nodes to 0.6.0 first",
        published=False,
    ),
    "cut-failed": _critical(StatusHeadline.AT_RISK, "this node could not cut itself off", "reboot this node"),
    "unleased-use": _critical(
        StatusHeadline.AT_RISK,
        "a disk was found in use here without a lease",
        "end that use, or let the store grant its lease; to see who has it: enforcer who",
    ),
    "outdated-stack": _critical(
        StatusHeadline.AT_RISK,
        "a stack here has missed another node's writes",
        "stop it, and start it again; to see the commands on that node: enforcer status",
    ),
    "wrong-path": _critical(
        StatusHeadline.AT_RISK,
        "a path leads to another LUN than the kernel thinks",
        "correct the mapping at the storage array, or delete the path and scan again",
    ),
    "store-stopped": _critical(
        StatusHeadline.AT_RISK,
        "the store is stopped until enforcer store rebuild",
        "on one node: enforcer store rebuild",
        published=False,
    ),
    "revoker-down": _critical(
        StatusHeadline.AT_RISK,
        "the settings ask for a cut, but enforcer-revoker cannot do it",
        "systemctl status enforcer-revoker",
    ),
    "reservation-missing": _critical(
        StatusHeadline.AT_RISK, "a LUN lacks its reservation", "to see the keys at the storage array: enforcer who -v"
    ),
    "reservations-separate": _critical(
        StatusHeadline.AT_RISK,
        "this node does not see another node's reservations",
        "let the nodes reach the LUN by gateways that share their reservations, or take it out of reservation in "
        "[lost]; until then, a takeover needs a fencing",
    ),
    "disks-alike": _warning(
        StatusHeadline.AT_RISK,
        "two nodes use disks that may be one",
        'if it is one disk, end one of the two uses, then check the filesystem; if not, give it a rule in mode "off"',
    ),
    "daemon-older": _warning(
        StatusHeadline.UNKNOWN,
        "this older enforcerd does not say what it guards; try enforcer who -v",
        "systemctl restart enforcerd",
    ),
    "partly-audit": _warning(
        StatusHeadline.PARTLY,
        "the policy only records for some devices (mode audit)",
        "promote each rule that is ready: enforcer policy promote --all",
    ),
    "manager-only": FindingCode(
        Severity.INFO,
        StatusHeadline.PARTLY,
        "only the cluster manager keeps other nodes away",
        "for leases that all nodes see, choose a shared store with kind in [store]",
    ),
    "local-store": FindingCode(
        Severity.INFO,
        StatusHeadline.LOCAL_ONLY,
        "other nodes cannot see the leases of the store sqlite",
        "if other nodes see these disks, choose a shared store with kind in [store]",
    ),
    "alone": _warning(
        StatusHeadline.LOCAL_ONLY,
        "no other node has joined this cluster",
        "compare [store] with that of the other nodes, or set them up",
        published=False,
    ),
    "peers-unknown": _warning(
        StatusHeadline.HERE,
        "the store has no room for the nodes' states",
        "retire the nodes that are gone for good; to see them: enforcer node list",
        published=False,
    ),
    "peer-unknown": _warning(
        StatusHeadline.HERE,
        "another node may not enforce",
        "on that node: enforcer status",
        published=False,
    ),
    "peer-silent": _warning(
        StatusHeadline.HERE,
        "another node is silent",
        "start that node, or retire it if it is gone for good",
        published=False,
    ),
    "cut-off": _critical(
        StatusHeadline.BUT, "this node has cut itself off from its disks", "end what uses them, or reboot this node"
    ),
    "keeper-down": _critical(
        StatusHeadline.BUT, "enforcer-keeper does not run", "systemctl start enforcer-keeper", published=False
    ),
    "no-cluster": _critical(
        StatusHeadline.BUT,
        "this node joins no cluster: new uses are refused",
        "correct [store], and restart enforcer-keeper and enforcerd; "
        "or, if the other nodes have the same [store]: enforcer store confirm",
        published=False,
    ),
    "store-full": _critical(
        StatusHeadline.BUT, "the store is full: new uses are refused", "make room in the store", published=False
    ),
    "no-session": _critical(
        StatusHeadline.BUT,
        "this node has no session: new uses are refused",
        "journalctl -u enforcer-keeper",
        published=False,
    ),
    "store-unreachable": _critical(
        StatusHeadline.BUT, "the store is unreachable: new uses are refused", "enforcer doctor", published=False
    ),
    "run-full": _critical(StatusHeadline.BUT, "/run is full", "remove files from /run, or enlarge it"),
    "joining": _warning(
        StatusHeadline.BUT, "this node is still joining the cluster", "wait: it ends by itself", published=False
    ),
    "no-quorum": _critical(StatusHeadline.BUT, "the cluster manager reports no quorum", "crm_mon -1", published=False),
    "boot-fails": _critical(StatusHeadline.BUT, "the next boot may end in emergency mode", "enforcer setup --fstab"),
    "standby-not-ready": _warning(
        StatusHeadline.BUT,
        "another node could not take over a disk",
        "for the cause and its remedy, on that node: enforcer status",
        published=False,
    ),
    "cannot-take-over": _warning(
        StatusHeadline.BUT, "this node could not take over a disk", "for the cause and its remedy: enforcer status"
    ),
    "peer-name-ambiguous": _warning(
        StatusHeadline.BUT,
        "a name in Pacemaker fits two nodes",
        "give each node its own name in Pacemaker, or retire the node that is gone: enforcer node retire",
        published=False,
    ),
    "reservation-without-lun": _warning(
        StatusHeadline.BUT,
        "an entry of reservation names no LUN",
        "write its WWN in reservation in [lost] on each node, then: enforcer drain && systemctl restart enforcerd",
    ),
    "boot-starts-stack": _warning(
        StatusHeadline.BUT, "the next boot may start a shared stack", "enforcer setup --hold"
    ),
    "certificate-expires": _warning(StatusHeadline.BUT, "a certificate of the store expires soon", "renew it"),
    "boot-unmounted": _warning(StatusHeadline.BUT, "the next boot may go on without a disk", "enforcer setup --fstab"),
    "dump-needs-lease": _warning(
        StatusHeadline.BUT, "kdump's target needs a lease", "let kdump save its dumps on a local disk, or on a server"
    ),
    "endpoint-down": _warning(
        StatusHeadline.BUT,
        "an endpoint of etcd does not answer",
        "start that member, or correct endpoints in [store], then: systemctl reload enforcerd",
        published=False,
    ),
    "cluster-changed": _warning(
        StatusHeadline.BUT,
        "the settings name another cluster",
        "correct [store] and reload; if the change is meant: enforcer store confirm",
    ),
    "store-single-path": _warning(
        StatusHeadline.BUT,
        "the session depends on one path to the store's disk",
        "move this node's work away, set device in [store] to the map's /dev/disk/by-id/dm-uuid-* link, "
        "then: enforcer store confirm && systemctl reboot",
    ),
    "files-differ": _warning(
        StatusHeadline.BUT, "the files differ from what is in force", "systemctl reload enforcerd"
    ),
    "ttl-pending": _warning(
        StatusHeadline.BUT,
        "the session keeps its old ttl",
        "move this node's work away, then: enforcer store new-session",
    ),
    "restart-pending": _warning(
        StatusHeadline.BUT,
        "a changed setting is not in force yet",
        "to see what applies it, on that node: enforcer status",
    ),
    "no-takeover": _warning(
        StatusHeadline.BUT,
        "a disk lacks automatic takeover until its next mount",
        "when it suits you, unmount it and mount it again; to see its use: enforcer who",
    ),
    "lun-not-reserved": _warning(
        StatusHeadline.BUT,
        "a leased LUN is not among those to reserve",
        "add it to reservation in [lost] on each node, then: enforcer drain && systemctl restart enforcerd",
    ),
    "peer-without-agent": _warning(
        StatusHeadline.BUT,
        "another node has no fence agent",
        "add a table for it below [fencing], then: systemctl restart enforcerd",
        published=False,
    ),
    "uses-untold": _warning(
        StatusHeadline.BUT, "other nodes are not told of all unguarded uses", f"add rules for these disks, {_RELOAD}"
    ),
    "resource-disk-unguarded": _warning(
        StatusHeadline.BUT, "a disk of a Pacemaker resource has no rule", f"add a rule for it, {_RELOAD}"
    ),
    "lun-without-rule": _warning(StatusHeadline.BUT, "a shared LUN has no rule", f"add a rule for it, {_RELOAD}"),
    "group-disk-unguarded": _warning(
        StatusHeadline.BUT, "a disk of a guarded volume group has no rule", f"add it to the group's rule, {_RELOAD}"
    ),
    "rule-without-disk": _warning(
        StatusHeadline.BUT, "a rule names a LUN that no node sees", f"correct the name, or remove it, {_RELOAD}"
    ),
    "lease-kept": _warning(StatusHeadline.BUT, "a lease is kept without a use", "to see what holds it: enforcer who"),
    "reservation-left": _warning(StatusHeadline.BUT, "a reservation is left without a use", "enforcer who -v"),
    "audit-log-loses": _warning(StatusHeadline.BUT, "the audit log loses records", "make room for the log"),
    "gate-unlocked": _warning(StatusHeadline.BUT, "the gate is unlocked", "wait: it locks itself again"),
    "gate-unpinned": _warning(
        StatusHeadline.BUT,
        "the gate is not pinned, and ends with enforcerd",
        "mount bpffs if it is gone, and start enforcerd without --no-pin",
    ),
    "protection-gap": _warning(
        StatusHeadline.BUT, "this kernel cannot shield all of the gate from root", "enforcer doctor"
    ),
    "peer-shut-down": FindingCode(
        Severity.INFO,
        StatusHeadline.BUT,
        "another node has just shut down",
        "wait for it, or start it",
        published=False,
    ),
    "disk-nameless": FindingCode(
        Severity.INFO,
        StatusHeadline.BUT,
        "a disk has neither an identity nor a UUID",
        'if nodes share it, give it a serial number or a name in [disks]; if not, give it a rule in mode "off"',
    ),
}
NEVER_ACCEPTED = "two-writers"
#: Their subject is a node.
BETWEEN_NODES = (
    "peer-unguarded",
    "peer-moved",
    "peer-too-old",
    "unguarded-here",
    "peer-unknown",
    "peer-silent",
    "peer-shut-down",
)
_RANKS = {code: rank for rank, code in enumerate(CODES)}


@dataclass(frozen=True, slots=True)
class Finding:
    """One thing that needs attention.

    ``subject`` is the node, disk, rule or setting; "" for this node as a whole.
    """

    code: str
    severity: Severity
    subject: str
    message: str
    remedy: str
    accepted: bool = False
    disks: tuple[str, ...] = ()  # that another node, or this one, may write to unasked
    fixed_by_rebuild: bool = False  # the hold and an unasked rebuild of the initramfs fix it; only the daemon knows

    def as_json(self) -> dict[str, object]:
        return {
            "code": self.code,
            "severity": self.severity.value,
            "subject": self.subject,
            "message": self.message,
            "remedy": self.remedy,
            "accepted": self.accepted,
            **({"disks": list(self.disks[:_MAX_DISKS])} if self.disks else {}),
            **({"more_disks": more} if (more := len(self.disks) - _MAX_DISKS) > 0 else {}),
        }


def finding(code: str, subject: str = "", message: str = "", remedy: str = "", disks: Iterable[str] = ()) -> Finding:
    """Make a finding. The table of codes gives what is left out."""
    known = CODES[code]
    return Finding(code, known.severity, subject, message or known.clause, remedy or known.remedy, disks=tuple(disks))


def rank(code: str) -> int:
    """Return a code's position by urgency. Those of a later version come last."""
    return _RANKS.get(code, len(_RANKS))


def rank_findings(found: Iterable[Finding], accept: Sequence[str] = ()) -> list[Finding]:
    """Sort findings, and mark those that an entry of ``accept`` names, as CODE or CODE:SUBJECT."""
    masks: dict[str, list[str]] = {}
    for code, colon, subject in (entry.partition(":") for entry in accept):
        masks.setdefault(code.strip(), []).append(subject.strip() if colon else "*")
    marked = (
        replace(each, accepted=True) if any(fnmatchcase(each.subject, x) for x in masks.get(each.code, ())) else each
        for each in found
    )
    return sorted(marked, key=lambda each: (rank(each.code), each.accepted))


def worst_severity(found: Iterable[Finding]) -> Severity | None:
    """Find the highest severity that needs attention. Accepted findings and mere information need none."""
    severities = {each.severity for each in found if not each.accepted}
    return next((each for each in (Severity.CRITICAL, Severity.WARNING) if each in severities), None)


def format_names(names: Sequence[str], limit: int = 3) -> str:
    """Join the first few names, and count the others."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")
