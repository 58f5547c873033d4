# SPDX-License-Identifier: GPL-2.0-or-later
"""Findings of every code, with the messages that a node gives them, and the first lines of ``enforcer status``."""

from __future__ import annotations

from enforcer.cli.views import headline
from enforcer.health import own, peers, standby
from enforcer.model.findings import Finding, finding
from enforcer.model.node_state import GuardLevel, LunGuard, NodeState
from enforcer.model.obstacles import Obstacle, ObstacleCause

LUN = "wwn-0x5000c50015ea71ac"
WELL = {
    "enforcing": True,
    "mode": "enforce",
    "guarded": {"enforce": 3},
    "store": {"kind": "etcd", "reachable": True},
    "keeper": {"alive": True},
}
SQLITE = {"kind": "sqlite", "reachable": True}
OBSTACLE = Obstacle(LUN, "node-1", ObstacleCause.POLICY, "on node-2, rule keep-off refuses it", use="/srv/db")
# Each changes the status of a node that is well.
FAULTS = (
    {"enforcing": False},
    {"mode": "audit"},
    {"guarded": {}},
    {"guarded": {"audit": 2}},
    {"guarded": {"enforce": 1, "audit": 2}},
    {"store": SQLITE},
    {"store": SQLITE, "cluster": {"view": "pacemaker", "quorum": "lost"}},
    {
        "store": {
            "kind": "etcd",
            "stopped": True,
            "detail": "the lease store is stopped: an administrator wants it rebuilt",
        }
    },
    {"store": {"kind": "etcd", "detail": "it has no quorum now (1 of 3 members has no leader)"}},
    {"store": {"kind": "sanlock", "reachable": True, "single_path": "sdb"}},
    {"keeper_down": True},
    {"keeper": {}},
    {"lost": {"failed": "sdb could not be cut", "revoker": "enforcer-revoker is not running", "cut": ["sdb"]}},
    {"files": {"policy_differs": True}},
    {"files": {"mistakes": ["/etc/enforcer/enforcer.toml"]}},
    {"pending": [{"granted_s": 30, "wanted_s": 20}, {"setting": "node.name"}, {"setting": "lost.cut"}]},
    {"stranded": [{"node": "node-2", "resources": [LUN]}, {"node": "node-3", "resources": [LUN], "reserved": True}]},
    {"untold_uses": [LUN]},
    {"kept": [{"resource": LUN, "why": "sda could not be written back"}]},
    {"no_takeover": [{"resource": LUN, "next": "cut"}]},
    {"missed_keys": [{"node": "node-2", "luns": [LUN]}]},
    {"unguarded_group_disks": [{"disk": LUN, "group": "data", "rule": "db"}]},
    {"obstacles": [OBSTACLE._asdict()]},
    {"kernel": {"unlocked_s": 280, "pinned": False}},
)
# Only a running daemon words these.
WORDED = (
    ("two-writers", f"IN USE ON TWO NODES: the system of node-2 lives on {LUN}, and it is leased here"),
    ("taken-over", f"{LUN}: its lease was taken over, so its uses here are stopped"),
    (
        "leftover-stopped",
        "sdb has outlived the stop of fs_db, and Pacemaker leaves this node, so it is synced and shut down",
    ),
    ("disks-alike", "vdb is in use here, and so is a disk with the same content on node-2"),
    ("disk-nameless", "vdb has neither an identity nor a UUID, so it is open, even if another node has it too"),
    (
        "lun-not-reserved",
        f"{LUN} is leased, but reservation in [lost] does not name it, so no node can evict its dead holder",
    ),
    ("unleased-use", "sda1 is mounted at /srv/db here, and the lease store did not answer"),
    ("outdated-stack", "md0 is outdated: it ran here without a lease while node-1 had one"),
    ("wrong-path", f"sdb: the array has put wwn-0x5000c50015ea71ad behind sdb, which this node knows as {LUN}"),
    (
        "reservation-missing",
        f"{LUN}: no reservation is used: node-2 uses {LUN} without a lease, and a reservation would stop its writes",
    ),
    ("alone", "this node guards disks, but it is alone in the cluster prod"),
    ("peers-unknown", "the store has no room for the state of this node, so its peers are not known for sure"),
    ("peer-shut-down", "node-2 has shut down cleanly, less than 15 minutes ago"),
    ("peer-moved", f"node-2 has moved to another lease store, and may use {LUN} there"),
    ("peer-too-old", f"node-2 runs version 0.5.0, so no new lease is granted for {LUN}"),
    ("no-cluster", 'the settings name the cluster "prod" in etcd, but this node joins no cluster'),
    (
        "cluster-changed",
        'the settings name the cluster "prod" in etcd, but this node stays in the cluster "test" in etcd',
    ),
    (
        "joining",
        "this node has just reached the lease store, and waits up to 30 s for node-2 "
        "to confirm that it is not a restored copy",
    ),
    (
        "boot-fails",
        "/etc/fstab:7 uses /srv/db without waiting for the lease store: the next boot may end in emergency mode",
    ),
    (
        "boot-unmounted",
        "/etc/fstab:7 uses /srv/db without waiting for the lease store: the next boot may go on without it",
    ),
    ("boot-unmounted", "cannot check the next boot: /etc/crypttab: Permission denied"),
    ("boot-starts-stack", "at the next boot, udev may start md0, and write to it while another node does"),
    ("certificate-expires", "the certificate /etc/enforcer/node.crt expires on 2027-02-01 12:00 UTC"),
    ("dump-needs-lease", "kdump saves its dumps in /var/crash, which needs a lease, and the crash kernel gets none"),
    ("endpoint-down", "https://etcd-2:2379 has not answered since 2027-01-02 01:57 UTC: Connection refused"),
    (
        "resource-disk-unguarded",
        f"{LUN} (sdb) has no rule, but Pacemaker uses it for db: any node can write to it unasked",
    ),
    ("lun-without-rule", f"{LUN} has no rule, and node-2 can see it too: uses are refused"),
    (
        "reservation-without-lun",
        f"reservation in [lost] has mpatha, which reserves nothing, because it is no WWN; on this node it means {LUN}",
    ),
    ("peer-name-ambiguous", "in Pacemaker, the name db fits node-1 and node-2, so a fencing of it frees no lease"),
    ("store-full", "etcd's database is full, so no node gets a new lease"),
    ("rule-without-disk", f"10-site.toml:4: rule db names {LUN}, which no node sees"),
    (
        "reservation-left",
        f"{LUN}: this node's reservation stays and shuts other machines out, because the storage keeps it",
    ),
    (
        "run-full",
        "/run/enforcer has no room (its filesystem is full): "
        "new leases may promise no takeover, and a daemon may not restart",
    ),
    ("audit-log-loses", "the audit log loses records: No space left on device"),
    ("protection-gap", "the upcall mount is not protected from umount: the kernel lacks STATX_MNT_ID_UNIQUE"),
)


def _peer(node: str, guard: GuardLevel, *, live: bool = True) -> peers.PeerNode:
    return peers.PeerNode(node, live, luns=frozenset({LUN}), state=NodeState("", guards={LUN: LunGuard(guard)}))


def findings() -> list[Finding]:
    guards, records = _peer("node-1", GuardLevel.ENFORCE), _peer("node-2", GuardLevel.AUDIT)
    others = [records, _peer("node-3", GuardLevel.ENFORCE, live=False), peers.PeerNode("node-4", live=True)]
    return [
        *(each for fault in FAULTS for each in own.node_findings(WELL | fault)),
        *peers.findings_for_node(guards, others),
        *peers.findings_for_node(records, [guards]),
        *standby.holder_findings([("node-2", [OBSTACLE])], WELL, []),
        *peers.missing_agent_findings([records], ["node-1"]),
        *(finding(code, message=message) for code, message in WORDED),
    ]


def first_line(*found: Finding, status=WELL) -> str:
    return str(headline.node_headline({**status, "findings": [each.as_json() for each in found]}))
