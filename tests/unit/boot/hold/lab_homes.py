# SPDX-License-Identifier: GPL-2.0-or-later
"""Made-up nodes with real daemons that share a mirror, a volume group and one lease store. The clock stands still."""

from __future__ import annotations

import contextlib
import math
import shutil
import time
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

from lab_hold import ARRAY, THIN, Node, wwn

from enforcer import settings
from enforcer.boot.fstab import homes
from enforcer.daemon.assembly import assemble
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.wiring import core
from enforcer.daemon.wiring.core import StartOptions
from enforcer.kernel import abi
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, Granted, HeldLease, Holder
from enforcer.stores.exclusion import NodeLiveness
from enforcer.stores.sqlite import SqliteStore
from enforcer.util import clock
from enforcer.util.errors import StoreUnavailable
from tools.rig.gate import AskingGate
from tools.rig.labels import lvm_id
from tools.rig.uevents import Uevents

MIRROR, GROUP = ARRAY.hex, lvm_id("vg")  # the instances of their units
METADATA = f"lv-{lvm_id('pool_tmeta')}"
_LOAD = settings.load
_STORE = '[store]\nkind = "external"\nschema = 2\nsocket = "/nonexistent"\n'


class Store(SqliteStore):
    """One file for all nodes. The site says who is alive."""

    def __init__(self, me, site):
        super().__init__(me, site.where / "leases.sqlite")
        self._site = site

    def _liveness(self, db):
        if self._site.is_away:
            raise StoreUnavailable("it is away")
        return NodeLiveness(dict(self._site.alive), set(self._site.fenced))

    def _held(self, db, lun=None):
        told = self._site.told
        return [HeldLease(x.lease, told.get(x.lease.holder.node, x.liveness)) for x in super()._held(db, lun)]

    def _register(self, db):
        me, kept = self.holder, "" if self._site.keeps_entries else ", policy = '', luns = '[]'"
        change = f"on conflict do update set boot_id = excluded.boot_id, session = excluded.session{kept}"
        db.execute(f"insert into node values (?, ?, ?, '', '[]') {change}", (me.node, me.boot_id, me.session))

    async def nodes(self):
        return tuple(replace(each, live=each.holder.node in self._site.alive) for each in await super().nodes())

    async def acquire(self, claims, facts, *, budget_s):
        if isinstance(answer := await super().acquire(claims, facts, budget_s=budget_s), Granted):
            self._site.turns |= {claim.resource.lun: (self.holder.node, answer.token) for claim in claims}
        return answer

    async def release(self, resources, token):
        if self.holder.node in self._site.alive:
            await super().release(resources, token)

    async def publish(self, luns, policy_digest):
        if self.holder.node in self._site.alive:
            await super().publish(luns, policy_digest)

    async def forget_old_boots(self):
        return await super().forget_old_boots() if self._site.proves_boots else ()

    async def fences(self):
        return dict.fromkeys(self._site.fenced, "2027-01-01T00:00:00Z")

    async def last_grants(self):
        return dict(self._site.turns)


