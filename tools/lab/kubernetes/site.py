# SPDX-License-Identifier: GPL-2.0-or-later
"""A Kubernetes cluster: two Debian machines with systemd and a kubelet, the lab's array, and an API server on the host.

The machines keep their root disks over a reboot, and the product comes as its package, or as images for the Helm
chart. Nothing here is saved for later runs, so each site boots.
"""

from __future__ import annotations

import dataclasses
import json
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import groupby
from pathlib import Path
from typing import Any

from enforcer.install import layout
from enforcer.model.default_paths import CONTROL_SOCKET
from tools.lab import debian, pace, process
from tools.lab.cluster import grants
from tools.lab.debian import Debian
from tools.lab.kubernetes import kubelet
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.kubernetes.programs import NoKubernetes
from tools.lab.kubernetes.workloads import Claim, Workloads
from tools.lab.lab import Lab
from tools.lab.machines import network
from tools.lab.san import fabric
from tools.lab.san.array import Volume
from tools.lab.san.cluster import add_array
from tools.lab.systems import packaged, server
from tools.lab.uses import ways
from tools.packaging import bpf, deb, tree

PACKAGE = "/root/mount-enforcer.deb"
API_CARD = "api"
_BINDER = "persistentvolume-binder-controller"  # without the other controllers, Kubernetes keeps no pod from a volume
_FOR_DAEMON_SETS = ("daemonset-controller", "garbage-collector-controller")
# A busy emulated CPU needs more time than the keeper grants by default.
PATIENT = f"""sed -i 's/^# progress_timeout = .*/progress_timeout = "30s"/' {layout.SETTINGS}"""


def package() -> bytes:
    """Build the package of this checkout. Raises OSError, CalledProcessError."""
    if not bpf.OBJECT.exists():
        bpf.compile_object(bpf.OBJECT)
    with tempfile.TemporaryDirectory() as place:
        tree.lay_out(Path(place, "top"), deb.MODULES)
        return debian.plain(deb.pack(Path(place, "top"), Path(place)).read_bytes())


