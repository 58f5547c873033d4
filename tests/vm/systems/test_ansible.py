# SPDX-License-Identifier: GPL-2.0-or-later
"""The Ansible role on two Debian 13 machines, over ssh, with the variables of docs/ansible.md.

The cases run in their order. node-1 writes to the shared disk from before the installation until the removal.
etcd wants a certificate and a login. Each play runs with -vvv and --diff, and fails its case if it shows a secret.
A play takes minutes here, so test_ansible_decisions.py has the cases that need no machine.
"""

from __future__ import annotations

import base64
import json
import re
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import trustme
import yaml

from enforcer import __version__
from tools.lab import debian
from tools.lab.debian import Debian
from tools.lab.lab import Lab
from tools.lab.machines import network
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.machines.images import CHECKOUT
from tools.lab.servers.ports import free_ports
from tools.lab.systems import ansible, packaged, server, warm_python
from tools.packaging import deb, tree

pytestmark = pytest.mark.timeout(3600)

PAGE = (CHECKOUT / "docs/ansible.md").read_text()
FIRST, POLICY, SETTINGS = (yaml.safe_load(text) for text in re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL))
PASSWORD = "Tr0ub4dor $(reboot) 'and\" more"
FENCE_PASSWORD = "s3cret-of-the-bmc"
NEXT = "99.0.0"
RULES = "/etc/enforcer/policy.d"
SAN = f"""[[rule]]
id = "san"
mode = "enforce"
on = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = "wwn-{packaged.OWN:#x}" }}
"""
BACKUP = """[[rule]]
id = "backup-{{ mount_enforcer_cluster }}"
on = ["mount"]
match = { fstype = "nfs" }
verdict = "refuse"
"""
WRITER = "while date >> /san/lines && sync /san/lines; do sleep 1; done"
FILES = (
    "find /etc/enforcer -type f ! -name '*~' | sort | xargs -r sha256sum; ls -d /var/cache/enforcer-ansible.* || true"
)
# An emulated CPU needs minutes to compile the package. The upgrade changes one file, so the others' results will do.
KEEP_COMPILED = """tar -cf /root/compiled.tar $(find /usr/lib/python3/dist-packages/enforcer -name __pycache__)
printf '#!/bin/sh\\ntar -xf /root/compiled.tar -C /\\n' | install /dev/stdin /usr/local/sbin/py3compile"""
# The lab's disk with the kernel's modules has got a lease in mode audit. udev keeps files on it open.
END_USES = """systemctl stop writer; umount --lazy /usr/lib/modules/$(uname -r); systemctl restart systemd-udevd
enforcer drain --wait 180"""
CONFIG = f"""[defaults]
interpreter_python = {warm_python.INTERPRETER}
vault_password_file = vault.txt
timeout = 120
[ssh_connection]
pipelining = true
ssh_args = -F none -o ControlMaster=auto -o ControlPersist=120 -o UserKnownHostsFile=known_hosts -o IdentitiesOnly=yes
"""


@dataclass(frozen=True, slots=True)
class Play:
    """The end of one run. ``changed`` counts the tasks of each host."""

    ok: bool
    changed: list[int]
    output: str = field(repr=False)


