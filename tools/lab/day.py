# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.lab.day``: records a day of two nodes, played in a few minutes, into docs/day.

The manual's pictures are made from it: both audit logs, the policy, the first refused command with its errors, and
what the daemon of node-1 said while a lease was stranded and a caller waited.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

from tools.lab import pace
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story

DAY = CHECKOUT / "docs/day"
LOG = "/var/log/enforcer/audit.jsonl"
RESTART = "kill $(cat /run/enforcer/enforcerd.lock); flock /run/enforcer/enforcerd.lock true"


def record(cluster: Cluster, place: Path) -> None:
    """Raises CommandFailed, TooLate, LostVM."""
    one, two = cluster.nodes

    def do(node: Node, command: str, *, refused: bool = False) -> str:
        """Return the command and its errors."""
        disks = {name: node.device(getattr(cluster, name)) for name in ("disk", "ext4", "xfs", "forgotten")}
        command = command.format_map(disks)
        done = node.run(("! " if refused else "") + command, check=True)
        time.sleep(2)
        return f"{command}\n{done.err}"

    for node in cluster.nodes:
        do(node, "mkdir -p /srv/db /srv/web /srv/mail /srv/logs")
    do(one, "mount -t ext4 {disk}1 /srv/db && mount -t ext4 {ext4} /srv/web")
    do(two, "mount -t ext4 {disk}2 /srv/logs && mount -t xfs {xfs} /srv/mail")
    (place / "refused.txt").write_text(do(two, "mount -t ext4 {disk}1 /srv/db", refused=True))
    do(two, "mkfs.ext4 -qF {disk}1", refused=True)
    do(two, "dd if=/dev/null of={forgotten}", refused=True)
    do(two, "dd if=/dev/null of={ext4} conv=notrunc")  # its rule only records
    do(two, "mount -t 9p -o trans=virtio export /mnt || true")
    do(two, f"dd if=/dev/null of={two.device(cluster.private)}")
    do(two, "umount /srv/logs /srv/mail")
    do(one, "umount /srv/db")
    cluster.wait_free(one, one.device(cluster.disk) + "1")
    do(two, "mount -t ext4 {disk}1 /srv/db")
    do(one, RESTART)
    cluster.ready(one, daemon=cluster.start_daemon(one))
    do(one, "mount -t ext4 {disk}1 /srv/db", refused=True)
    (place / "node-2.jsonl").write_bytes(two.get(LOG))
    two.power_off()
    Story(cluster, print).wait_stranded("node-2")
    pace.until(60, lambda: cluster.ask(one, "status")["stranded"], "no round has seen it")  # for the finding
    waits = one.spawn(f"mount -t ext4 {one.device(cluster.disk)}1 /srv/db")
    status = pace.until(30, lambda: (said := cluster.ask(one, "status"))["waiting"] and said, "nobody waits")
    replies = json.dumps({"status": status, "who": cluster.ask(one, "who")})
    # The guests mount the checkout at the path that it has on the host.
    (place / "replies.json").write_text(replies.replace(str(CHECKOUT), "/srv/checkout") + "\n")
    waits.wait()
    cluster.ask(one, "fence-confirm", node="node-2", boot_id=two.boot_id)
    time.sleep(3)
    do(one, "mount -t ext4 {disk}1 /srv/db && sleep 8")
    do(one, "umount /srv/web /srv/db")
    for device in (one.device(cluster.ext4), one.device(cluster.disk) + "1"):
        cluster.wait_free(one, device)
    (place / "node-1.jsonl").write_bytes(one.get(LOG))


def main() -> int:
    """Returns the exit code."""
    with Cluster(policy=(DAY / "10-site.toml").read_text()) as cluster:
        record(cluster, DAY)
    return 0


if __name__ == "__main__":
    sys.exit(main())
