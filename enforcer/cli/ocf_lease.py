# SPDX-License-Identifier: GPL-2.0-or-later
"""The Pacemaker resource agent ``ocf:enforcer:lease``, whose resource is a named lease.

What must not run without the lease is ordered after it.

The rules for agents are those of the Open Cluster Framework, resource agent API 1.1: the action is the only argument,
parameters are in the environment, and the exit status has a meaning. Pacemaker shows what follows ``ocf-exit-reason:``.
"""

from __future__ import annotations

import os
import sys
import time
from enum import IntEnum

from enforcer.client import SOCKET, Client, ClientError
from enforcer.frontend.paths import control_socket
from enforcer.model.lease_names import resource_of
from enforcer.util.errors import UsageError

NAME, TIMEOUT_MS = "OCF_RESKEY_name", "OCF_RESKEY_CRM_meta_timeout"  # in the environment
ANSWER_MARGIN_S = 3.0  # of the time limit, for the answer
RETRY_DELAY_S = 1.0
META = """<?xml version="1.0"?>
<resource-agent name="lease" version="1.0">
<version>1.1</version>
<longdesc lang="en">
Holds a lease of mount-enforcer while it is started. Only one node has the lease, also if the cluster is in parts.
Order what must not run twice after it, and keep both on one node.
</longdesc>
<shortdesc lang="en">Holds a lease of mount-enforcer</shortdesc>
<parameters>
<parameter name="name" unique-group="name" required="1">
<longdesc lang="en">The name of the lease, as "enforcer lease list" shows it.</longdesc>
<shortdesc lang="en">Name of the lease</shortdesc>
<content type="string"/>
</parameter>
</parameters>
<actions>
<action name="start" timeout="60s"/>
<action name="stop" timeout="60s"/>
<action name="monitor" timeout="20s" interval="10s" depth="0"/>
<action name="validate-all" timeout="20s"/>
<action name="meta-data" timeout="5s"/>
</actions>
</resource-agent>
"""


class OcfStatus(IntEnum):
    """The exit statuses of an OCF agent."""

    SUCCESS = 0
    ERR_GENERIC = 1
    ERR_UNIMPLEMENTED = 3
    ERR_PERM = 4
    ERR_CONFIGURED = 6
    NOT_RUNNING = 7


# Of the daemon's refusals.
_STATUS_BY_EXIT_CODE = {2: OcfStatus.ERR_CONFIGURED, 4: OcfStatus.ERR_PERM, 6: OcfStatus.ERR_CONFIGURED}


class LeaseAgent:
    """One call of the agent. ``name`` is the lease's, and ``end_s`` a deadline on the monotonic clock."""

    def __init__(self, name: str, end_s: float, socket: str = SOCKET) -> None:
        self._name, self._end_s, self._client = name, end_s, Client(socket)

    def start(self) -> OcfStatus:
        """Acquire the lease, waiting until the deadline: Pacemaker may have just stopped its holder."""
        if not self._is_held():
            self._client.lease(self._name, wait=max(0.0, self._end_s - time.monotonic()), stay=True)
        return OcfStatus.SUCCESS

    def stop(self) -> OcfStatus:
        """Release the lease. If that fails, so does the stop, because no other node could start."""
        if self._is_held():
            self._client.ask("lease-release", name=self._name)
        return OcfStatus.SUCCESS

    def monitor(self) -> OcfStatus:
        """Report if this node holds the lease, by its own knowledge. A short store outage ends none."""
        return OcfStatus.SUCCESS if self._is_held() else OcfStatus.NOT_RUNNING

    def _is_held(self) -> bool:
        """Ask the daemon if it holds the lease, retrying while it restarts. Raises ClientError."""
        while True:
            try:
                return self._name in self._client.ask("lease-list", timeout=5.0)["held"]
            except ClientError:
                if time.monotonic() + RETRY_DELAY_S > self._end_s:
                    raise
            time.sleep(RETRY_DELAY_S)


def main() -> int:
    """Run the action that the only argument names."""
    action, name = (sys.argv[1:] or ["usage"])[0], os.environ.get(NAME, "")
    if action == "meta-data":
        sys.stdout.write(META)
        return OcfStatus.SUCCESS
    limit_s = float(os.environ.get(TIMEOUT_MS, "20000")) / 1000
    agent = LeaseAgent(name, time.monotonic() + max(0.0, limit_s - ANSWER_MARGIN_S), control_socket())
    actions = {"start": agent.start, "stop": agent.stop, "monitor": agent.monitor, "status": agent.monitor}
    if action != "validate-all" and action not in actions:
        return _report_failure(
            f"{action} is none of start, stop, monitor, validate-all and meta-data", OcfStatus.ERR_UNIMPLEMENTED
        )
    try:
        resource_of(name)
        return actions[action]() if action in actions else OcfStatus.SUCCESS
    except UsageError as error:
        return _report_failure(str(error), OcfStatus.ERR_CONFIGURED)
    except ClientError as error:
        return _report_failure(str(error), _STATUS_BY_EXIT_CODE.get(error.code, OcfStatus.ERR_GENERIC))


def _report_failure(why: str, status: OcfStatus) -> OcfStatus:
    sys.stderr.write(f"ocf-exit-reason:{why}\n")
    return status


if __name__ == "__main__":
    sys.exit(main())