@dataclass(slots=True)
class Site:
    """The nodes, and the controller's directory."""

    nodes: list[Debian]
    place: Path
    secrets: list[str]
    variables: dict[str, object]

    def play(self, *options: str, **once: object) -> Play:
        """Run the playbook. ``once`` are variables for this run, without their prefix."""
        (self.place / "group_vars/san.yml").write_text(yaml.safe_dump(self.variables))
        (self.place / "once.json").write_text(json.dumps({f"mount_enforcer_{key}": once[key] for key in once}))
        began = time.monotonic()
        words = ("-i", "hosts", "site.yml", "-vvv", "--diff", "-e", "@once.json", *options)
        done = ansible.run(self.place, "ansible-playbook", *words)
        print(f"{done.stdout}\n{options} {list(once)}: {done.returncode} after {time.monotonic() - began:.0f} s")
        assert [secret for secret in self.secrets if secret in done.stdout] == []
        changed = re.findall(r"^node-\d +: ok=\d+ +changed=(\d+)", done.stdout, re.MULTILINE)
        return Play(done.returncode == 0, [*map(int, changed)], done.stdout)

    def on_both(self, command: str) -> list[str]:
        """Raises CommandFailed."""
        with ThreadPoolExecutor() as both:
            return list(both.map(lambda node: node.run(command, 600, check=True).out.strip(), self.nodes))

    def told(self, key: str) -> list[Any]:
        """Ask both daemons for one key of their status."""
        return [json.loads(text)[key] for text in self.on_both("enforcer status --json")]

    def versions(self) -> list[str]:
        return self.on_both("dpkg-query -Wf '${Version}' mount-enforcer 2> /dev/null || true")

    def is_protected(self) -> bool:
        """Tell whether the writer has had no error, and the other node is refused because of it."""
        one, two = self.nodes
        mount = two.run("script -qec 'mount /dev/sda1 /san' /dev/null", 120)
        return not mount.ok and "in use on node-1" in mount.out and one.run("systemctl is-active writer").ok


def build(place: Path) -> None:
    """Build the package, and a copy that calls itself a later version."""
    top = place / "tree"
    tree.lay_out(top, deb.MODULES)
    shutil.copytree(top, place / "next", symlinks=True)
    named = place / "next" / deb.MODULES / "enforcer/__init__.py"
    named.write_text(named.read_text().replace(f'"{__version__}"', f'"{NEXT}"'))
    for package in (deb.pack(top, place), deb.pack(place / "next", place, NEXT)):
        package.write_bytes(debian.plain(package.read_bytes()))


def require_login(url: str) -> None:
    """The user may write all clusters, so only the role keeps it from founding another."""
    keys = {"key": base64.b64encode(b"/enforcer/").decode(), "range_end": base64.b64encode(b"/enforcer0").decode()}
    for path, body in (
        ("user/add", {"name": "root", "password": "root"}),
        ("user/grant", {"user": "root", "role": "root"}),
        ("role/add", {"name": "enforcer"}),
        ("role/grant", {"name": "enforcer", "perm": {"permType": "READWRITE", **keys}}),
        ("user/add", {"name": "node", "password": PASSWORD}),
        ("user/grant", {"user": "node", "role": "enforcer"}),
        ("enable", {}),
    ):
        urllib.request.urlopen(f"{url}/v3/auth/{path}", json.dumps(body).encode(), timeout=60).close()


def let_in(name: str, node: Debian, place: Path) -> tuple[str, str]:
    """Forward a port of loopback to the node's sshd. Returns its lines for the inventory and for known_hosts."""
    node.put("/etc/machine-id", f"{name.encode().hex():0>32}\n")
    node.run(f"hostnamectl hostname {name} && mkdir -p /san /root/.ssh", 120, check=True)
    node.put("/root/.ssh/authorized_keys", (place / "id.pub").read_bytes())
    node.put("/root/warm.py", Path(warm_python.__file__).read_bytes())
    node.run("systemd-run -u warm -p User=root -p WorkingDirectory=/root python3 -I /root/warm.py", 120, check=True)
    node.run(f"until [ -x {warm_python.INTERPRETER} ]; do sleep 1; done", 300, check=True)
    server.connect(node)
    (port,) = free_ports(1)
    address = node.networks[0].address.partition("/")[0]
    assert not node.qmp(
        "human-monitor-command", {"command-line": f"hostfwd_add etcd tcp:127.0.0.1:{port}-{address}:22"}
    )
    host = f"{name} ansible_host=127.0.0.1 ansible_port={port} ansible_user=root ansible_ssh_private_key_file=id\n"
    return host, f"[127.0.0.1]:{port} {node.get('/etc/ssh/ssh_host_ed25519_key.pub').decode()}"


