# SPDX-License-Identifier: GPL-2.0-or-later
"""One boot of a node: a service manager that keeps the real daemon and the real keeper running."""

from __future__ import annotations

import contextlib
import json
import shutil
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, cast

from enforcer import settings
from enforcer.audit.journal import Journal
from enforcer.daemon.base.loop import DaemonLoop
from enforcer.daemon.service import Service
from enforcer.daemon.wiring.core import StartOptions
from enforcer.keeper.duties import Keeper
from enforcer.linux.files import disk_space
from enforcer.model.disks.resource import Device, DevNum
from enforcer.node import single_instance
from tools.rig.uevents import Uevents
from tools.simulation.agents import Agent, Switch
from tools.simulation.conditions import Conditions, Fault
from tools.simulation.judges.judges import Judges
from tools.simulation.judges.messages import NO_SESSION
from tools.simulation.loop import VirtualLoop
from tools.simulation.machine.disks import Disks
from tools.simulation.machine.kernel import Kernel
from tools.simulation.machine.multipathd import Multipathd
from tools.simulation.machine.revoker import Revoker
from tools.simulation.network import PORT, Network
from tools.simulation.scheduler import Host, Process, world
from tools.simulation.storage import Lun, Setup

_SETTINGS = """
node.name = "{place.name}"
daemon.group = "no-such-group"
[paths]
run_dir = "{place}/root/run"
bpffs = "{place}/root/sys/fs/bpf"
state_dir = "{place}/state"
log_dir = "{place}/log"
policy_dirs = ["{place}/policy.d"]
[store]
kind = "etcd"
cluster = "sim"
endpoints = ["http://a.invalid:2379", "http://b.invalid:2379", "http://c.invalid:2379"]
ttl = "{ttl_s}s"
renew = "{renew_s}s"
[lost]
hypervisor_pauses = "no"
"""
_TAKEOVERS = {"none": "", "cut": 'cut = "3s"', "reserve": 'reservation = ["wwn-*"]'}
_AGENT = '[fencing.node-{n}]\nagent = "{place}/fence_switch"\noptions = {{ plug = "node-{n}" }}\n'
_POLICY = """
[[rule]]
id = "san"
on = ["mount", "swap", "write-open", "dm-load"]
match = { device = "wwn-*" }
mode = "enforce"
"""
_NO_RULE = '[defaults]\nmulti_attached = "lease"\n'
_GHOSTS_S = 0.5  # between two counts
_FILES = {
    "usr/lib/systemd/system-generators/enforcer-fstab-generator": "",
    "etc/udev/udev.conf": "",
    "proc/diskstats": "",
    "proc/filesystems": "\text4\n\tbtrfs\nnodev\ttmpfs\n",
    "proc/swaps": "Filename Type Size Used Priority\n",
}


class _DaemonLoop(DaemonLoop, VirtualLoop):
    """The daemon's own loop, with its pool of threads. Its only child process is the fence agent."""

    switches: dict[str, Switch]

    async def subprocess_exec(self, protocol_factory: Any, program: Any, *_: Any, **how: Any) -> Any:
        if not program.endswith("/fence_switch"):
            world.wrong("simulation", f"the product has tried to run {program}")
        protocol = protocol_factory()
        agent = Agent(self.switches, protocol, how["stdin"], how["stdout"])
        protocol.connection_made(agent)
        return agent, protocol


