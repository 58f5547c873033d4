# SPDX-License-Identifier: GPL-2.0-or-later
"""Two nodes with enforcerd and enforcer-keeper on them, one LUN with two partitions and two plain ones, an etcd of
three members: what the story and the tests in virtual machines stand on.

The programs run from the checkout by the very interpreter that runs the lab, seen by the guests through their root
file system; nothing is installed in them.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from enforcer.model.default_paths import CONTROL_SOCKET
from tools.lab import pace
from tools.lab.lab import Lab
from tools.lab.machines import clock
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.machines.images import CHECKOUT as CHECKOUT
from tools.lab.machines.images import digest
from tools.lab.machines.saved import WHOLE, SavedState, StateError, alone
from tools.lab.machines.vm import CommandFailed, GuestError, LostVM, Node, Spawned
from tools.lab.restarts import STARTS, Restarts
from tools.lab.uses import ways

WWN = 0x5000C50015EA71AC
NAME = f"wwn-0x{WWN:016x}"
HOSTILE_SERIAL = "OWN\x1b[2J\n\"',\u202e"  # what a disk may say of itself; a serial has at most 36 bytes in QEMU
BOOTS = "/var/lib/enforcer/boots.json"
_COUNTS = "/var/lib/enforcer/boot-counts.json"
EXPORT = "export"  # mount tag of a directory of the host that every node can mount: 9p, a source without a device

PATIENCE = 'wait    = "12s"\n'  # of the rule that lets callers wait for the xfs LUN
POLICY = f"""
[defaults]
deadline = "15s"

[[rule]]
id      = "other-errno"
mode    = "enforce"
on      = ["mount", "swap", "write-open", "dm-load", "loop"]
match   = {{ device = ["wwn-0x5000c50015ea71ad*"] }}
errno   = "EPERM"

[[rule]]
id      = "patient"
mode    = "enforce"
on      = ["mount", "swap", "write-open", "dm-load", "loop"]
match   = {{ device = ["wwn-0x5000c50015ea71ae*"] }}
{PATIENCE}
[[rule]]
id      = "san"
mode    = "enforce"
on      = ["mount", "swap", "write-open", "dm-load", "loop"]
match   = {{ device = ["wwn-0x5000c5*", "wwn-0x6001405*"] }}
message = "{{device}} is in use on {{holder}} since {{since}}"
"""

SETTINGS = """
[node]
name = "{name}"
[store]
kind = "{kind}"
cluster = "lab"
{endpoints}
ttl = "{ttl_s}s"
renew = "2s"
[daemon]
protect = false  # the cases kill and stop the daemons
[paths]
policy_dirs = ["/run/policy.d"]
[keeper]
restart = ["/bin/bash", "/run/start-enforcerd"]
{keeper}"""
LOST = '[lost]\nreservation = ["wwn-0x6001405*"]\n'  # refused with sqlite


class NotFree(CommandFailed):
    """A node has not given a lease back in time."""


class NotOneRecord(CommandFailed):
    """One thing was asked, and none or several were recorded."""


def _device_in(who: Mapping[str, Any], device: str) -> dict[str, Any]:
    name = device.removeprefix("/dev/")
    return next((dict(found) for found in who.get("devices", []) if found["name"] == name), {})


def grants(status: Mapping[str, Any]) -> bool:
    """Whether a node's status says that it can get a lease now."""
    return bool(status["store"]["reachable"]) and not status["store"].keys() & {"no_session", "joining"}


def given_back(who: Mapping[str, Any], device: str, states: Sequence[str]) -> bool:
    """Whether a node's answer to ``who`` shows the device in one of the states, and no lease of the node for it.

    The state alone does not tell. A daemon that has just started shows an unused device as free while it still has the
    lease of the daemon before it. An answer without the store does not tell either: it lists no lease.
    """
    found = _device_in(who, device)
    own = {lease["resource"] for lease in who.get("leases", []) if lease["holder"]["boot_id"] == who["boot_id"]}
    return found.get("state") in states and not who["trouble"] and own.isdisjoint(found["resources"])