def write_project(place: Path, authority: trustme.CA) -> list[str]:
    """Write the files that the page asks for. Returns parts of the secrets."""
    shutil.copytree(ansible.PROJECT, place, dirs_exist_ok=True)
    own = authority.issue_cert("node.example")
    authority.cert_pem.write_to_path(str(place / "ca.pem"))
    own.cert_chain_pems[0].write_to_path(str(place / "node.pem"))
    own.private_key_pem.write_to_path(str(place / "node.key"))
    (place / "ansible.cfg").write_text(CONFIG)
    (place / "10-site.toml").write_text(SAN)
    (place / "20-backup.toml.j2").write_text(BACKUP)
    (place / "vault.txt").write_text("vault")
    vault = ansible.run(place, "ansible-vault", "encrypt_string", "--name=vault_etcd_password", PASSWORD).stdout
    (place / "group_vars").mkdir()
    (place / "group_vars/all.yml").write_text(vault[vault.index("vault_etcd_password") :])
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", place / "id"], check=True)
    return [PASSWORD.split()[0], FENCE_PASSWORD, own.private_key_pem.bytes().decode().splitlines()[2]]


@contextmanager
def running_site(kernel: str, place: Path) -> Iterator[Site]:
    installed = debian.image("trixie", (*packaged.DEPENDS, "openssh-server", "python3-apt"))
    disk = SharedDisk("lun", 1 << 30, partitions="start=1MiB,size=32MiB\n", filesystems=(Made("ext4", 1, 32),))
    lab = Lab(kernel, 0, [disk], etcd=1)
    try:
        assert lab.etcd is not None
        authority = trustme.CA()
        secrets = write_project(place, authority)
        pem = lab.workdir / "etcd.pem"
        address = network.etcd_address(0)
        authority.issue_cert(address.partition(":")[0]).private_key_and_cert_chain_pem.write_to_path(str(pem))
        ports = lab.etcd.offer_tls(pem, pem)
        lab.etcd.options += ("--client-cert-auth", f"--trusted-ca-file={place / 'ca.pem'}", "--bcrypt-cost=4")
        cards = {n: (network.etcd_network(n, lab.workdir, ports),) for n in (1, 2)}
        nodes = {f"node-{n}": debian.switched_off(lab, installed, f"node{n}", cards[n]) for n in cards}
        lab.nodes += nodes.values()
        with ThreadPoolExecutor() as beside:
            building = beside.submit(build, place)
            lab.start()
            require_login(lab.etcd.url)
            hosts, keys = zip(*beside.map(let_in, nodes, nodes.values(), [place] * 2), strict=True)
            building.result()
        (place / "hosts").write_text("[san]\n" + "".join(hosts))
        (place / "known_hosts").write_text("".join(keys))
        nodes["node-1"].run(f"mount /dev/sda1 /san && systemd-run -u writer sh -c '{WRITER}'", 120, check=True)
        own = {"mount_enforcer_package": "", "mount_enforcer_etcd": [f"https://{address}"]}
        yield Site(list(nodes.values()), place, secrets, FIRST | SETTINGS | own)
    finally:
        lab.stop()  # ssh's master connections end with the machines


def package(place: Path, version: str) -> str:
    return next(place.glob(f"mount-enforcer_{version}_*.deb")).name


@pytest.fixture(scope="module")
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with running_site(request.config.getoption("--kernel"), tmp_path_factory.mktemp("a")) as made:
        yield made


def test_one_play_takes_both_nodes_from_nothing_to_enforcing_and_the_writer_goes_on(site: Site) -> None:
    assert site.versions() == ["", ""]
    assert site.play(package=package(site.place, __version__)).ok
    assert [(each["enforce"] > 0, each["audit"]) for each in site.told("guarded")] == [(True, 0)] * 2
    assert site.on_both("stat -c %a /etc/enforcer/ansible-node.key /etc/enforcer/*.password") == ["600\n600"] * 2
    assert site.is_protected()


