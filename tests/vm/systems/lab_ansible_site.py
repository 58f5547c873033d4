# SPDX-License-Identifier: GPL-2.0-or-later
"""A site for the Ansible role, without a machine.

A node is a directory. Its modules run there, and a copy of the role finds its files through /proc/self/cwd.
Scripts stand in for the daemon, systemd and the package manager, and answer from files of that directory.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

import yaml

from tools.lab.systems import ansible

NODES = ("node-1", "node-2")
PASSWORD = "Tr0ub4dor"
SCRIPTS = {
    "enforcer": f"""test -e "answer $1 $2" && . "./answer $1 $2"
case $1 in
status | who) cat $1.json;;
config) exec {Path(sys.executable).with_name("enforcer")} "$@";;
setup) grep -s . no-cluster >&2 && exit 1; echo '{{"changed": false, "done": []}}';;
policy) echo '{{}}'; ! test -e objects;;
esac""",
    "systemctl": "if [ $1 = show ]; then cat unit; else ! rm reload-fails; fi",
    "apt-get": "exit 100",  # no repository answers
    "dpkg-query": "echo dpkg installed 1; cat package",
    "install": 'exec /usr/bin/install $1 $2 $3 "${4#/proc/self/cwd/}"',  # it changes its directory
    "package": "echo mount-enforcer installed 2.0 > package; sed -i s/1[.]0/2.0/ status.json",
}
PACKAGE_MODULE = """from ansible.module_utils import basic
import os
assert not basic._load_params().get("update_cache"), "no repository answers"
os.system("package")
print('{"changed": true}')
raise SystemExit
"""
STATUS = {"version": "1.0", "store": {"kind": "etcd"}, "guarded": {"enforce": 1, "audit": 0}, "findings": []}
VARIABLES = {"cluster": "san-1", "founder": "node-1", "etcd": ["https://127.0.0.1:1"], "wait": 0}


@dataclass(slots=True)
class Site:
    """The controller's directory, with one for each node. Both nodes begin as healthy members with version 1.0."""

    place: Path
    output: str = ""

    def put(self, node: str, name: str, text: str = "") -> None:
        path = self.place / node / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def tell(self, node: str, **status: object) -> None:
        self.put(node, "status.json", json.dumps(STATUS | {"node": f"{node}.san"} | status))

    def answer(self, node: str, command: str, code: int = 0, **told: object) -> None:
        """Give the JSON and the exit code of a command, which is named by its first two words."""
        self.put(node, f"answer {command}", f"cat << 'END'\n{json.dumps(told)}\nEND\nexit {code}\n")

    def leave_cluster(self, node: str) -> None:
        self.tell(node, store={"kind": "sqlite"}, guarded={})
        (self.place / node / "var/lib/enforcer/etcd-cluster.json").unlink()

    def files(self) -> dict[str, str]:
        found = (path for node in NODES for path in (self.place / node / "etc").rglob("*[!~]") if path.is_file())
        return {str(path.relative_to(self.place)): path.read_text() for path in found}

    def ran(self, pattern: str) -> list[str]:
        """List the node of each command of the last play that fits."""
        return re.findall(f"^(node-.) {pattern}", (self.place / "calls").read_text(), re.MULTILINE)

    def play(self, *options: str, serial: int = 0, order: str = "inventory", **variables: object) -> bool:
        (self.place / "calls").write_text("")
        named = {f"mount_enforcer_{key}": value for key, value in (VARIABLES | variables).items()}
        named["ansible_python_interpreter"] = f"{self.place}/{{{{ inventory_hostname }}}}/python"
        play = {"hosts": "all", "gather_facts": False, "serial": serial, "vars": named, "roles": ["mount_enforcer"]}
        (self.place / "play.yml").write_text(yaml.safe_dump([play | {"order": order}]))
        words = ("-i", ",".join(NODES), "-c", "local", "-vvv", "--diff", *options, "play.yml")
        done = ansible.run(self.place, "ansible-playbook", *words)
        self.output = done.stdout
        print(done.stdout)
        assert PASSWORD not in done.stdout
        return done.returncode == 0


def copy_role(place: Path) -> None:
    shutil.copytree(ansible.PROJECT, place, dirs_exist_ok=True)
    for path in place.glob("roles/*/[tv]*/*.yml"):
        text = re.sub(r"(?<=[ '\[])/(etc|var|run|usr/sbin)\b", r"/proc/self/cwd\g<0>", path.read_text())
        text = re.sub(r"ansible\.builtin\.(apt|package):", "stand_in:", text).replace("delay: 5", "delay: 0")
        path.write_text(text.replace("owner: root", f"owner: '{os.getuid()}'").replace(": root", f": '{os.getgid()}'"))
