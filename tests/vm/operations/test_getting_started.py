# SPDX-License-Identifier: GPL-2.0-or-later
"""Types docs/getting-started.md on two Debian 13 machines that share a disk and three members of etcd, over TLS.

tools/lab/systems/page.py says how the page is read. node-1 writes to the disk from before the installation until the
page unmounts it. The host builds the package with ``make deb``, and compiles its modules, because an emulated CPU needs
minutes for that. In test_package.py the guest compiles them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import trustme

from tools.lab import debian
from tools.lab.debian import Debian
from tools.lab.lab import Lab
from tools.lab.machines import network
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.machines.images import CHECKOUT
from tools.lab.systems import bytecode, packaged, page, server
from tools.lab.systems.reader import HOME, Reader, commands

PAGE = "docs/getting-started.md"
# The page's example values, and the lab's. The names of the nodes, and the disk's name and WWN, are the same in both.
EXAMPLES = {
    "192.0.2.1:2379": network.etcd_address(0),
    "192.0.2.2:2379": network.etcd_address(1),
    "192.0.2.3:2379": network.etcd_address(2),
    "session-1.scope": "lab-agent.service",  # the unit of the reader's shell
}
MODULES = "/usr/lib/python3/dist-packages/enforcer"
UNUSED_MODULE = f"{MODULES}/cli/commands/__pycache__/top"  # no command of the page would compile it
FSTAB = "/dev/sda1 /san ext4 noauto 0 0\n"
# It ends at its first error. Each line goes through a new open, and to the disk.
WRITER = """
import itertools, os, time
for number in itertools.count():
    with open("/san/lines", "a") as file:
        print(number, file=file, flush=True)
        os.fsync(file.fileno())
    time.sleep(0.5)
"""


def set_up(name: str, node: Debian, files: dict[str, bytes], compiled: bytes) -> None:
    """Make the machine that the page begins with. mount-enforcer is not installed, and sdb is not attached yet."""
    bytecode.bring(node, compiled)
    node.run(f"rm {UNUSED_MODULE}.*", check=True)
    node.put("/etc/fstab", FSTAB)
    node.put("/etc/machine-id", f"{name.encode().hex():0>32}\n")
    for file, content in files.items():
        node.put(f"{HOME}/{file}", content)
    node.run(f"hostnamectl hostname {name} && mkdir /san", 120, check=True)
    disk, later = node.disks
    node.unplug(later, 120)
    if node.device(disk) != "/dev/sda":  # the kernel names disks in the order in which they answer
        node.unplug(disk, 120)
        node.plug(disk, 120)
    server.connect(node)


@pytest.fixture(scope="module")
def reader(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    installed = debian.image("trixie", packaged.DEPENDS, offered=())
    disk = SharedDisk("lun", 1 << 30, partitions="start=1MiB,size=32MiB\n", filesystems=(Made("ext4", 1, 32),))
    later = SharedDisk("later", 32 << 20, wwn=packaged.FOREIGN)
    lab = Lab(request.config.getoption("--kernel"), 0, [disk, later], etcd=3)
    try:
        assert lab.etcd is not None
        authority, pem, ca = trustme.CA(), lab.workdir / "etcd.pem", lab.workdir / "ca.pem"
        addresses = (address.partition(":")[0] for address in EXAMPLES.values())
        authority.issue_cert(*addresses).private_key_and_cert_chain_pem.write_to_path(str(pem))
        authority.cert_pem.write_to_path(str(ca))
        ports = lab.etcd.offer_tls(pem, pem)
        lab.etcd.options += ("--client-cert-auth", f"--trusted-ca-file={ca}")
        nodes = {
            f"node-{n}": debian.switched_off(lab, installed, f"node{n}", (network.etcd_network(n, lab.workdir, ports),))
            for n in (1, 2)
        }
        for node in nodes.values():
            lab.nodes.append(node)
        own = authority.issue_cert("node.example")
        files = {"ca.pem": ca.read_bytes(), "node.pem": own.cert_chain_pems[0].bytes()}
        files["node.key"] = own.private_key_pem.bytes()
        with ThreadPoolExecutor() as beside:
            building = beside.submit(debian.make_deb, tmp_path_factory.mktemp("sources"))
            compiling = beside.submit(lambda: bytecode.of(building.result().read_bytes()))
            lab.start()
            files[building.result().name] = building.result().read_bytes()
            list(beside.map(partial(set_up, files=files, compiled=compiling.result()), nodes, nodes.values()))
        yield Reader(nodes, EXAMPLES)
    finally:
        lab.stop()


@dataclass(frozen=True, slots=True)
class Seen:
    """``wrong``: the differences from the page. ``written``: the file's lines before the page, and at its umount."""

    wrong: list[str]
    written: tuple[int, int]
    writer: str  # the state of its unit before that umount


