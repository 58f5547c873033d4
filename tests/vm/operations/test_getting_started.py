# SPDX-License-Identifier: GPL-2.0-or-later
"""Types docs/getting-started.md on two Debian 13 machines that share a disk and three members of etcd, over TLS.

tools/lab/page.py says how the page is read. Both nodes do the first part at the same time. One command runs elsewhere:
``make deb`` runs on the host, in a copy of the checkout, because an emulated CPU needs many minutes for it.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from pathlib import Path

import pytest
import trustme

from tools.lab import debian, network, packaged, page, server
from tools.lab.debian import CLONE, Debian
from tools.lab.disk import Made, SharedDisk
from tools.lab.images import CHECKOUT
from tools.lab.lab import Lab
from tools.lab.page import Command, Section

PAGE = "docs/getting-started.md"
# The page's example values, and the lab's. The names of the nodes, and the disk's name and WWN, are the same in both.
EXAMPLES = {
    "192.0.2.1:2379": network.etcd_address(0),
    "192.0.2.2:2379": network.etcd_address(1),
    "192.0.2.3:2379": network.etcd_address(2),
    "session-1.scope": "lab-agent.service",  # the unit of the reader's shell
}
ON_THE_HOST = "make deb"
SETTINGS = "/etc/enforcer/enforcer.toml"
POLICY = "/etc/enforcer/policy.d/10-site.toml"
CA = "/etc/enforcer/etcd-ca.pem"
FSTAB = "/dev/sda1 /san ext4 noauto 0 0\n"
TERMINAL = {"TERM": "dumb", "COLUMNS": "120", "LINES": "50", "SHELL": "/bin/bash"}


@dataclass(slots=True)
class Reader:
    """Follows the page on the nodes."""

    nodes: dict[str, Debian]
    ca: bytes
    sources: Path  # an empty directory of the host
    events: dict[str, str] = field(default_factory=dict)
    status: dict[str, int] = field(default_factory=dict)  # of each node's last command

    def keep_rule(self, section: Section) -> None:
        """Remove all rules but the shown one from the policy of every node."""
        for node in self.nodes.values():
            parts, rule = node.get(POLICY).decode().split("\n\n"), section.text.strip()
            assert rule in parts, f"{PAGE}:{section.line}: {POLICY} has no such rule: {parts}"
            node.put(POLICY, "\n\n".join(part for part in parts if part == rule or "[[rule]]" not in part))

    def configure(self, section: Section) -> None:
        """Replace a section of the settings on every node, and copy etcd's authority there."""
        text = page.substituted(section.text, EXAMPLES)
        old = rf"^{re.escape(text.splitlines()[0])}\n(?:(?!\[).*\n)*"
        for node in self.nodes.values():
            settings, count = re.subn(old, lambda _: text, node.get(SETTINGS).decode(), flags=re.MULTILINE)
            assert count == 1, f"{PAGE}:{section.line}: this is no section of {SETTINGS}"
            node.put(SETTINGS, settings)
            node.put(CA, self.ca)

    def build(self) -> tuple[int, str]:
        """Build the package on the host, and copy it to the nodes. Returns exit status and output."""
        subprocess.run(["tar", "-xzC", self.sources], input=debian.packed_checkout(), check=True)
        done = subprocess.run(
            ON_THE_HOST.split(), cwd=self.sources, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        for package in self.sources.glob("dist/*"):
            for node in self.nodes.values():
                node.put(f"{CLONE}/dist/{package.name}", package.read_bytes())
        return done.returncode, done.stdout

    def type_on(self, name: str, text: str) -> tuple[int, str]:
        """Run a command in a terminal of one node. Returns exit status and output."""
        line = f"cd {CLONE}; set -o pipefail; (exit {self.status.get(name, 0)}); {text}"
        done = self.nodes[name].run(f"script -qec {shlex.quote(line)} /dev/null", 600, env=TERMINAL)
        self.status[name] = done.rc
        return done.rc, done.out.replace("\r\n", "\n") + done.err

    def follow(self, command: Command, may_fail: bool) -> Iterator[str]:
        """Run a command where its prompt says, and yield what differs from the page."""
        text = page.substituted(command.text, EXAMPLES | self.events)
        shown = [page.substituted(line, EXAMPLES) for line in command.shown]
        names = [command.node] if command.node else list(self.nodes)
        began = time.monotonic()
        if text == ON_THE_HOST:
            results = {"the host": self.build()}
        else:
            with ThreadPoolExecutor() as both:
                results = dict(zip(names, both.map(partial(self.type_on, text=text), names), strict=True))
        for name, (status, output) in results.items():
            print(f"{name}# {text}  [{status}, {time.monotonic() - began:.0f} s]\n{output}", end="", flush=True)
            self.events |= page.events(shown, output)
            place = f"{PAGE}:{command.line}: `{text}` on {name}"
            if status and not may_fail:
                yield f"{place} has the exit status {status}"
            if diff := page.difference(shown, output):
                yield f"{place} prints something else\n{diff}"


def set_up(name: str, node: Debian) -> None:
    """Make the machine that the page begins with. Nothing of mount-enforcer is on it."""
    node.put("/etc/fstab", FSTAB)
    node.put("/etc/machine-id", f"{name.encode().hex():0>32}\n")
    node.run(f"hostnamectl hostname {name} && mkdir {CLONE}", 120, check=True)
    server.connect(node)


@pytest.fixture
def reader(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Reader]:
    installed = debian.image("trixie", packaged.DEPENDS)
    disk = SharedDisk("lun", 1 << 30, partitions="start=1MiB,size=32MiB\n", filesystems=(Made("ext4", 1, 32),))
    lab = Lab(request.config.getoption("--kernel"), 0, [disk], etcd=3)
    try:
        assert lab.etcd is not None
        authority, pem = trustme.CA(), lab.workdir / "etcd.pem"
        addresses = (address.partition(":")[0] for address in EXAMPLES.values())
        authority.issue_cert(*addresses).private_key_and_cert_chain_pem.write_to_path(str(pem))
        ports = lab.etcd.offer_tls(pem, pem)
        nodes = {
            f"node-{n}": debian.switched_off(lab, installed, f"node{n}", (network.etcd_network(n, lab.workdir, ports),))
            for n in (1, 2)
        }
        for node in nodes.values():
            lab.nodes.append(node)
        lab.start()
        with ThreadPoolExecutor() as both:
            list(both.map(set_up, nodes, nodes.values()))
        yield Reader(nodes, authority.cert_pem.bytes(), tmp_path)
    finally:
        lab.stop()


@pytest.mark.ci
def test_every_command_of_the_page_prints_what_the_page_shows(reader: Reader) -> None:
    steps = page.steps((CHECKOUT / PAGE).read_text(), PAGE)
    wrong: list[str] = []
    for step, after in zip_longest(steps, steps[1:]):
        if isinstance(step, Section):
            (reader.keep_rule if "[[rule]]" in step.text else reader.configure)(step)
        else:
            may_fail = isinstance(after, Command) and (after.node, after.text) == (step.node, page.STATUS)
            wrong += reader.follow(step, may_fail)
    assert steps
    if wrong:
        pytest.fail("\n".join(wrong), pytrace=False)