class Site:
    """``nodes`` has the machines by their Kubernetes names. Commands raise CommandFailed, and waits raise TooLate."""

    def __init__(self, lab: Lab, plane: ControlPlane, images: Sequence[Path] = ()) -> None:
        self._images = {f"/root/{image.name}": image for image in images}
        self.lab, self.plane, self.pods = lab, plane, Workloads(plane)
        installed = debian.image("trixie", (*packaged.DEPENDS, "python3-yaml", *kubelet.PACKAGES))
        ways.build(lab.workdir, network.RELAY)
        self.nodes = {f"node-{number}": self._machine(number, installed) for number in fabric.NODES}
        self.array = add_array(lab, list(self.nodes.values()))

    def _machine(self, number: int, installed: Path) -> Debian:
        card = network.etcd_network(number, self.lab.workdir, [self.plane.port])
        ((_, relay),) = card.forwards
        card = dataclasses.replace(card, name=API_CARD, forwards=((kubelet.API_SERVER, relay),))
        node = debian.switched_off(self.lab, installed, f"node{number}", (card,))
        # The archive is a disk, because the agent would take minutes for the kubelet.
        archive = self.lab.workdir / f"{node.name}.tar"
        images = {path: image.read_bytes() for path, image in self._images.items()}
        archive.write_bytes(kubelet.tar({**kubelet.files(self.plane, number), **images}))
        node.images = {**node.images, "files": archive}
        return node

    def start(self) -> None:
        """Boot everything, and wait until both kubelets are ready. Package or images are there, and not set up."""
        self.lab.prepare()
        self.lab.nodes += self.nodes.values()
        built = b"" if self._images else package()
        self.lab.start()
        self.array.begin()
        self.on_both(lambda name: self._join(name, built))

    def _join(self, name: str, built: bytes) -> None:
        node = self.nodes[name]
        self.sh(name, f"tar -xmf /dev/disk/by-id/virtio-files.{node.name} -C / && hostnamectl hostname {name}")
        server.connect(node)
        if built:
            node.put(PACKAGE, built)
            self.sh(name, f"dpkg -i {PACKAGE} </dev/null && {PATIENT}")
        self.sh(name, kubelet.START)
        for path in self._images:
            self.sh(name, f"ctr --namespace k8s.io images import {path} && rm {path}")
        pace.until(180, lambda: self._ready(name), f"the kubelet of {name} is not ready", every_s=1)
        self.lab.say(f"the kubelet of {name} is ready")

    def _ready(self, name: str) -> bool:
        conditions = self.plane.call("GET", f"/api/v1/nodes/{name}")[1]["status"]
        return isinstance(conditions, dict) and any(
            (each["type"], each["status"]) == ("Ready", "True") for each in conditions.get("conditions", ())
        )

    def on_both(self, work: Callable[[str], object]) -> None:
        """Do the same work for both nodes at a time."""
        with ThreadPoolExecutor() as both:
            list(both.map(work, self.nodes))

    def sh(self, name: str, command: str) -> str:
        """Run a command on a node, and return its output. If it fails, the error has the daemon's journal too."""
        told = "journalctl -b -n 20 -u enforcerd -u enforcer-keeper -o short-monotonic --no-pager; false"
        return self.nodes[name].run(f"({command}) 2>&1 || {{ {told}; }}", 900, check=True).out.strip()

    def enforce(self) -> None:
        """Apply the manifest, and set up both nodes."""
        self.plane.apply_manifest()
        set_up = "enforcer setup --kubernetes && sync"
        self.on_both(lambda name: self.sh(name, set_up))

    def status(self, name: str) -> dict[str, Any]:
        """Ask a node's daemon for its status, without the cost of the command. It is empty if nobody answers."""
        request = {"call": str(CONTROL_SOCKET), "line": json.dumps({"schema": 1, "verb": "status"}), "within_s": 20}
        return dict(json.loads(self.nodes[name].ask(request, 30)["line"] or "{}").get("data") or {})

    def wait_granting(self, name: str) -> None:
        """Wait until a node can get leases."""

        def granting() -> bool:
            return bool(status := self.status(name)) and grants(status)

        pace.until(180, granting, lambda: f"{name} grants nothing: {self.status(name)}", every_s=1)

    def records(self, name: str) -> list[dict[str, Any]]:
        """Read a node's audit log."""
        return [json.loads(line) for line in self.nodes[name].get("/var/log/enforcer/audit.jsonl").splitlines()]

    def volume(self, name: str) -> Volume:
        """Make an empty volume on the array. Its number is its LUN number too."""
        volume = self.array.create(name, fabric.ISCSI)
        self.array.map(volume, volume.number)
        return volume

    def claim(self, name: str, access: str = "ReadWriteOnce", *, block: bool = False, paths: int = 1) -> Claim:
        """Make an empty volume, and a claim that is bound to it."""
        claim = Claim(name, self.volume(name), access, block)
        self.pods.bind(claim, fabric.PORTALS[fabric.ISCSI][:paths])
        return claim

    def writers(self, claim: Claim, since: int = 0) -> list[str]:
        """List the nodes that have written to a volume, one for each run of writes in the array's record."""
        writes = self.array.writes(claim.volume, since=since)
        return [node.replace("node", "node-") for node, _ in groupby(write.node for write in writes)]

    def wait_writing(self, name: str, claim: Claim) -> None:
        """Wait until the array gets another write of a node."""
        mark = self.array.mark()
        pace.until(60, lambda: name in self.writers(claim, mark), f"{name} does not write to {claim.name}", every_s=1)

    def copy_of(self, claim: Claim) -> Path:
        """Copy a volume to a file of the host."""
        copy = self.lab.workdir / f"{claim.name}.copy"
        copy.write_bytes(self.array.read(claim.volume, 0, self.array.mib(claim.volume) << 20))
        return copy

    def damage(self, claim: Claim) -> str:
        """Check an unmounted filesystem on the host. Returns the complaints, or nothing."""
        done = subprocess.run(["e2fsck", "-fn", self.copy_of(claim)], capture_output=True, text=True, check=False)
        return done.stdout + done.stderr if done.returncode else ""


def _start(plane: ControlPlane, name: str, *options: str) -> subprocess.Popen[bytes]:
    """Start a program of the control plane."""
    program = plane.programs / name
    if not program.exists():
        raise NoKubernetes(f"{plane.programs} lacks {name}: put it there")
    command = [str(program), f"--kubeconfig={plane.kubeconfig}", "--secure-port=0", "--leader-elect=false", *options]
    return process.start(command, plane.workdir / f"{name}.log")


@contextmanager
def site(kernel: str = "6.12", images: Sequence[Path] = ()) -> Iterator[Site]:
    """Start a site that enforces nothing yet. Raises NoKubernetes, ImageError, LostVM, CommandFailed, TooLate.

    With ``images``, the nodes get these instead of the package, and DaemonSets work.
    """
    with ExitStack() as stack:
        lab = Lab(kernel, 0, etcd=False)
        stack.callback(lab.stop)
        plane = ControlPlane(lab.workdir / "plane", [kubelet.API_ADDRESS])
        stack.callback(plane.stop)
        plane.start()
        controllers = ",".join((_BINDER, *(_FOR_DAEMON_SETS if images else ())))
        stack.callback(process.stop, _start(plane, "kube-controller-manager", f"--controllers={controllers}"))
        if images:
            stack.callback(process.stop, _start(plane, "kube-scheduler"))
        made = Site(lab, plane, images)
        made.start()
        yield made