@pytest.fixture(scope="module")
def seen(reader: Reader) -> Seen:
    """Type the page."""
    steps = commands((CHECKOUT / PAGE).read_text(), PAGE)
    umount = next(at for at, step in enumerate(steps) if step.text.startswith("umount "))
    reader.nodes["node-1"].put("/root/writer.py", WRITER)
    reader.sh("node-1", "mount /san && systemd-run -u writer python3 -IS /root/writer.py")
    before = reader.sh("node-1", "until [ -s /san/lines ]; do sleep 0.2; done; wc -l < /san/lines")
    wrong = list(reader.follow_all(steps[:umount]))
    writer, after = reader.sh("node-1", "systemctl is-active writer; systemctl stop writer; wc -l < /san/lines").split()
    wrong += reader.follow_all(steps[umount:])
    return Seen(wrong, (int(before), int(after)), writer)


@pytest.mark.ci
def test_every_command_of_the_page_prints_what_the_page_shows(seen: Seen) -> None:
    if seen.wrong:
        pytest.fail("\n".join(seen.wrong), pytrace=False)


@pytest.mark.ci
def test_the_writer_has_had_no_error_and_the_other_node_finds_all_its_lines(reader: Reader, seen: Seen) -> None:
    before, after = seen.written
    assert seen.writer == "active" and after > before
    assert reader.sh("node-2", "cat /san/lines").split() == [str(number) for number in range(after)]


@pytest.mark.ci
@pytest.mark.usefixtures("seen")
def test_the_installation_has_compiled_only_the_module_that_the_host_left_to_it(reader: Reader) -> None:
    compiled = reader.sh("node-1", f"find {MODULES} -name '*.pyc' -cnewer /etc/fstab").split()
    assert [path.partition(".")[0] for path in compiled] == [UNUSED_MODULE]


def set_up_again(reader: Reader, *, members: int = 3) -> dict[str, Any]:
    """Repeat the command of node-2, with the first ``members`` of etcd."""
    steps = commands((CHECKOUT / PAGE).read_text(), PAGE)
    (words,) = (step.text for step in steps if step.node == "node-2" and step.text.startswith("enforcer setup"))
    words = re.sub(rf" https://192\.0\.2\.[^1-{members}]:2379", "", words)
    return json.loads(reader.sh("node-2", f"{page.substituted(words, EXAMPLES)} --json"))


def did(answer: dict[str, Any], word: str) -> list[str]:
    return [each["what"] for each in answer["done"] if each["did"] == word]


@pytest.mark.usefixtures("seen")
def test_a_second_set_up_changes_nothing_and_other_endpoints_take_no_restart(reader: Reader) -> None:
    state = "systemctl show -p MainPID enforcerd enforcer-keeper; cat /etc/enforcer/policy.d/*"
    before = reader.sh("node-2", state)
    assert set_up_again(reader)["changed"] is False
    assert did(set_up_again(reader, members=2), "ran") == ["systemctl reload enforcer-keeper enforcerd"]
    assert reader.sh("node-2", state) == before
    assert reader.sh("node-2", "enforcer status").startswith("Protected:")


@pytest.mark.usefixtures("seen")
def test_the_promotion_of_an_older_script_succeeds_and_changes_nothing(reader: Reader) -> None:
    for node in reader.nodes:
        assert json.loads(reader.sh(node, "enforcer policy promote --all --json"))["files"] == []


@pytest.mark.usefixtures("seen")
def test_a_later_lun_is_protected_and_moves_without_a_command(reader: Reader) -> None:
    for machine in reader.nodes.values():
        machine.plug(machine.disks[1], 120)
    reader.sh("node-1", "mkfs.ext4 -q /dev/sdb && mount /dev/sdb /mnt")
    assert not reader.nodes["node-2"].run("mount /dev/sdb /mnt", 120).ok
    reader.sh("node-1", "umount /mnt")  # no node leaves a store in which another holds one of its LUNs
    reader.sh("node-2", "mount /dev/sdb /mnt && umount /mnt")


@pytest.mark.usefixtures("seen")
def test_a_node_goes_from_sqlite_to_etcd_with_its_disk_mounted(reader: Reader) -> None:
    rule = packaged.POLICY[packaged.POLICY.rindex("[[rule]]") :] + "multi_attached = false\n"
    reader.sh("node-2", "enforcer drain && : > /etc/enforcer/enforcer.toml")
    reader.nodes["node-2"].put("/etc/enforcer/policy.d/10-site.toml", rule)
    reader.sh("node-2", "enforcer store confirm && mount /san && enforcer status | grep -q 'sqlite: reachable'")
    assert did(set_up_again(reader), "holds") == [f"wwn-{packaged.OWN:#x}/p1"]
    reader.sh("node-2", "echo more >> /san/lines && sync /san/lines")
    assert not reader.nodes["node-1"].run("mount /san", 120).ok
    reader.sh("node-2", "umount /san")
    reader.sh("node-1", "mount /san && grep -q more /san/lines")
