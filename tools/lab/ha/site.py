# SPDX-License-Identifier: GPL-2.0-or-later
"""Two Debian 13 machines with Pacemaker, beside the array and a power switch."""

from __future__ import annotations

import json
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from tools.lab import debian, pace
from tools.lab.debian import Debian
from tools.lab.ha import cib
from tools.lab.ha.guides import HERE, LOCAL_WWN, LUNS, SERVICE, Guide
from tools.lab.ha.power import PowerSwitch
from tools.lab.lab import Lab
from tools.lab.machines import network
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import LostVM, Node
from tools.lab.san import fabric
from tools.lab.san.array import Volume
from tools.lab.san.cluster import add_array
from tools.lab.san.debian_pair import LOG_IN
from tools.lab.san.fabric import ISCSI
from tools.lab.systems import packaged, server

_PACKAGES = (
    *packaged.DEPENDS,
    *("cryptsetup-bin", "dlm-controld", "drbd-utils", "fence-agents-eps", "gfs2-utils", "lvm2", "lvm2-lockd", "mdadm"),
    *("nfs-kernel-server", "open-iscsi", "pacemaker", "pacemaker-cli-utils", "sg3-utils", "targetcli-fb"),
    *("thin-provisioning-tools", "xfsprogs"),
)
# Debian enables whatever is installed. The guides leave these to Pacemaker, or do not have them.
_NOT_AT_BOOT = (
    *("dlm", "lvmlockd", "lvmlocks", "logd", "rtslib-fb-targetctl", "nfs-server", "nfs-blkmap", "nfs-client.target"),
    *("rpcbind", "rpcbind.socket", "fsidd", "e2scrub_reap", "targetclid", "targetclid.socket"),
)
_FIRST_BOOT = " ".join(f"systemd.mask={unit}" for unit in (*_NOT_AT_BOOT, "corosync", "pacemaker"))
_MEMBER = "  node {{\n    name: node-{0}\n    nodeid: {0}\n    ring0_addr: 192.0.2.{0}\n  }}\n"
_COROSYNC = f"""totem {{
  version: 2
  cluster_name: lab
  token: 5000
}}
quorum {{
  provider: corosync_votequorum
  two_node: 1
}}
nodelist {{
{"".join(map(_MEMBER.format, fabric.NODES))}}}
"""
_SWITCH = {"ip": network.etcd_address(0), "pcmk_host_map": "node-1:01;node-2:02"}
_FENCE_DEVICE = f"""<primitive id="power" class="stonith" type="fence_eps">
{cib.attributes("instance_attributes", "power", _SWITCH)}
<operations><op id="power-start" name="start" interval="0" timeout="120s"/></operations></primitive>"""
_REMOVE = """
cibadmin --replace -o constraints -X '<constraints/>'; cibadmin --replace -o resources -x /run/bare.xml
crm_attribute -n stop-all-resources -v false; crm_resource -Q --refresh
"""
_CIB = f"""<cib validate-with="pacemaker-4.0" epoch="1" num_updates="0" admin_epoch="0"><configuration>
<crm_config/><nodes/><resources>{_FENCE_DEVICE}</resources><constraints/>
<rsc_defaults>{cib.attributes("meta_attributes", "defaults", {"resource-stickiness": "100"})}</rsc_defaults>
</configuration><status/></cib>
"""
_START = f"""
rm /run/systemd/generator.early/*
for unit in {" ".join(_NOT_AT_BOOT)}; do rm -f /etc/systemd/system/*/$unit{{,.service}}; done
chown hacluster:haclient /var/lib/pacemaker/cib/cib.xml
mkdir {HERE}
"""
_TOLD = (
    "crm_mon -1rf; enforcer status; enforcer who -v; enforcer audit | tail -n 30; journalctl -b -n 150 -o short-precise"
)
ETCD = f"http://{network.etcd_address(1)}"
LEASE_WWN = 0x5000C500_15EA7110