class Member(Node):
    """``sda`` and ``sdb`` are the mirror "books". ``sdc`` has the group "vg", with a plain volume and a thin pool."""

    def __init__(self, site, name):
        (where := site.where / name).mkdir()
        site.patch.setattr(settings, "load", _LOAD)  # the node before has replaced it
        super().__init__(where, site.patch, site.runner)
        self.site, self.name, self._boots = site, name, count(1)
        self.me = Holder(name, f"{name}-0", "session")
        file = where / "enforcer.toml"  # the daemon reads it again
        file.write_text(file.read_text().replace('node-1"', f'{name}"') + _STORE)
        self.settings = _LOAD(file)
        self.show_writes({})
        self.attach()

    def attach(self):
        self.mirror(self.disk("sda"), self.disk("sdb"))
        self.group(self.disk("sdc"), THIN)
        self.announce("add", "sda", "sdb", "sdc")

    def detach(self):
        for name in ("sda", "sdb", "sdc"):
            self.announce("remove", name)
            self.remove(name)

    def start(self, *, audit_only=False):
        self.stop()
        site, self._stack = self.site, contextlib.AsyncExitStack()
        site.alive[self.name] = self.me
        site.patch.setattr(core, "holder", lambda *_: self.me)
        site.patch.setattr(core, "make_store", lambda _, me, *__: Store(me, site))
        self.gate, self.uevents = AskingGate(), Uevents()
        (self.lab.where / "run").mkdir(exist_ok=True)
        start = StartOptions(self.settings, False, audit_only, self.root, self.disks, uevents=self.uevents)
        self._runner.run(assemble(start, self.gate.in_force(), DaemonTasks(), self._stack))
        site.pass_s(0)
        return self

    def join(self):
        """Begin a session, as the keeper does. No daemon publishes yet."""
        self.site.alive[self.name] = self.me
        store = Store(self.me, self.site)
        self._runner.run(store.open())
        self._runner.run(store.close())

    def up(self):
        """Start the daemon, and let it look."""
        self.start().site.pass_s(12)
        return self

    def shut_down(self):
        self.stop_stacks()
        self.stop()
        del self.site.alive[self.name]
        self._reset()

    def crash(self):
        """Its leases and its entries stay in the store."""
        del self.site.alive[self.name]
        self.stop()
        self._remove_stacks()
        self._reset()

    def reboot(self):
        self.shut_down()
        return self.up()

    def _reset(self):
        self.me = replace(self.me, boot_id=f"{self.name}-{next(self._boots)}")
        shutil.rmtree(self.lab.where / "run")

    def make_stacks(self):
        """Start both stacks as udev does, without a question."""
        self.assemble("sda", "sdb")
        self.thin = self.activate_thin()
        self.announce("add", *self._stack_devices())
        return self

    def run_stacks(self, for_s=12):
        """Start both stacks under their leases."""
        for name in ("sda", "sdb"):
            self._runner.run(self.gate.open(self.number(name)))
        self.make_stacks()
        self._runner.run(self.gate.open(self.number(self.thin)))
        self.site.pass_s(for_s)
        return self

    def mount_stacks(self):
        self.process(1, "init", 1, "md0", self.thin)
        return self

    def stop_stacks(self):
        for dev in (*self._remove_stacks(), *(self.number(name) for name in ("sda", "sdb") if name in self.dirs)):
            self.gate.tables.ledger.put(dev.to_kernel(), abi.LedgerEntry())
            self.gate.tell(abi.EventKind.USE_END, dev)
        self.site.pass_s(9)

    def _stack_devices(self):
        return [name for name in self.dirs if name.startswith(("md", "dm-"))]

    def _remove_stacks(self):
        self.show_mounts(())
        gone = []
        for name in reversed(self._stack_devices()):
            self.announce("remove", name, settles=False)
            gone += self.remove(name)
            self.disks.mapper.remove(gone[-1])
        for place in ("dev/mapper", "dev/md"):
            shutil.rmtree(self.root / place, ignore_errors=True)
        return gone

    def announce(self, action, *names, settles=True):
        if self._stack:
            for name in names:
                self.uevents.send(action, self.number(name), name)
            if settles and action == "add":
                self.site.pass_s(0.5)

    def noted(self):
        return {home.name: home for home in homes.read(self.root).values()}

    def verdicts(self):
        """Return what the units of the mirror and of the group are told."""
        return [each for unit in (MIRROR, GROUP) for each in self.ask("home-stack", unit=unit)["stacks"]]

    def starts(self):
        """Name the layers that this boot starts, once no stack waits for another node."""
        while any(each["wait"] == "peer" for each in self.verdicts()):
            self.site.pass_s(9)
        return [layer[1] for each in self.verdicts() for layer in each["layers"]]

    def reasons(self):
        return {each["why"] for each in self.verdicts()}


class OldPeer:
    """A node of 0.6.0. It takes leases, and publishes no ranks."""

    def __init__(self, site):
        self._run, self._site = site.runner.run, site
        self.me = site.alive["old"] = Holder("old", "old-0", "session")
        self._store = Store(self.me, site)
        self._run(self._store.open())
        self.publish()

    def publish(self, *more):
        self._run(self._store.publish(frozenset({"about-names:2", *map(wwn, ("sda", "sdb", "sdc")), *more}), "digest"))

    def take(self, disk, *path, mode=Mode.EX):
        return self.take_resource(ResourceId(wwn(disk), path), mode)

    def take_resource(self, resource, mode=Mode.EX, **facts):
        granted = self._run(self._store.acquire(frozenset({Claim(resource, mode)}), facts, budget_s=1e9))
        assert isinstance(granted, Granted), granted
        return granted

    def release(self, granted):
        self._run(self._store.release(frozenset(lease.resource for lease in granted.leases), granted.token))

    def nodes(self):
        return self._run(self._store.nodes())

    def close(self):
        self._run(self._store.close())


class Site:
    def __init__(self, where, patch, runner):
        self.where, self.patch, self.runner = where, patch, runner
        self.alive, self.fenced, self.turns = {}, set(), {}
        self.told = {}  # the liveness of a node's leases, in the place of the store's own opinion
        self.is_away, self.keeps_entries, self.proves_boots = False, True, True
        self._loop, began_ns = runner.get_loop(), clock.boot_ns()
        still = {"clock_gettime_ns": lambda _: began_ns + round(self._loop.time() * 1e9)}
        patch.setattr(clock, "time", SimpleNamespace(**vars(time) | still))
        self.one, self.two = Member(self, "node-1"), Member(self, "node-2")
        self.two.numbers = self.one.numbers
        self._old = None

    @property
    def now_s(self):
        return self._loop.now_s

    def old_peer(self):
        self._old = OldPeer(self)
        return self._old

    def pass_s(self, seconds, step_s=1.5):
        # On a tick, or with a rounded sum, a timer of the daemon would be due again and again.
        self._loop.now_s = math.ceil(self._loop.now_s * 2 - 0.01) / 2 + 1 / 1024
        while True:
            self.runner.run(self._loop.settle())
            if seconds <= 0:
                return
            self._loop.now_s += min(seconds, step_s)
            seconds -= step_s

    def fence(self, node):
        """Call this before the node crashes."""
        self.fenced.add((node.name, node.me.boot_id))

    def close(self):
        self.alive.clear()
        self.is_away = False
        for each in (self.one, self.two):
            each.stop()
        if self._old:
            self._old.close()
