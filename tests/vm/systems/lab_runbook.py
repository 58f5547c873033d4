# SPDX-License-Identifier: GPL-2.0-or-later
"""Two Debian 13 machines with a service on a shared disk, and an administrator who types docs/runbook.md."""

from __future__ import annotations

import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

from tools.lab import debian, pace
from tools.lab.kubernetes.site import package
from tools.lab.lab import Lab
from tools.lab.machines import network
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.machines.images import CHECKOUT
from tools.lab.san.debian_pair import _PACKAGES
from tools.lab.servers.etcd import EtcdServer
from tools.lab.servers.ports import free_ports
from tools.lab.systems import bytecode, page, server

WWN = 0x5000C50015EA7500
DB, AUTO, OLD_LOCK, NEW_LOCK = (f"/dev/disk/by-id/wwn-{WWN + number:#x}" for number in range(4))
USER = "operator-1"
SETTINGS = "/etc/enforcer/enforcer.toml"
FILES = {
    "/etc/fstab": f"{DB} /srv/db ext4 noauto,x-enforcer 0 2\n{AUTO} /srv/auto ext4 x-systemd.automount,x-enforcer\n",
    "/etc/systemd/system/db.service": """[Unit]
RequiresMountsFor=/srv/db
[Service]
ExecStartPre=sh -c 'echo %H >> /srv/db/starts; sync'
ExecStart=sleep infinity
WorkingDirectory=/srv/db
""",
    "/etc/enforcer/policy.d/10-site.toml": f"""[[rule]]
id = "san"
mode = "enforce"
on = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["wwn-{WWN:#x}", "wwn-{WWN + 1:#x}"] }}
""",
    "/etc/enforcer/policy.d/05-locks.toml": f"""[[rule]]
id = "locks"
mode = "off"
on = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["wwn-{WWN + 2:#x}", "wwn-{WWN + 3:#x}"] }}
""",
    "/etc/modules-load.d/watchdog.conf": "i6300esb\n",
}


def url(index):
    return f"http://{network.etcd_address(index)}"


def commands_of(heading):
    """List the commands that a section names."""
    text = page.part((CHECKOUT / "docs/runbook.md").read_text(), heading)
    return {*re.findall(r"`([^`\n]+)`", text), *re.findall(r"^# (.*)", text, re.MULTILINE)}


class Site:
    def __init__(self, lab):
        self.lab, self.etcd = lab, lab.etcd
        (lab.workdir / "new").mkdir()
        self.new_etcd = EtcdServer(lab.workdir / "new", options=("--initial-cluster-token=new",))
        (self.spare_port,) = free_ports(1)
        ports = [*(x.client_port for x in lab.etcd.members), self.spare_port, self.new_etcd.members[0].client_port]
        image = debian.image("trixie", _PACKAGES)
        cards = {number: network.etcd_network(number, lab.workdir, ports) for number in (1, 2)}
        self.nodes = [debian.switched_off(lab, image, f"node{number}", (card,)) for number, card in cards.items()]
        for node in self.nodes:
            node.qemu += ("-device", "i6300esb")

    def start(self):
        self.lab.nodes += self.nodes
        built = package()
        compiled = bytecode.of(built)
        self.lab.start()

        def install(node):
            node.put("/etc/machine-id", node.uuid.replace("-", "") + "\n")
            node.put("/root/package.deb", built)
            server.connect(node)
            bytecode.bring(node, compiled)
            self.sh(node, f"hostnamectl hostname {node.name.replace('node', 'node-')}; useradd -u 1000 {USER}")
            self.sh(node, "dpkg -i /root/package.deb; mkdir /srv/db /srv/auto; modprobe i6300esb")
            for path, text in FILES.items():
                node.put(path, text)
            self.sh(node, "systemctl daemon-reload; systemctl start srv-auto.automount")

        self.on_both(install)

    def on_both(self, work):
        with ThreadPoolExecutor() as both:
            return list(both.map(work, self.nodes))

    def sh(self, node, commands, *, fails=False):
        done = node.run(f"exec 2>&1 </dev/null; set -e\n{commands}", 600)
        self.lab.say(f"{node.name}# {commands}\n{done.out}")
        assert done.ok != fails, f"{commands}: {done.rc}: {done.out}"
        return done.out

    def in_terminal(self, node, command, *, answer="yes", fails=False):
        """Run a command as root, in the login session of an ordinary user, as after sudo."""
        terminal = f"TERM=dumb PAGER=cat COLUMNS=110 LINES=200 script -qec {shlex.quote(command)} /dev/null"
        said = self.sh(node, f"echo -n 1000 > /proc/self/loginuid; echo {answer} | {terminal}", fails=fails)
        return " ".join(said.split())

    def section(self, heading):
        """Return a function that types commands, and only those of this section."""

        def types(node, command, device=DB, **more):
            assert command in commands_of(heading), f"{heading} does not name {command}"
            return self.in_terminal(node, command.replace("DEVICE", device), **more)

        return types

    def codes(self, node):
        return {each["code"] for each in json.loads(node.run("enforcer status --json", 120).out)["findings"]}

    def comes_to_find(self, node, code):
        pace.until(240, lambda: code in self.codes(node), lambda: self.codes(node), every_s=2)

    def becomes_protected(self, types):
        def wait(node):
            says = partial(types, node, "enforcer status --cluster")
            pace.until(180, lambda: "Protected: 2 nodes (2 ok)" in says(), says, every_s=4)

        self.on_both(wait)

    def set(self, node, key, value):
        self.sh(node, f"sed -i -E 's|^{key} *=.*|{key} = {json.dumps(value)}|' {SETTINGS}")


@contextmanager
def site(kernel):
    disks = [SharedDisk(f"data{number}", 32 << 20, WWN + number, filesystems=(Made("ext4"),)) for number in (0, 1)]
    disks += [SharedDisk(f"lock{number}", 68 << 20, WWN + number) for number in (2, 3)]
    with ExitStack() as stack:
        lab = Lab(kernel, 0, disks, etcd=3)
        stack.callback(lab.stop)
        made = Site(lab)
        stack.callback(made.new_etcd.stop)
        made.start()
        yield made