def test_a_second_run_changes_nothing(site: Site) -> None:
    before = site.on_both(FILES), site.told("policy_digest")
    play = site.play(package=package(site.place, __version__))
    assert play.ok and play.changed == [0, 0]
    assert (site.on_both(FILES), site.told("policy_digest")) == before


def test_a_broken_policy_fails_the_play_and_the_old_one_stays(site: Site) -> None:
    (site.place / "20-twice.toml").write_text(SAN)  # each file alone is in order
    before = site.on_both(FILES), site.told("policy_digest")
    play = site.play(policy=["10-site.toml", "20-twice.toml"])
    assert not play.ok and "20-twice.toml:2" in play.output
    assert (site.on_both(FILES), site.told("policy_digest")) == before


def test_a_good_policy_arrives_and_a_pending_setting_is_named_and_a_lost_variable_ends_nothing(site: Site) -> None:
    fencing = {"node-3": {"agent": "/usr/bin/true", "options": {"password": FENCE_PASSWORD}}}
    site.variables |= POLICY | {"mount_enforcer_settings": SETTINGS["mount_enforcer_settings"] | {"fencing": fencing}}
    daemons = site.on_both("systemctl show -p MainPID enforcerd enforcer-keeper")
    play = site.play(enforce=False)
    assert play.ok and "fencing.node-3 is changed in the file, but not in force; systemctl restart" in play.output
    policies = [json.loads(text) for text in site.on_both("enforcer policy show --json")]
    assert [[rule["id"] for rule in each["rules"]] for each in policies] == [["san", "backup-san-1"]] * 2
    assert site.told("policy_digest") == [policies[0]["digest"]] * 2
    assert site.on_both("systemctl show -p MainPID enforcerd enforcer-keeper") == daemons
    assert site.is_protected()


def test_an_upgrade_costs_the_writer_nothing(site: Site) -> None:
    site.on_both(KEEP_COMPILED)
    assert site.play(package=package(site.place, NEXT)).ok
    assert site.told("version") == [NEXT, NEXT]
    assert site.is_protected()


def test_no_node_loses_the_package_while_one_holds_a_lease(site: Site) -> None:
    before = site.versions()
    play = site.play(state="absent")
    assert not play.ok and "This node holds" in play.output
    assert site.versions() == before and site.is_protected()


def test_a_wrong_password_for_one_node_replaces_nothing_on_either(site: Site) -> None:
    before = site.on_both(FILES)
    password = "{{ 'Tr0ub4dor?' if inventory_hostname == 'node-2' else vault_etcd_password }}"
    play = site.play(password=password, policy=["10-site.toml"])
    assert not play.ok and "etcd rejects the password" in play.output
    assert site.on_both(FILES) == before


def test_check_mode_shows_a_new_policy_and_leaves_the_old_one(site: Site) -> None:
    (site.place / "30-more.toml.j2").write_text(BACKUP.replace("backup", "more").replace("nfs", "cifs"))
    before = site.on_both(FILES)
    play = site.play("--check", policy=[*POLICY["mount_enforcer_policy"], "30-more.toml.j2"])
    assert play.ok and play.changed == [1, 1] and '+id = "more-san-1"' in play.output
    assert site.on_both(FILES) == before


def test_the_journals_hold_no_secret(site: Site) -> None:
    # journald still writes under the image's machine id, and without --merge only that of let_in is read
    journals = "".join(site.on_both("journalctl --merge -o cat --no-pager"))
    assert "Invoked with" in journals and [secret for secret in site.secrets if secret in journals] == []


def test_after_a_drain_the_removal_leaves_only_the_policy(site: Site) -> None:
    site.on_both(END_USES)
    assert site.play(state="absent", purge=True).ok
    assert site.versions() == ["", ""]
    left = site.on_both("find /etc/enforcer /var/{lib,log}/enforcer /sys/fs/bpf/enforcer -type f 2> /dev/null || true")
    assert [path for path in " ".join(left).split() if not path.startswith(f"{RULES}/")] == []
    site.nodes[1].run("mount /dev/sda1 /san && test -s /san/lines", 120, check=True)