class Node:
    """The machine, with all that outlasts a boot."""

    def __init__(
        self,
        place: Path,
        setup: Setup,
        luns: list[Lun],
        nameless: list[Lun],
        network: Network,
        judges: Judges,
        starts: Counter[str] | None = None,
    ) -> None:
        """``starts``: those of a machine with the same name, so that no boot gets the id of another."""
        self.name = place.name
        self.place = place
        self.setup = setup
        self.luns = luns
        self.nameless = nameless
        self.network = network
        self.judges = judges
        self.conditions = Conditions()
        self._off = contextlib.ExitStack()
        self.audit_only = False
        self.cpuinfo = ""
        self.starts = Counter[str]() if starts is None else starts
        self.refusals: list[str] = []  # the reasons, as the journal has them
        self.switch = Switch(self.conditions, lambda: self.boot.host.on, self._switched_off)
        self.switches: dict[str, Switch] = {}  # of all nodes
        (place / "policy.d").mkdir(parents=True)
        rule = _POLICY + f'wait = "{setup.wait_s}s"' * bool(setup.wait_s)
        (place / "policy.d/50-san.toml").write_text(rule if setup.ruled else _NO_RULE)
        text = _SETTINGS.format(place=place, ttl_s=setup.ttl_s, renew_s=setup.ttl_s // 6)
        (place / "enforcer.toml").write_text(text + _TAKEOVERS[setup.takeover] + self._fencing())
        self.settings = settings.load(place / "enforcer.toml")
        self.boot = Boot(self)

    def _fencing(self) -> str:
        """Install the fence agent, and return its settings."""
        if not self.setup.agents:
            return ""
        self.place.chmod(0o755)
        (self.place / "fence_switch").touch(0o755)
        tables = "".join(_AGENT.format(n=n, place=self.place) for n in range(self.setup.nodes))
        return f"\n[fencing]\non_demand = {str(self.setup.agents == 'on-demand').lower()}\n{tables}"

    def _switched_off(self) -> None:
        if self.judges.has_had_session(self.boot.id):  # before that, nobody can know of a reboot
            self.judges.evicted(self.boot.kernel, "a fence agent switches it off")
        self.judges.switched_off.add(self.boot.id)
        self.power_off()

    def power_off(self) -> None:
        if self.boot.host.on:
            world.say(self.boot.id, "is off")
            self.boot.judge_tasks(midway=True)
            self.boot.at_end.close()
            self.judges.on_power_off(self.boot.kernel)
            self.boot.host.on = False
            self._off.enter_context(self.conditions.under(Fault("off", hits=1)))
            shutil.rmtree(self.boot.host.root)

    def power_on(self, *, install: bool = True) -> None:
        if not self.boot.host.on:
            self._off.close()
            self.boot = Boot(self)
            if install:
                self.boot.install()


class Boot:
    """``users``: the process whose threads use the disks. ``running``: daemon and keeper, by these names."""

    def __init__(self, node: Node) -> None:
        node.starts["boot"] += 1
        self.node = node
        self.id = f"{node.name}.{node.starts['boot']}"
        self.host = Host(node.name, node.place / "root", world.now - world.dice(self.id).uniform(20, 40))
        self.host.sync_s = partial(node.conditions.delay_s, "slow-state")
        self.host.servers[PORT] = partial(node.network.connect, node.conditions)
        self.kernel = Kernel(self.host, self.id, node.conditions, node.judges.void_permit)
        self.kernel.block.build(node.setup.stack, node.luns, node.name, node.setup.volumes)
        self.nameless = [self.kernel.block.add_virtio(x, node.name, slot) for slot, x in enumerate(node.nameless)]
        own = {"proc/sys/kernel/random/boot_id": self.id, "sys/class/dmi/id/product_uuid": f"abcdef-{node.name}"}
        for path, text in (_FILES | own | {"proc/cpuinfo": node.cpuinfo}).items():
            self.kernel.machine.write(path, text)
        self.kernel.machine.show_mounts(())
        (self.host.root / "run").mkdir(exist_ok=True)
        node.judges.watch(self.kernel)
        self.multipathd = Multipathd(self.kernel, node.judges.check)
        self.users = Process(self.id, self.host)
        self.running: dict[str, Process] = {}
        self.assembling = False
        self.at_end = contextlib.ExitStack()  # is closed when the power goes
        self._loops: dict[str, VirtualLoop] = {}
        self._service: Service | None = None

    def install(self) -> None:
        """Start the product."""
        self.node.conditions.note(NO_SESSION)
        self.start("keeper")
        self.start("daemon")
        if self.node.setup.takeover == "cut":
            deletes = self.node.setup.stack not in ("partitions", "volumes")
            revoker = Revoker(self.kernel, self.multipathd, self.node.judges, deletes=deletes)
            Process(f"{self.id} revoker", self.host).spawn(revoker.run)

    def read_settings(self) -> None:
        """Load the settings for the next start of a program. That depends on the machine that reads them."""

        def load() -> None:
            self.node.settings = settings.load(self.node.place / "enforcer.toml")

        self.users.spawn(load).join()

    def start(self, program: str) -> None:
        if self.host.on:
            self.node.starts[program] += 1
            self.running[program] = Process(f"{self.node.name} {program} {self.node.starts[program]}", self.host)
            self.running[program].spawn(self._serve, program)

    def _serve(self, program: str) -> None:
        """Run a program. If it ends for lack of room in /run, its unit starts it again."""
        try:
            self._daemon() if program == "daemon" else self._keeper()
        except OSError as error:
            if not (disk_space.find_space_error(error) and Path(error.filename).is_relative_to(self.host.root / "run")):
                raise
            self.node.conditions.note(f"kill-{program}")
            self.kill(program, disk_space.RETRY_S)

    def _keeper(self) -> None:
        single_instance.lock("enforcer-keeper", self.host.root / "run/keeper.lock")
        keeper = Keeper(
            self.node.settings, root=self.host.root, open_tables=lambda _: self.kernel.gate.tables, watches=False
        )
        self._loops["keeper"] = VirtualLoop()
        self._loops["keeper"].run_until_complete(keeper.run())

    def _daemon(self) -> None:
        def shut_down(devices: list[DevNum], done: Callable[[DevNum], None]) -> None:
            self.node.judges.evicted(self.kernel, "it stops its own uses")
            self.node.judges.stops.shut_down(self.kernel, devices, done)

        def cut(_lun: str, device: Device) -> None:
            self.node.judges.evicted(self.kernel, "it stops its own uses")
            self.node.judges.stops.cut(self.kernel, device.dev)

        if any(
            file.dirty or file.reads for file in self.kernel.block.files
        ):  # only a look tells it from an older writer
            self.node.conditions.note("older-reader")
        loop = _DaemonLoop()
        loop.switches = self.node.switches
        self._loops["daemon"] = loop
        self.kernel.uevents = _Uevents(loop)
        start = StartOptions(
            self.node.settings,
            audit_only=self.node.audit_only,
            root=self.host.root,
            disks=Disks(self.kernel, self.node.judges.check),
            journal=_Journal(self),
            uevents=cast(Any, self.kernel.uevents),
            shut_down=shut_down,
            cut=cut,
            reconfigure_multipathd=self.multipathd.reconfigure,
        )
        self._service = Service(start, self.kernel.gate.in_force(), ready=lambda: None)
        self._count_ghosts(self._service, set())
        loop.run_until_complete(self._service.run())
        self.kill("daemon", 0.2)

    def _count_ghosts(self, service: Service, before: set[DevNum]) -> None:
        """Count each older use that the daemon newly records, although the kernel has none. It is no failure."""
        if service is self._service and self.host.on:
            known = service._parts.devices.known if service._parts else {}
            noted = {dev for dev, each in known.items() if each.device.in_use}
            older = {file.device.dev for file in self.kernel.block.files if file.is_older} if noted else set()
            self.node.judges.counts["ghosts"] += len(noted - before - older)
            world.after(_GHOSTS_S, self._count_ghosts, service, noted | older)

    def kill(self, program: str, restart_s: float) -> None:
        if process := self.running.pop(program, None):
            self.judge_tasks(midway=True)
            self._loops.pop(program, None)
            process.killed = True
            world.say(process.name, "has ended")
            world.after(restart_s, self.start, program)
            if program == "daemon":
                self._service = None
                self.kernel.gate.hang_up()

    def terminate(self) -> bool:
        """Send the daemon SIGTERM. False if it does not run."""
        if self._service is not None:
            self._loops["daemon"].call_soon_threadsafe(self._service.stop)
        return self._service is not None

    def judge_tasks(self, *, midway: bool = False) -> None:
        for error in (error for loop in self._loops.values() for error in loop.unheard(midway=midway)):
            world.wrong("exception", f"a task on {self.id}: {''.join(traceback.format_exception(error))}")

    def verb(self, verb: str, within_s: float = 10, **request: object) -> dict[str, Any]:
        """Ask the control socket. The answer is empty if the daemon does not give one."""
        if verb == "evict":
            self.node.judges.oust(str(request.get("node")))
        answer: dict[str, Any] = {}
        done = threading.Event()

        def answered(line: bytes) -> None:
            answer.update(json.loads(line or "{}"))
            done.set()

        if loop := self._loops.get("daemon"):
            loop.call_server(json.dumps({"verb": verb, **request}).encode() + b"\n", answered)
            done.wait(within_s)
        world.say(self.id, f"{verb}: {answer.get('error', 'done') if answer else 'no answer'}")
        return answer


class _Uevents(Uevents):
    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def wake(self) -> None:
        self._loop.readable(self.fileno())


class _Journal(Journal):
    """Hears the refusals and notices of the audit log."""

    def __init__(self, boot: Boot) -> None:
        super().__init__()
        self._boot = boot

    def send(self, entry: Mapping[str, str]) -> None:
        node = self._boot.node
        if reason := entry.get("ENFORCER_REASON"):
            world.say(f"{node.name} audit", f"{entry.get('ENFORCER_KIND')} {entry.get('OBJECT_PID', '')}: {reason}")
            if entry.get("ENFORCER_EFFECT") == "refuse":
                node.refusals.append(reason)
                node.judges.refusal(self._boot.kernel, reason)
            elif entry.get("ENFORCER_KIND") in ("alarm", "unreserved"):
                node.judges.warning(self._boot.kernel, reason)
