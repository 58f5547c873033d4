# SPDX-License-Identifier: GPL-2.0-or-later
"""One node as a site has it: the default time limits, a revoker that promises a cut, and the units' priorities."""

from __future__ import annotations

import json

from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.machines.vm import Node, Spawned
from tools.lab.promise import CUT

LUNS = 60
COMMAND_S = 4.5  # of each read of the slow LUN; QEMU answers the other commands itself
_GROUPS = "/sys/fs/cgroup"
_UNITS = {"enforcerd": "enforcerd", "keeper": "enforcer-keeper", "revoker": "enforcer-revoker"}
_CONTROLS = {"CPUWeight": "cpu.weight", "MemoryMin": "memory.min", "MemoryLow": "memory.low"}
_POLICY = """
[[rule]]
id    = "san"
mode  = "enforce"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = { device = ["wwn-0x5000c5*"] }
"""
_SETTINGS = """
[node]
name = "node-1"
[store]
kind = "etcd"
cluster = "lab"
endpoints = {endpoints}
[daemon]
protect = false  # a case restarts the daemon
[paths]
policy_dirs = ["/run/policy.d"]
[keeper]
restart = ["/bin/bash", "/run/start-enforcerd"]
"""


def _service(program: str) -> dict[str, str]:
    lines = (CHECKOUT / f"tools/shipped/systemd/{_UNITS[program]}.service").read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))


def _group(program: str) -> str:
    """The control group that systemd would give a program."""
    above = _service(program).get("Slice", "system.slice")
    return f"{_GROUPS}/{'' if above == '-.slice' else above + '/'}{_UNITS[program]}"


def groups() -> list[str]:
    """List the control groups of the three programs, that of enforcerd first."""
    return [_group(program) for program in _UNITS]


def _enable(controller: str) -> str:
    return f"echo +{controller} | tee {_GROUPS}/{{,*.slice/}}cgroup.subtree_control >/dev/null"


def _as_its_unit(program: str) -> str:
    """The lines of a start script that do what systemd does for the program's priority."""
    service, group = _service(program), _group(program)
    lines = [f"echo $$ >{group}/cgroup.procs", f"renice -n {service.get('Nice', 0)} $$ >/dev/null"]
    lines.append(f"echo {service.get('OOMScoreAdjust', 0)} >/proc/$$/oom_score_adj")
    for key in service.keys() & _CONTROLS.keys():
        lines += [_enable(_CONTROLS[key].partition(".")[0]), f"echo {service[key]} >{group}/{_CONTROLS[key]}"]
    return "\n".join([*lines, ""])


class Pressed(Cluster):
    """Its disks: the guarded ``luns``, a ``slow`` guarded LUN with a partition, a ``local`` disk and its ``swap``."""

    def __init__(self, kernel: str) -> None:
        super().__init__(kernel, nodes=1, members=1, policy=_POLICY)
        self.node = self.nodes[0]

    def _disks(self) -> list[SharedDisk]:
        ext4, delay = (Made("ext4"),), ("delay", f"rdelay={COMMAND_S * 1000:.0f}ms")
        self.luns = [SharedDisk(f"lun{n}", 8 << 20, wwn=0x5000C50000000100 + n, filesystems=ext4) for n in range(LUNS)]
        self.slow = SharedDisk("slow", 16 << 20, wwn=0x5000C50000000001, filters=delay, partitions="1MiB,8MiB\n")
        self.local = SharedDisk("local", 8 << 20, wwn=0x5000D10000000001, filesystems=ext4)
        self.swap = SharedDisk("swap", 256 << 20, wwn=0x5000D10000000002)
        return [*self.luns, self.slow, self.local, self.swap]

    def configure(self, node: Node) -> None:
        super().configure(node)
        node.put("/etc/enforcer/enforcer.toml", _SETTINGS.format(endpoints=json.dumps(self.lab.etcd_urls)) + CUT)
        swap = node.device(self.swap)
        slices = f"mkdir -p {_GROUPS}/system.slice {' '.join(groups())} && {_enable('memory')}"
        node.run(f"{slices} && mkswap -q {swap} && swapon {swap}", 120, check=True)
        for program in _UNITS:
            start = node.get(f"/run/start-{program}").decode()
            node.put(f"/run/start-{program}", _as_its_unit(program) + start, 0o755)

    def start(self, node: Node) -> Spawned:
        node.spawn("while :; do setsid -w /bin/bash /run/start-revoker; sleep 0.1; done")  # Restart=always
        return super().start(node)
