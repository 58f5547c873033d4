# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks o2cb, the in-kernel stack of ocfs2, through configfs, sysfs and debugfs.

That a cluster is registered is worth little, for nothing runs yet: the heartbeat begins with the first mount. From then
on the kernel says who writes heartbeats and to whom there is a connection. A node that beats and cannot be reached is
what fencing in o2cb is about (o2quo_make_decision(), fs/ocfs2/cluster/quorum.c): until one of both has reset itself,
nothing new begins. Before the first mount a lost node is the affair of the mount itself.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from enforcer.cluster.filesystems.stacks import TIMEOUT_S, ClusterStackState
from enforcer.model.request_clock import remaining_s, wait_s

TRIES, RETRY_S = 10, 0.25  # who has just begun to beat is connected a moment later
_STATUS_COMMAND = "o2cb cluster-status"


class O2cb:
    """The o2cb cluster of this node. ``root``: where /sys is."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root

    async def state(self, cluster: str) -> ClusterStackState:
        """Return the state of o2cb for a filesystem of that cluster, retrying a transient problem."""
        state = ClusterStackState("o2cb did not answer in time", _STATUS_COMMAND)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s(TIMEOUT_S)):
                for _ in range(max(TRIES, int(remaining_s() / RETRY_S))):
                    state = await asyncio.to_thread(self.read_state, cluster)
                    if not state.is_transient:
                        break
                    await asyncio.sleep(RETRY_S)
        return state

    def read_state(self, cluster: str) -> ClusterStackState:
        """Read the state once, with a dozen small reads."""
        try:
            return self._read_state(cluster)
        except (OSError, ValueError) as error:
            return ClusterStackState(f"cannot read the state of o2cb: {error}", _STATUS_COMMAND)

    def _read_state(self, cluster: str) -> ClusterStackState:
        stack = self._read("sys/fs/ocfs2/cluster_stack")
        if stack != "o2cb":
            message = f"the cluster stack here is {stack!r}, not o2cb" if stack else "the o2cb stack is not loaded here"
            return ClusterStackState(message, "modprobe ocfs2_stack_o2cb")
        clusters = self._root / "sys/kernel/config/cluster"
        names = sorted(each.name for each in clusters.iterdir()) if clusters.is_dir() else []
        if not names:
            return ClusterStackState("no o2cb cluster is online here", f"o2cb register-cluster {cluster or 'NAME'}")
        if cluster and cluster not in names:
            return ClusterStackState(
                f"the o2cb cluster here is {names[0]!r}, and the filesystem is of {cluster!r}", _STATUS_COMMAND
            )
        place = clusters / (cluster or names[0])
        nodes = {int((node / "num").read_text()): (node / "local").read_text() for node in (place / "node").iterdir()}
        own = [number for number, local in nodes.items() if local.strip() == "1"]
        if len(own) != 1:
            return ClusterStackState("no node of the o2cb cluster is this one", "see /etc/ocfs2/cluster.conf")
        if not any(path.read_bytes().strip() for path in (place / "heartbeat").glob("*/dev")):
            return ClusterStackState()  # none, or one that mount.ocfs2 is just making: it has no device yet
        alive = self._numbers("sys/kernel/debug/o2hb/livenodes")
        unreached = alive - self._numbers("sys/kernel/debug/o2net/connected_nodes") - set(own)
        if own[0] not in alive:
            return ClusterStackState(
                "this node's own heartbeat does not arrive", "see the kernel's log for o2hb", is_transient=True
            )
        if unreached:
            why = f"node {min(unreached)} has a heartbeat but cannot be reached"
            return ClusterStackState(why, "see the kernel's log for o2net", is_transient=True)
        return ClusterStackState()

    def _read(self, path: str) -> str:
        with suppress(FileNotFoundError):
            return os.fsdecode((self._root / path).read_bytes().strip())
        return ""

    def _numbers(self, path: str) -> set[int]:
        """Read the node numbers in a file of debugfs.

        Raises OSError if debugfs is not mounted: what cannot be seen does not count as healthy.
        """
        return {int(word) for word in (self._root / path).read_text().split()}
