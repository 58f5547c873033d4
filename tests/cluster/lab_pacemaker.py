# SPDX-License-Identifier: GPL-2.0-or-later
"""A real corosync and pacemaker cluster on one machine.

Each node is a set of namespaces: network, mounts, processes, host name, IPC. libqb's sockets are abstract ones, so the
network namespace keeps the nodes' daemons apart; private tmpfs lie over their directories. A node dies when the first
process of its process namespace does, with everything in it: that is what the power switch does, and what clearing up
is. All of it hangs on the process that made it, so that nothing outlives a test run that was killed.

A fence agent of its own asks the power switch over a unix socket; the test says what the switch answers.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import threading
import time
import xml.etree.ElementTree as ElementTree
from collections.abc import Iterator
from pathlib import Path

from lab_pacemaker_files import LEVEL, POWER_AGENT, STORAGE, STORAGE_AGENT, Files
from lab_pacemaker_node import HERE, PYTHON, ROOT, LabError, Node, Space, Watch, run, wait_for

__all__ = ["Lab", "LabError", "Node", "Watch", "loop_device", "wait_for"]
POWER = "power.sock"


class PowerSwitch:
    """What the fence agents ask: the power switch, and the one that cuts nodes off their storage only.

    ``broken``: the power switch says no and does nothing; ``hold_s``: how long it takes; ``asked``: the nodes that it
    was to switch off; ``storage``: what was to be done with the storage of whom, as in ``("off", "ha1")``.
    """

    def __init__(self, lab: Lab, path: Path) -> None:
        self.lab, self.broken, self.hold_s, self.asked = lab, False, 0.0, list[str]()
        self.storage = list[tuple[str, str]]()
        self._server = socket.socket(socket.AF_UNIX)
        path.unlink(missing_ok=True)
        self._server.bind(str(path))
        self._server.listen()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            try:
                peer, _ = self._server.accept()
            except OSError:
                return
            with contextlib.suppress(OSError), peer, peer.makefile() as lines:
                agent, action, name = lines.readline().split()
                done = self._power(name) if agent == POWER_AGENT else True
                if agent == STORAGE_AGENT:
                    self.storage.append((action, name))
                peer.sendall(b"ok\n" if done else b"no\n")

    def _power(self, name: str) -> bool:
        """Switch a node off. It is not on again until the test boots it."""
        self.asked.append(name)
        time.sleep(self.hold_s)
        if not self.broken:
            self.lab.node(name).power_off()
        return not self.broken

    def close(self) -> None:
        """Wake the thread first: one that waits on could take what comes to the next socket with this number."""
        with contextlib.suppress(OSError):  # closed before
            self._server.shutdown(socket.SHUT_RDWR)
        self._thread.join(10)
        self._server.close()


class Lab:
    """A cluster of ``count`` nodes. Use as a context manager. ``root``: of other programs than this machine's.

    ``domain`` follows each host name in corosync's list of nodes.
    """

    def __init__(
        self,
        place: Path,
        device: str,
        *,
        count: int = 3,
        stonith: bool = True,
        root: Path | None = None,
        domain: str = "",
    ) -> None:
        self.place, self.device, self.count, self.stonith, self.root = place, device, count, stonith, root
        self.spoilt = False  # whoever uses it next needs it made anew
        self.children: list[subprocess.Popen[bytes]] = []
        self.nodes = [Node(self, number, domain) for number in range(1, count + 1)]

    def python(self, program: str = "ask_view.py") -> list[str]:
        """The words that start a program of this directory inside a node; in front of them, ``env``."""
        return [f"PYTHONPATH={ROOT}:{HERE}", PYTHON, str(HERE / program)]

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    def __enter__(self) -> Lab:
        self.spoilt = False
        self.place.mkdir(parents=True, exist_ok=True)
        self.log = (self.place / "stderr").open("ab")
        self.power = PowerSwitch(self, self.place / POWER)
        try:
            files = Files(self.place, [node.name for node in self.nodes], self.device, stonith=self.stonith)
            files.write(self.place / POWER, ["env", *self.python()])
            self.switch = Space()
            run("nsenter", "-t", str(self.switch.pid), "-n", "ip", "link", "add", "br0", "type", "bridge")
            run("nsenter", "-t", str(self.switch.pid), "-n", "ip", "link", "set", "br0", "up")
            for node in self.nodes:
                node.boot()
            self.up(self.nodes)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def up(self, nodes: list[Node]) -> None:
        """Start corosync and pacemaker on these, and wait until the cluster is whole and has started its resource."""
        for node in nodes:
            node.corosync()
        for node in nodes:
            wait_for(f"{node.name} sees all votes", lambda node=node: self._votes(node) == self.count)
        for node in nodes:
            node.pacemaker()
        wait_for("all nodes online", lambda: self.whole(nodes[0]))
        wait_for("the resource is started", self.active)

    @contextlib.contextmanager
    def resources(self, text: str, *ids: str) -> Iterator[None]:
        """More resources, in the XML of the CIB, from the moment at which these have started; stopped at the end."""
        node = next(node for node in self.nodes if node.space is not None)
        tops = [top.get("id") or "" for top in ElementTree.fromstring(_whole(text))]
        node.run("cibadmin", "--modify", "--allow-create", "--scope", "resources", "--xml-text", _whole(text))
        try:
            for name in ids:
                wait_for(f"{name} is started", lambda name=name: self.instance(node, name)[0] == "Started")
            yield
            for name in ids:
                node.run("crm_resource", "-r", name, "--meta", "-p", "target-role", "-v", "Stopped")
            for name in ids:
                wait_for(f"{name} is stopped", lambda name=name: self.instance(node, name)[0] == "Stopped")
        finally:
            for top in reversed(tops):
                node.run("cibadmin", "--delete", "--force", "--xpath", f"//resources/*[@id='{top}']")

    def fence_by_storage(self) -> None:
        """From now on the cluster cuts nodes off their storage, and the power switch is not used."""
        names = " ".join(node.name for node in self.nodes)
        self.nodes[0].run("cibadmin", "--create", "--scope", "resources", "--xml-text", STORAGE.format(names=names))
        self.fence_by("storage")

    def fence_by(self, device: str) -> None:
        """The only device that fences from now on: ``storage`` or ``power``."""
        node = next(node for node in self.nodes if node.space is not None)
        levels = "".join(LEVEL.format(name=each.name, device=device) for each in self.nodes)
        text = f"<configuration><fencing-topology>{levels}</fencing-topology></configuration>"
        node.run("cibadmin", "--modify", "--allow-create", "--scope", "configuration", "--xml-text", text)

    def _votes(self, node: Node) -> int:
        done = subprocess.run(node.enter("corosync-quorumtool", "-s"), capture_output=True, text=True)
        return next((int(x.split(":")[1]) for x in done.stdout.splitlines() if x.startswith("Total votes:")), 0)

    def mon(self, node: Node) -> ElementTree.Element | None:
        """What crm_mon says there, None if it does not."""
        done = subprocess.run(node.enter("crm_mon", "-1", "-r", "--output-as=xml"), capture_output=True)
        if done.returncode:
            return None
        return ElementTree.fromstring(done.stdout)

    def whole(self, node: Node) -> bool:
        """True if all nodes are members, as one of them sees it."""
        root = self.mon(node)
        found = [] if root is None else root.findall("nodes/node")
        return len(found) == self.count and all(
            n.get("online") == "true" and n.get("pending") == "false" and n.get("unclean") == "false" for n in found
        )

    def offline(self, seen_by: Node) -> set[str]:
        """The names of all nodes, and of all that is listed like one, that are not online."""
        root = self.mon(seen_by)
        found = [] if root is None else root.findall("nodes/node")
        return {n.get("name") or "" for n in found if n.get("online") == "false"}

    def settled(self, node: Node) -> bool:
        """True if the cluster is whole and the controller wants nothing more of it: no fencing is under way either."""
        root = self.mon(node) if self.whole(node) else None
        leader = root.find("summary/current_dc") if root is not None else None
        if leader is None or not (name := leader.get("name")):
            return False
        return b"S_IDLE" in subprocess.run(node.enter("crmadmin", "--status", name), capture_output=True).stdout

    def refused(self) -> list[str]:
        """Where the view refused the cluster's own agent, and for which resource; one a try."""
        log = self.place / "refused"
        return log.read_text().splitlines() if log.exists() else []

    def online(self, node: Node) -> bool:
        """True if another node takes it for a member, or for one that has to be fenced still."""
        other = next(each for each in self.nodes if each is not node and each.space is not None)
        root = self.mon(other)
        found = [] if root is None else [n for n in root.findall("nodes/node") if n.get("name") == node.name]
        return not found or any(n.get("online") == "true" or n.get("unclean") == "true" for n in found)

    def instance(self, seen_by: Node, resource: str = "fs_lun7") -> tuple[str, str]:
        """(role, node) of a resource as one node sees it; empty words if it does not say."""
        root = self.mon(seen_by)
        for found in root.iter("resource") if root is not None else ():
            if found.get("id") == resource:
                where = found.find("node")
                return str(found.get("role")), str(where.get("name")) if where is not None else ""
        return "", ""

    def active(self) -> str:
        """Where the resource is started, by the quorate nodes; empty if nowhere."""
        for node in self.nodes:
            root = self.mon(node) if node.space is not None else None
            controller = root.find("summary/current_dc") if root is not None else None
            if controller is not None and controller.get("with_quorum") == "true":
                role, where = self.instance(node)
                return where if role == "Started" else ""
        return ""

    def close(self) -> None:
        self.spoilt = True
        self.power.close()
        for child in self.children:
            child.kill()
            child.wait()
        for node in self.nodes:
            node.power_off()
        if hasattr(self, "switch"):
            self.switch.end()
        self.log.close()


def _whole(text: str) -> str:
    return f"<resources>{text}</resources>"


@contextlib.contextmanager
def loop_device(place: Path, *options: str) -> Iterator[str]:
    """A loop device with an empty ext4 on it, made with these options of mkfs.ext4."""
    place.mkdir(parents=True, exist_ok=True)
    image = place / "disk.img"
    with image.open("wb") as file:
        file.truncate(32 << 20)
    run("mkfs.ext4", "-q", *options, str(image))
    device = run("losetup", "--show", "-f", str(image)).strip()
    try:
        yield device
    finally:
        end = time.monotonic() + 10
        while subprocess.run(["losetup", "-d", device], capture_output=True).returncode and time.monotonic() < end:
            time.sleep(0.2)
        image.unlink()