class Cluster:
    """A lab whose nodes enforce. ``store``: etcd or sqlite; ``members`` of etcd.

    With ``save=False`` it uses a saved state that is there, but makes one only for ``anew``. That is quicker if no
    other lab follows.
    """

    lost = LOST
    keeper = 'progress_timeout = "8s"\n'  # further lines of that section; the default is for real CPUs

    def __init__(
        self,
        kernel: str = "6.12",
        *,
        nodes: int = 2,
        store: str = "etcd",
        policy: str = POLICY,
        disks: Sequence[SharedDisk] = (),
        ttl_s: int = 20,
        members: int = 3,
        say: Callable[[str], None] | None = None,
        workdir: Path | None = None,
        save: bool = True,
    ) -> None:
        self.store, self.policy, self.ttl_s = store, policy, ttl_s
        self.restarts = Restarts()
        self._save = save
        self._state: SavedState | None = None
        self._boots: dict[str, bytes] = {}  # by node: a guest's files end with its boot, but these must not
        everything = [*self._disks(), *disks]
        self.lab = Lab(
            kernel, nodes, everything, workdir, etcd=members if store == "etcd" else 0, peer_network=nodes > 1, say=say
        )
        self.nodes = list(self.lab.nodes)  # the lab may get other machines too
        shared = self.lab.workdir / EXPORT
        shared.mkdir(exist_ok=True)
        for node in self.nodes:
            node.qemu += ("-virtfs", f"local,path={shared},mount_tag={EXPORT},security_model=none,readonly=on")

    def _disks(self) -> list[SharedDisk]:
        """Describe the disks that QEMU gives the nodes."""
        parts = (Made("ext4", 1, 128), Made("ext4", 129, 64))
        table = "".join(f"{made.offset_mib}MiB,{made.size_mib}MiB\n" for made in parts)
        self.disk = SharedDisk("lun", 256 << 20, wwn=WWN, serial="LUN1", partitions=table, filesystems=parts)
        self.ext4 = SharedDisk("ext4", 64 << 20, wwn=WWN + 1, serial="LUN2", filesystems=(Made("ext4"),))
        self.xfs = SharedDisk("xfs", 320 << 20, wwn=WWN + 2, serial="LUN3", filesystems=(Made("xfs"),))
        # two paths, and slow enough to look at a write while it goes on: 6 MB a second
        self.twin = SharedDisk("twin", 96 << 20, wwn=WWN + 3, serial="LUN4", paths=2, filters=("rate", "rate=48M"))
        self.private = SharedDisk("private", 32 << 20, wwn=0x5000D1000000000A, serial=HOSTILE_SERIAL, nodes=(2,))
        self.forgotten = SharedDisk("forgotten", 32 << 20, wwn=0x5000D2000000000A, serial="FORGOTTEN")
        return [self.disk, self.ext4, self.xfs, self.twin, self.private, self.forgotten]

    def __enter__(self) -> Self:
        try:
            self.lab.prepare()
            self._attempt = ways.build(self.lab.workdir)
            self._state = None if os.environ.get("LAB_BOOT") else SavedState(self._kind())
            if self._state is not None and (self._save or self._state.whole):
                self._go_on(self._state)
            else:
                self._boot()
        except BaseException:
            self.lab.stop()
            raise
        return self

    def _boot(self) -> None:
        with alone():
            self._say_boot()
            self.lab.start()
            self._begin()
            self._meet()

    def _say_boot(self) -> None:
        self.lab.say(f"{len(self.nodes)} nodes boot and start their daemons, about {pace.here(45)}")

    def _kind(self) -> str:
        """Names everything that a saved state depends on. What the programs do depends on the images."""
        nodes = [(n.name, n.images, n.memory_mib, n.cpus, n.append, n.accel, len(n.networks)) for n in self.lab.nodes]
        disks = [
            (d.name, d.size_bytes, d.wwn, d.serial, d.nodes, d.paths, d.partitions, d.filesystems, d.rotational)
            for d in self.lab.disks
        ]
        source = Path(inspect.getfile(type(self))).read_bytes()  # a kind of its own may furnish its nodes otherwise
        rate = round(clock.tsc_khz() / 7000)  # a guest keeps the rate of its boot; no usual one lies near a half
        return digest([nodes, disks, self.store, self.policy, self.ttl_s, len(self.lab.etcd_urls), source, rate])

    def _go_on(self, state: SavedState) -> None:
        """From the state in which such nodes were saved when they were ready; the first lab of a kind makes it."""
        with alone():
            if not state.whole:
                self._say_boot()
                self.lab.say("(they are saved then: the next time they are there in seconds)")
                state.clear()
                self.lab.start()
                self._begin()
                state.save(self.lab)
            else:
                state.lay_out(self.lab.workdir)
            try:
                self.lab.go_on(state)
            except (StateError, LostVM):
                (state.place / WHOLE).unlink()  # the next lab makes another one
                raise
            for node in self.nodes:
                self.ready(node)
            self._meet()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.lab.__exit__(kind, error, trace)

    def _meet(self) -> None:
        """Wait until each node knows what the others see: their sessions ended while they were saved."""
        limit = pace.Limit(30)
        while self.store == "etcd" and not all(
            sum(bool(other["live"] and other["luns"]) for other in self.ask(node, "who").get("nodes", ()))
            == len(self.nodes)
            for node in self.nodes
        ):
            if limit.over():
                raise CommandFailed("the nodes do not learn from each other which disks they see")
            time.sleep(0.3)

    def _begin(self) -> None:
        with ThreadPoolExecutor() as pool:
            daemons = list(pool.map(self.furnish, self.nodes))
        for number, (node, daemon) in enumerate(zip(self.nodes, daemons, strict=True), 1):
            self.ready(node, daemon=daemon)
            self.lab.say(f"node {number}: the daemons are ready")

    def switch_off(self) -> None:
        """Pull the plugs of all machines; ``anew`` brings them back."""
        for node in self.lab.nodes:
            node.kill()

    def anew(self) -> None:
        """Nothing is left of what was done in the nodes, to the disks and in the store. Raises CommandFailed, LostVM.

        With ``LAB_BOOT`` the nodes boot.
        """
        self.switch_off()
        self.lab.clear()
        self._boots.clear()
        self.restarts = Restarts()
        if self._state is not None:
            self._go_on(self._state)
        else:
            self._boot()

    def furnish(self, node: Node) -> Spawned:
        """Give a node that has booted all it needs, and start keeper and daemon; returns the daemon at once."""
        self.configure(node)
        ways.bring(node, self._attempt)
        return self.start(node)

    def configure(self, node: Node) -> None:
        """Write settings, policy and start scripts of one node."""
        endpoints = f"endpoints = {json.dumps(self.lab.etcd_urls)}" if self.store == "etcd" else ""
        name = node.name.replace("node", "node-")
        settings = SETTINGS.format(
            name=name, kind=self.store, endpoints=endpoints, ttl_s=self.ttl_s, keeper=self.keeper
        )
        node.put("/etc/enforcer/enforcer.toml", settings + (self.lost if self.store == "etcd" else ""), 0o644)
        node.put("/run/policy.d/10-san.toml", self.policy, 0o644)
        if node.name in self._boots:
            node.put(BOOTS, self._boots[node.name], 0o600)
            # A guest has no disk, and cannot be read after a power cut. A disk would have each boot's last count.
            counts = {each["boot_id"]: sys.maxsize for each in json.loads(self._boots[node.name])["boots"]}
            node.put(_COUNTS, json.dumps({"version": 1, "counts": counts}), 0o600)
        for program, part in ("enforcerd", "daemon"), ("keeper", "keeper"), ("revoker", "revoker"):
            node.put(
                f"/run/start-{program}",
                f"cd {CHECKOUT}\n"
                f"echo {program} $$ >>{STARTS}\n"
                f"exec {sys.executable} -m enforcer.{part}.main >>/run/{program}.log 2>&1 </dev/null\n",
                0o755,
            )
        node.run("modprobe -a ext4 xfs loop dm_mod fuse 2>/dev/null; mkdir -p /run/m", check=True)

    def start(self, node: Node) -> Spawned:
        """Start keeper and daemon; returns the daemon at once."""
        if self.store == "etcd":
            node.spawn("exec /bin/bash /run/start-keeper")
        return self.start_daemon(node)

    def start_daemon(self, node: Node) -> Spawned:
        """Start enforcerd alone; returns at once."""
        return node.spawn("exec /bin/bash /run/start-enforcerd")

    def stop_daemon(self, node: Node, signal: str = "TERM") -> None:
        """End enforcerd alone, and wait for that. Raises CommandFailed."""
        lock = "/run/enforcer/enforcerd.lock"
        self.restarts.expect(node, "enforcerd")
        node.run(f"kill -{signal} $(cat {lock}) && flock {lock} true", 60, check=True)

    def ready(self, node: Node, timeout_s: float = 120, daemon: Spawned | None = None) -> float:
        """Wait until the daemon answers and its store is reached; seconds waited. Raises CommandFailed.

        If this daemon ends before that, there is nothing to wait for.
        """
        began, limit, status = time.monotonic(), pace.Limit(timeout_s), dict[str, Any]()
        while not limit.over():
            status = self.ask(node, "status")
            if status and status.get("enforcing") and grants(status):
                with contextlib.suppress(GuestError):  # an older version writes none
                    self._boots[node.name] = node.get(BOOTS)
                return time.monotonic() - began
            if not status and daemon is not None and not daemon.runs_after(0):
                break
            time.sleep(0.3)
        log = node.run("for f in /run/enforcerd.log /run/keeper.log; do echo == $f; tail -n 30 $f; done 2>&1").out
        waited_s = time.monotonic() - began
        raise CommandFailed(f"{node.name}: enforcerd is not ready after {waited_s:.0f} s: {status}\n{log}")

    def ask(self, node: Node, verb: str, /, **fields: object) -> dict[str, Any]:
        """One request to the daemon's control socket, without the cost of starting the CLI; {} if it is not there."""
        request = json.dumps({"schema": 1, "verb": verb, **fields})
        reply = json.loads(node.ask({"call": str(CONTROL_SOCKET), "line": request, "within_s": 20}, 30)["line"] or "{}")
        found: dict[str, Any] = reply.get("data") or {}
        if reply and not reply.get("ok"):
            found = {"error": reply.get("error"), "hint": reply.get("hint"), "exit": reply.get("exit")}
        return found

    @contextlib.contextmanager
    def impatient(self) -> Iterator[None]:
        """Let no rule make a caller wait, also not for a holder that is letting go. Raises CommandFailed."""
        self._load(self.policy.replace(PATIENCE, "").replace("[[rule]]\n", '[[rule]]\nwait = "0s"\n'))
        try:
            yield
        finally:
            self._load(self.policy)

    def _load(self, policy: str) -> None:
        for node in (node for node in self.nodes if node.alive):
            node.put("/run/policy.d/10-san.toml", policy)
            if "generation" not in (said := self.ask(node, "policy-reload")):
                raise CommandFailed(f"{node.name} does not reload its policy: {said}")

    def alarms(self) -> dict[str, dict[str, Any]]:
        """The status of each node that has raised an alarm, has dropped an event, or has become strict.

        A node that is off, or whose daemon does not answer, is named with an empty status.
        """
        found = {node.name: self.ask(node, "status") if node.alive else {} for node in self.nodes}
        return {
            name: status
            for name, status in found.items()
            if not status or status["counters"]["alarms"] or status["kernel"]["drops"] or status["kernel"]["strict"]
        }

    def selftest(self, node: Node) -> tuple[int, dict[str, Any]]:
        """Exit status and JSON of ``enforcer selftest``. Raises CommandFailed if it could not run."""
        done = node.run(self.cli("selftest --json"), 180)
        if not done.out:
            raise CommandFailed(f"{node.name}: {done}")
        return done.rc, json.loads(done.out)

    def records(self, node: Node) -> list[dict[str, Any]]:
        """The audit log of a node as it is now."""
        return [json.loads(line) for line in node.get("/var/log/enforcer/audit.jsonl").decode().splitlines()]

    def now_ns(self, node: Node) -> int:
        """The node's boot clock."""
        return int(node.ask({"ping": 1}, 60)["boot_ns"])

    def new_records(self, node: Node, since_ns: int, *, least: int = 1, timeout_s: float = 5.0) -> list[dict[str, Any]]:
        """Records of what was asked since then, by the node's boot clock; waits until there are ``least`` of them.

        By when it was asked, for a record of what came before may be written late.
        """
        limit = pace.Limit(timeout_s)
        while True:
            intents = [r for r in self.records(node) if r.get("effect")]
            found = [r for r in intents if r["boot_ns"] - 1000 * r["latency_us"]["total"] >= since_ns]
            if len(found) >= least or limit.over():
                return found
            time.sleep(0.2)

    def only_record(self, node: Node, since_ns: int, *, timeout_s: float = 5.0) -> dict[str, Any]:
        """The record of the only thing that was asked since then. Raises NotOneRecord with all of them."""
        self.new_records(node, since_ns, timeout_s=timeout_s)
        time.sleep(0.3)  # another one would come at once
        found = self.new_records(node, since_ns)
        if len(found) != 1:
            told = "\n".join(json.dumps(record) for record in found)
            raise NotOneRecord(f"{node.name}: {len(found)} records since {since_ns} ns, not one:\n{told}")
        return found[0]

    def leases(self, node: Node) -> list[dict[str, Any]]:
        """All leases in the store, as a node reads them. Raises TooLate if the store does not answer it."""
        limit = pace.Limit(30)
        while (who := self.ask(node, "who")).get("trouble", "no answer"):
            if limit.over():
                raise pace.TooLate(f"{node.name} cannot read the leases: {who.get('trouble') or who}")
            time.sleep(0.3)
        return list(who["leases"])

    def state_of(self, node: Node, device: str) -> dict[str, Any]:
        """What ``who`` says of one device of a node."""
        return _device_in(self.ask(node, "who"), device)

    def wait_free(
        self, node: Node, device: str, timeout_s: float = 30, states: Sequence[str] = ("free", "elsewhere")
    ) -> None:
        """Wait until a node has given the lease of a device back. Raises NotFree."""
        limit = pace.Limit(timeout_s)
        while not given_back(who := self.ask(node, "who"), device, states):
            if limit.over():
                found = f"{_device_in(who, device)}, leases: {who.get('leases')}"
                raise NotFree(f"{node.name} still has {device} after {timeout_s:.0f} s: {found}")
            time.sleep(0.3)

    @staticmethod
    def cli(arguments: str) -> str:
        """The command that runs ``enforcer ARGUMENTS`` in a guest."""
        return f"cd {CHECKOUT}; COLUMNS=110 {sys.executable} -m enforcer.cli.main {arguments}"
