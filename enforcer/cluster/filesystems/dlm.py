# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks dlm_controld, the stack of gfs2 and of ocfs2 with Pacemaker, by ``dlm_tool`` and configfs.

Quorum alone is not enough. With two nodes both sides of a cut cable are quorate; what keeps them apart is that a node
which failed is fenced before its locks go to others. So a node that failed and was not fenced since denies, fencing
under way denies, and fencing switched off denies always: then each side replays the other's live journal. A node that
left in order (``X`` without a failure) is no objection.

That a failed node is a member again (``M``) says nothing: it is one as soon as it is in the process group, with the
lock spaces of before or without (confchg_cb_daemon()). It needs fencing until a fencing has succeeded
(receive_fence_result()) or it has come back clean (daemon_fence_work(), is_clean_daemon_member()), which one that still
has state is never taken for (receive_protocol(), "stateful merge"); with two nodes that one may stay as long as fencing
fails. What ends the need sets ``fence`` to now; while it lasts there is a line ``fence N`` and ``fence`` is 0. So
``fail`` later than ``fence`` denies for members too. All of it in dlm_controld/daemon_cpg.c, read in dlm 4.1.

Between the loss of a peer and corosync's token time-out nothing of that can be seen by anybody; the lock manager grants
no lock of the lost node's in that time.

Formats: print_daemon() and format_daemon_node() in dlm_controld/lib.c, which dlm_tool is linked with; ``fail`` and
``fence`` are seconds of the monotonic clock. ``dump_config`` prints each setting with where it comes from.
"""

from __future__ import annotations

import os
import re
from collections.abc import Awaitable, Callable
from pathlib import Path

from enforcer.cluster.filesystems.stacks import TIMEOUT_S, ClusterStackState
from enforcer.linux.processes import run_async
from enforcer.model.request_clock import wait_s
from enforcer.util.escape import for_terminal

TOOL = "/usr/sbin/dlm_tool"
MAX_BYTES = 1 << 16
CLUSTER_NAME = Path("/sys/kernel/config/dlm/cluster/cluster_name")  # set by dlm_controld, fs/dlm/config.c

_CLUSTER = re.compile(r"cluster nodeid (\d+) quorate ([01]) ring seq (\d+) (\d+)")
_DAEMON = re.compile(r"daemon now \d+ fence_pid (-?\d+)")
_NODE = re.compile(r"node (\d+) ([MX]) add \d+ rem \d+ fail (\d+) fence (\d+) at \d+ \d+")
_STATUS_COMMAND = "dlm_tool status"

RunDlmTool = Callable[[str], Awaitable[str]]


async def run_tool(verb: str) -> str:
    """Run ``dlm_tool VERB``, and return its output.

    Raises OSError, TimeoutError; ValueError if it fails or never stops printing.
    """
    code, text = await run_async.run((TOOL, verb), wait_s(TIMEOUT_S), keep=MAX_BYTES, most=MAX_BYTES, own_session=True)
    if code:
        raise ValueError(f"it ended with {code}")
    return text.decode("utf-8", "replace")


class Dlm:
    """The dlm_controld of this node."""

    def __init__(self, run: RunDlmTool = run_tool, cluster_name: Path = CLUSTER_NAME) -> None:
        self._run, self._cluster_name = run, cluster_name

    async def state(self, cluster: str) -> ClusterStackState:
        """Return the state of dlm for a filesystem of that cluster."""
        try:
            name = os.fsdecode(self._cluster_name.read_bytes().strip())
        except OSError:
            return ClusterStackState("dlm_controld does not run here", "systemctl start dlm")
        if cluster and name != cluster:
            message = f"this node's cluster is {for_terminal(name)!r}, and the filesystem is of {cluster!r}"
            return ClusterStackState(message, "tunegfs2 -o locktable=CLUSTER:NAME, where it is mounted nowhere")
        try:
            return (
                status_problem(await self._run("status"))
                or config_problem(await self._run("dump_config"))
                or ClusterStackState()
            )
        except TimeoutError:
            return ClusterStackState("dlm_controld did not answer in time", "systemctl status dlm")
        except (OSError, ValueError) as error:
            message = os.strerror(error.errno) if isinstance(error, OSError) and error.errno else str(error)
            return ClusterStackState(f"dlm_tool gave no usable output: {message}", _STATUS_COMMAND)


def status_problem(text: str) -> ClusterStackState | None:
    """Return the problem that the output of ``dlm_tool status`` shows; None if there is none."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    if not lines or not lines[0].startswith("cluster "):
        return ClusterStackState("dlm_controld does not answer", "systemctl status dlm")
    cluster = _CLUSTER.fullmatch(lines[0])
    if cluster is None:
        return ClusterStackState(f"cannot parse the output of dlm_tool: {for_terminal(lines[0])!r}", _STATUS_COMMAND)
    own, quorate, seen, ring = cluster.groups()
    if quorate != "1":
        return ClusterStackState("this node's side of the cluster has no quorum", "corosync-quorumtool -s")
    if seen != ring:
        return ClusterStackState("the cluster's membership is just changing", _STATUS_COMMAND)
    members = set[str]()
    for line in lines[1:]:
        daemon, node = _DAEMON.fullmatch(line), _NODE.fullmatch(line)
        if line.startswith("fence ") or (daemon is not None and daemon[1] != "0"):
            return ClusterStackState("a node of the cluster is being fenced", _STATUS_COMMAND)
        if node is not None:
            number, member, failed, fenced = node.groups()
            if int(failed) > int(fenced):
                return ClusterStackState(
                    f"node {number} failed and was not fenced since", f"dlm_tool fence_ack {number}"
                )
            members |= {number} if member == "M" else set()
        elif daemon is None:
            return ClusterStackState(f"dlm_controld is not ready: {for_terminal(line)!r}", _STATUS_COMMAND)
    return (
        None if own in members else ClusterStackState("this node is not a member of its own cluster", _STATUS_COMMAND)
    )


def config_problem(text: str) -> ClusterStackState | None:
    """Return the problem that the output of ``dlm_tool dump_config`` shows, or None."""
    set_to = {name: value.split()[:1] for name, _, value in (line.partition("=") for line in text.splitlines())}
    if set_to.get("enable_fencing") == ["1"]:
        return None
    if set_to.get("enable_fencing") == ["0"]:
        why = "fencing is off in dlm_controld: a node that is cut off would keep writing"
        return ClusterStackState(why, "enable_fencing=1 in /etc/dlm/dlm.conf")
    return ClusterStackState("dlm_controld does not say whether it fences", "dlm_tool dump_config")