class Site:
    """Commands raise CommandFailed and LostVM, and waits raise TooLate."""

    guide: Guide  # which was built last
    store = ""  # of mount-enforcer, once it is set up

    def __init__(self, lab: Lab, switch: PowerSwitch) -> None:
        self.lab = lab
        self.switch = switch
        self.nodes = switch.machines = [self._machine(number) for number in fabric.NODES]
        self.array = add_array(lab, self.nodes)
        self.luns = [self.array.create(each.name, ISCSI, 512, lun=each.number) for each in LUNS]

    def _machine(self, number: int) -> Debian:
        lab = self.lab
        ports = [self.switch.port, *(member.client_port for member in (lab.etcd.members if lab.etcd else ()))]
        cards = network.etcd_network(number, lab.workdir, ports), network.peer_network(number, lab.workdir)
        node = debian.switched_off(lab, debian.image("trixie", _PACKAGES), f"node{number}", cards)
        node.disks = tuple(disk for disk in node.disks if not disk.nodes or number in disk.nodes)
        node.qemu += ("-device", "i6300esb")
        node.append = f"{_FIRST_BOOT} systemd.hostname={host(node)}"
        return node

    def start(self) -> None:
        """Boot everything, and start Pacemaker with nothing but its fence device."""
        self.lab.prepare()  # before the Debian machines are added, which have their own initramfs
        self.lab.nodes += self.nodes
        self.lab.start()
        self.array.begin()
        self.on_both(self._set_up)
        self.settle()

    def _set_up(self, node: Debian) -> None:
        node.append = ""
        node.put("/etc/hostname", f"{host(node)}\n")
        node.put("/etc/hosts", "127.0.0.1 localhost\n192.0.2.1 node-1\n192.0.2.2 node-2\n")
        node.put("/etc/machine-id", f"{node.uuid.replace('-', '')}\n")
        node.put("/etc/iscsi/initiatorname.iscsi", f"InitiatorName={fabric.name(ISCSI, node.name)}\n")
        node.put("/etc/corosync/corosync.conf", _COROSYNC)
        node.put("/var/lib/pacemaker/cib/cib.xml", _CIB, 0o600)
        node.put("/run/systemd/system-generators/systemd-debug-generator", "")  # ends the masks of the first boot
        self.sh(node, _START)
        server.connect(node)
        self.sh(node, f"systemctl restart systemd-journald; systemctl start pacemaker\n{LOG_IN}")
        for volume in self.luns:
            self.sh(node, f"udevadm wait --timeout=300 /dev/disk/by-id/{volume.lun}")

    def build(self, guide: Guide) -> None:
        """Create the storage and the resources of the guide, and start them on the first node."""
        self.guide, first = guide, self.nodes[0]
        self.on_both(lambda node: self.sh(node, guide.prepare))
        if guide.base:
            self.configure(guide.base)
            self.settle()
        self.sh(first, guide.create)
        self.on_both(lambda node: self.sh(node, "udevadm trigger -w -s block; sync"))
        prefers = f'<rsc_location id="first" rsc="{SERVICE}" node="{host(first)}" score="10"/>'
        self.configure(guide.resources, guide.constraints + prefers)
        self.settle()

    def add_lun(self) -> Volume:
        """Show one more LUN to both nodes."""
        number = len(self.luns)
        self.luns.append(volume := self.array.create(f"added-{number}", ISCSI, lun=number))
        rescan = f"iscsiadm -m session --rescan; udevadm wait --timeout=300 /dev/disk/by-id/{volume.lun}"
        self.on_both(lambda node: self.sh(node, rescan))
        return volume

    def remove_resources(self) -> None:
        """Stop and delete all but the fence device."""
        first = self.nodes[0]
        first.put("/run/bare.xml", f"<resources>{_FENCE_DEVICE}</resources>")
        self.sh(first, "crm_attribute -n stop-all-resources -v true")
        self.settle()
        self.sh(first, _REMOVE)

    def wipe(self) -> None:
        """Remove the labels from the LUNs, and the settings of LVM."""
        wipe = "dd if=/dev/zero bs=1M count=2 oflag=direct status=none of=/dev/disk/by-id/"
        self.sh(self.nodes[0], "; ".join(wipe + each.lun for each in self.luns))
        self.on_both(lambda node: self.sh(node, "rm -f /etc/lvm/lvmlocal.conf /run/lvm/hints"))

    def configure(self, resources: str, constraints: str = "") -> None:
        """Add to the CIB, in one step."""
        sections = f"<resources>{resources}</resources><constraints>{constraints}</constraints>"
        self.nodes[0].put("/run/more.xml", f"<configuration>{sections}</configuration>")
        self.sh(self.nodes[0], "cibadmin --modify --xml-file /run/more.xml")

    def on_both(self, work: Callable[[Debian], object]) -> None:
        """Do the same work on both nodes at a time."""
        with ThreadPoolExecutor() as both:
            list(both.map(work, self.nodes))

    def sh(self, node: Node, commands: str) -> str:
        """Run commands until one fails, and return their output. The lab's log gets both."""
        self.lab.say(f"{node.name}# {commands.strip()}")
        said = node.run(f"exec 2>&1 </dev/null; set -e\n{commands}", 900, check=True).out.strip()
        if said:
            self.lab.say(f"{node.name}: {said}")
        return said

    def running(self) -> list[Debian]:
        return [node for node in self.nodes if node.alive]

    def state(self) -> ElementTree.Element:
        """Ask crm_mon."""
        return ElementTree.fromstring(self.running()[0].run("crm_mon -1r --output-as=xml", 120).out)

    def settle(self) -> None:
        """Wait until Pacemaker knows which nodes run, and has nothing more to do."""
        node = self.running()[0]

        def is_idle() -> bool:
            members = self.state().findall("nodes/node")
            online = [each.get("name") for each in members if "true" in (each.get("online"), each.get("unclean"))]
            leader = next((each.get("name") for each in members if each.get("is_dc") == "true"), None)
            knows = leader is not None and online == [*map(host, self.running())]
            return knows and "S_IDLE" in node.run(f"crmadmin -S {leader}", 120).out

        pace.until(600, is_idle, "Pacemaker does not come to rest", every_s=4)
        self.sh(node, "crm_resource --wait --timeout 600")

    def active(self) -> list[Debian]:
        """List the nodes on which the last resource of the service runs."""
        service = self.state().findall(f"resources/*[@id='{SERVICE}']")
        last = [group[-1] for each in service for group in each.iter("group")]
        names = {node.get("name") for each in last if each.get("role") == "Started" for node in each}
        return [node for node in self.nodes if host(node) in names]

    def failures(self) -> list[str]:
        """List the failed actions that crm_mon shows."""
        return [f"{x.get('op_key')} on {x.get('node')}: {x.get('exitreason')}" for x in self.state().iter("failure")]

    def records(self, node: Debian) -> list[dict[str, Any]]:
        """Read a node's audit log. A loss of power may have torn a line."""
        found = []
        for line in node.run("cat /var/log/enforcer/audit.jsonl").out.splitlines():
            with suppress(ValueError):
                found.append(json.loads(line))
        return found

    def await_refusal(self, node: Debian, says: str, *, since: int) -> None:
        """Wait for a refusal with these words in the audit log, after so many records."""

        def reasons() -> list[str]:
            return [each["reason"] for each in self.records(node)[since:] if each.get("effect") == "refuse"]

        pace.until(30, lambda: any(says in reason for reason in reasons()), reasons, every_s=2)
        self.lab.say(f"{node.name} has refused: {reasons()[-1]}")

    def diagnosis(self) -> str:
        """Tell what each running node has to say."""
        parts = []
        for node in self.running():
            with suppress(LostVM):
                parts.append(f"===== {node.name}\n{node.run(f'exec 2>&1; {_TOLD}', 300).out}")
        return "\n".join(parts)


def host(node: Node) -> str:
    """Return the name that a machine has in the cluster."""
    return node.name.replace("node", "node-")


@contextmanager
def site(kernel: str = "6.12") -> Iterator[Site]:
    """Start a cluster without storage, and without mount-enforcer. Raises ImageError, CommandFailed, LostVM."""
    disks = [SharedDisk(f"own{n}", 64 << 20, LOCAL_WWN + n, nodes=(n,)) for n in fabric.NODES]
    with ExitStack() as stack:
        lab = Lab(kernel, 0, [*disks, SharedDisk("leases", 68 << 20, LEASE_WWN)])
        stack.callback(lab.stop)
        switch = PowerSwitch()
        stack.callback(switch.close)
        made = Site(lab, switch)
        made.start()
        yield made
