# SPDX-License-Identifier: GPL-2.0-or-later
"""A real etcd beside the nodes of a cluster of the lab, in the network that only they have."""

from __future__ import annotations

import subprocess
import sys
import time
from types import TracebackType

from lab_pacemaker import Lab, Node, Watch, wait_for
from lab_pacemaker_node import run
from lease_node import TTL_S

from enforcer.daemon.fencing.manager_fencings import EVERY_S, SETTLE_S

ADDRESS = "10.77.0.100"
URL = f"http://{ADDRESS}:2379"
PEER = "unix://etcd:0"
STORE = f"""[store]
kind = "etcd"
cluster = "lab"
endpoints = ["{URL}"]
ttl = "{TTL_S}s"
renew = "2s"
"""


class Leases:
    """LUNs that nodes want. Use as a context manager."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self._watches = lab, list[Watch]()

    def __enter__(self) -> Leases:
        inside = ("nsenter", "-t", str(self.lab.switch.pid), "-n")
        run(*inside, "ip", "link", "set", "lo", "up")
        # Otherwise the bridge has the address of one of its ports, and etcd is out of reach when that node dies.
        run(*inside, "ip", "link", "set", "br0", "address", "02:00:00:00:77:64")
        run(*inside, "ip", "addr", "add", f"{ADDRESS}/24", "dev", "br0")
        command = ["setpriv", "--pdeathsig", "KILL", *inside, "etcd", "--name=lab", "--data-dir=etcd-data"]
        command += [f"--listen-client-urls={URL}", f"--advertise-client-urls={URL}", "--log-level=error"]
        command += [
            f"--listen-peer-urls={PEER}",
            f"--initial-advertise-peer-urls={PEER}",
            f"--initial-cluster=lab={PEER}",
        ]
        self._server = subprocess.Popen(
            command, cwd=self.lab.place, stdin=subprocess.DEVNULL, stdout=self.lab.log, stderr=self.lab.log
        )
        look = f"import urllib.request; urllib.request.urlopen('{URL}/health', timeout=1)"
        health = (*inside, sys.executable, "-I", "-c", look)
        try:
            wait_for("etcd", lambda: subprocess.run(health, capture_output=True).returncode == 0, 60)
        except BaseException:
            self._server.kill()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.end()
        self._server.kill()
        self._server.wait()

    def wanted_by(self, node: Node, lun: str, once_there: str = "/") -> Watch:
        """The node wants this LUN once it has that file, and says "granted" or why it does not get it."""
        self._watches.append(Watch(node, (*self.lab.python("lease_node.py"), "want", URL, lun, once_there)))
        return self._watches[-1]

    def settle(self) -> None:
        """Until every node has heard the cluster manager for so long that it believes what is new."""
        time.sleep(SETTLE_S + 2 * EVERY_S)

    def pass_by(self) -> None:
        """Until the session of a node that is silent has ended, and the others have looked for fencings since."""
        time.sleep(TTL_S + EVERY_S)

    def confirm(self, node: str, boot_id: str) -> None:
        """An administrator answers for it that this boot is over."""
        self.lab.nodes[-1].run("env", *self.lab.python("lease_node.py"), "confirm", URL, node, boot_id)

    def end(self) -> None:
        """Nobody wants it any more. Who had it keeps it, as far as the store knows."""
        for watch in self._watches:
            watch.close()
        self._watches.clear()
