# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up node with udev, the real script of the hold, and the real daemon. The daemon's clock stands still."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import subprocess
import time
from dataclasses import replace
from functools import cache
from pathlib import Path
from uuid import UUID

from lab_daemon import SETTINGS, Lab
from lab_day import ROOT, enforcer

from enforcer import settings
from enforcer.boot.hold import hold_list, switch, system_stacks
from enforcer.boot.hold.hold_list import LIST, SCRIPT, dashed
from enforcer.boot.hold.rebuilding import ImageRebuilder
from enforcer.cli import arguments, main
from enforcer.cli.planning import this_node
from enforcer.cli.setup import hold as setup_hold
from enforcer.daemon.assembly import assemble
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.control import server
from enforcer.daemon.wiring import core
from enforcer.daemon.wiring.core import StartOptions
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import Holder, NodeRecord
from enforcer.settings import StoreKind
from enforcer.storage import nodes
from enforcer.storage.identity import all_devices, system
from enforcer.stores.sqlite import SqliteStore
from tools.rig import labels
from tools.rig.disks import Disks
from tools.rig.gate import FakeGate
from tools.rig.initramfs import archive
from tools.rig.labels import EXTENT, FIRST, Volume, lvm_id
from tools.rig.machine import Machine, Mount, naa, page83
from tools.rig.mapper import Linear
from tools.rig.uevents import Uevents

SHIPPED = ROOT / "tools/shipped/hold"
IMAGE = "boot/initrd.img-6.12"
SECTORS = 32768
ARRAY = UUID("11111111-2222-3333-4444-555555555555")
CACHED = UUID(int=6)
STARTERS = {f"usr/lib/udev/rules.d/{name}.rules": "RUN" for name in ("64-md-raid-assembly", "69-lvm", "69-bcache")}
DRACUT = {"usr/lib/dracut-lib.sh": "#"}
INITRAMFS_TOOLS = {"conf/initramfs.conf": "#"}
SYSTEM = "system-stacks"  # what the stand-in for the image's script lists; without this file, it fails
POOL = (Volume("pool", "thin-pool", ("pool_tmeta", "pool_tdata")), Volume("pool_tmeta"), Volume("pool_tdata"))
THIN = (Volume("plain"), Volume("thin", "thin", ("pool",)), *POOL)
_parser = cache(arguments.parser)


def wwn(disk: str) -> str:
    """The name of the LUN that ``Node.disk`` makes for ``sda`` to ``sdf``."""
    return "wwn-0x6" + disk[2] * 31


def rule(mode: str, *masks: str, match: str = "", more: str = "") -> str:
    """A rule whose id is made of its mode and its masks."""
    name = "".join(filter(str.isalnum, mode + "".join(masks)))[:40]
    match = ", ".join(filter(None, (masks and f"device = {json.dumps(masks)}", match)))
    on = '["mount", "swap", "write-open", "dm-load", "loop"]'
    return f'[[rule]]\nid = "{name}"\nmode = "{mode}"\non = {on}\nmatch = {{ {match} }}\n{more}\n'


SAN = rule("enforce", "wwn-*")


class Host(Machine):
    """Disks and stacks, and the script as udev runs it. A device node is a plain file."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, "node-1")
        self.disks = Disks(root)
        self.numbers: dict[int, DevNum] = {}  # of the nodes, by inode
        self.properties: dict[str, dict[str, str]] = {}
        self._groups: dict[str, tuple[str, list[str]]] = {}
        self.has({"proc/cmdline": "ro\n", "etc/fstab": "", "etc/udev/udev.conf": "", "run/udev/control": ""})

    def has(self, files):
        for path, text in files.items():
            self.write(path, text)
        return self

    @contextlib.contextmanager
    def having(self, files):
        """Have these files only within."""
        before = {path: (self.root / path).read_bytes() for path in files if (self.root / path).exists()}
        yield self.has(files)
        for path in files:
            (self.root / path).unlink()
        self.has(before)

    def disk(self, name, *, lun="", wire="rport-3:0-1"):
        """Add a SCSI disk. With ``lun`` it is another path to that disk."""
        digits, number = wwn(lun or name)[6:], f"8:{16 * (ord(name[2]) - ord('a'))}"
        self.scsi(name, number, wire=wire, vpd83=page83(naa(digits)), wwid=f"naa.{digits}", size=SECTORS)
        self.write(self.dirs[name] / "device/state", "running\n")
        return name

    def partition(self, disk, number):
        dev = self.number(disk)
        self.part(disk, number, f"{dev.major}:{dev.minor + number}", start=8192 * number, size=8192)
        return f"{disk}{number}"

    def map(self, name, uuid, *lower, size=SECTORS):
        dev = self.dm(sum(each.startswith("dm-") for each in self.dirs), name, uuid, *lower, size=size)
        self.disks.mapper.names[dev] = name, uuid
        self.link(f"dm-{dev.minor}", f"mapper/{name}")
        return f"dm-{dev.minor}"

    def multipath(self, *paths):
        made = self.map("mpatha", f"mpath-3{wwn(paths[0])[6:]}", *paths)
        self.disks.mapper.multipath[self.number(made)] = [*map(self.number, paths)]
        return made

    def kpartx(self, whole, number):
        name, uuid = self.disks.mapper.names[self.number(whole)]
        made = self.map(f"{name}{number}", f"part{number}-{uuid}", whole, size=8192)
        self.disks.mapper.linear[self.number(made)] = Linear(8192 * number, 8192, self.number(whole))
        return made

    def link(self, name, path):
        """Make the node of a device, and a link to it below /dev."""
        (node := self.root / "dev" / name).touch()
        self.numbers[node.stat().st_ino] = self.number(name)
        (link := self.root / "dev" / path).parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(node)

    def label(self, name, head, kind, uuid, **more):
        self.disks.heads[self.number(name)] = head
        self.properties[name] = {"ID_FS_TYPE": kind, "ID_FS_UUID_ENC": uuid, **more}
        self.udev(name, **self.properties[name])

    def mirror(self, *members):
        """Write the labels of the md array "books", which does not run."""
        head = bytes(labels.MD_AT) + labels.md_label(ARRAY.bytes)
        for name in members:
            self.label(name, head, "linux_raid_member", str(ARRAY), ID_FS_LABEL="any:books")

    def assemble(self, *members):
        self.mirror(*members)
        self.md(0, ARRAY.bytes, *members)
        self.link("md0", "md/books")
        self.udev("md0", MD_DEVNAME="books")
        return "md0"

    def bcache(self, name):
        self.label(name, bytes(labels.BCACHE_AT) + labels.bcache_label(CACHED.bytes), "bcache", str(CACHED))

    def group(self, disk, volumes=THIN, name="vg", settings=""):
        self.label(disk, labels.group_head(name, volumes, disk, settings), "LVM2_member", dashed(lvm_id(disk)))
        self._groups[name] = disk, [each.name for each in volumes]

    def activate(self, volume, *lower, group="vg", target="thin", layer=""):
        """Start a plain volume, or with ``lower`` one that has this target."""
        disk, volumes = self._groups[group]
        uuid = f"LVM-{lvm_id(group)}{lvm_id(volume)}{layer}"
        made = self.map(f"{group}-{volume}{layer}", uuid, *lower or [disk], size=EXTENT)
        if lower:
            self.disks.mapper.others[self.number(made)] = target
        else:
            start = FIRST + EXTENT * volumes.index(volume)
            self.disks.mapper.linear[self.number(made)] = Linear(start, EXTENT, self.number(disk))
        return made

    def activate_thin(self, volume="thin"):
        parts = self.activate("pool_tmeta"), self.activate("pool_tdata")
        return self.activate(volume, self.activate("pool", *parts, target="thin-pool", layer="-tpool"))

    def boots_from(self, name):
        self.show_mounts([Mount(1, self.number(name), "/", f"/dev/{name}")])

    def script(self, *words, shell=("sh",), **variables):
        environment = {"PATH": os.defpath, "ENFORCER_ROOT": str(self.root), **variables}
        done = subprocess.run([*shell, SHIPPED / "hold", *words], env=environment, capture_output=True, text=True)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    def event(self, name, **more):
        """Return the properties that the script gives to a device, without their prefix."""
        dev, path = self.number(name), f"/{self.dirs[name].relative_to(self.root / 'sys')}"
        told = {"DEVPATH": path, "DEVNAME": f"/dev/{name}", "MAJOR": str(dev.major), "MINOR": str(dev.minor)}
        said = self.script("judge", **told, **self.properties.get(name, {}), **more)
        return dict(line.removeprefix("ENFORCER_").split("=", 1) for line in said.splitlines())

    def verdicts(self, *names):
        """Return the script's verdicts as words."""
        return " ".join(self.event(name).get("HOLD", "free") for name in names)


class _Store(SqliteStore):
    def __init__(self, me, path, shared):
        super().__init__(me, path)
        self._shared = shared

    async def nodes(self):
        return *await super().nodes(), NodeRecord(Holder("node-2", "boot", "session"), "", (*self._shared,), True)


class Node(Host):
    """Its daemon starts at the first question. Its store is sqlite, but the settings name a shared one."""

    def __init__(self, where: Path, patch, runner: asyncio.Runner) -> None:
        self.lab = Lab(where)
        (where / "root").rename(where / "unused")
        super().__init__(where / "root")
        self._runner, self._stack = runner, None
        self.socket = where / "run/control.sock"
        self.tools: list[list[str]] = []  # the commands that have built an initramfs
        self.tool_status = 0
        self.shared: list[str] = []  # the LUNs that another node sees
        self.in_image = STARTERS | INITRAMFS_TOOLS
        self.has({**STARTERS, SCRIPT: "", "usr/lib/modules/6.12/modules.dep": "", "usr/sbin/mkinitramfs": ""})
        self.has({system_stacks.SCRIPT: f'cat "$ENFORCER_ROOT/{SYSTEM}"\n', SYSTEM: "", "usr/bin/dracut": ""})
        self.has({"usr/lib/systemd/system-generators/enforcer-fstab-generator": ""})
        self.policy(SAN)
        (where / "enforcer.toml").write_text(SETTINGS.format(where=where))
        self.settings = settings.load(where / "enforcer.toml")
        self.set("store", kind=StoreKind.EXTERNAL, schema=2)
        look = this_node.scan
        patch.setattr(setup_hold, "make_rebuilder", lambda _: self.rebuilder())
        patch.setattr(main, "parser", _parser)
        patch.setattr(settings, "load", lambda *_, **__: self.settings)
        patch.setattr(settings, "load_for_repair", lambda *_, **__: self.settings)
        patch.setattr(core, "make_store", lambda _, me, *__: _Store(me, where / "leases.sqlite", self.shared))
        patch.setattr(this_node, "scan", lambda socket: look(socket, self.root))
        patch.setattr(all_devices, "DiskAccess", lambda **_: self.disks)
        patch.setattr(server, "_uid", lambda _: 0)
        patch.setattr(nodes, "number_of", lambda info: self.numbers.get(info.st_ino))
        patch.setattr(system, "filesystem_of", lambda _: DevNum(0, 1))  # so the made-up mountinfo decides
        patch.setattr("sys.stdin", io.StringIO())

    def set(self, section, **values):
        self.settings = replace(self.settings, **{section: replace(getattr(self.settings, section), **values)})

    def policy(self, *rules):
        file = self.lab.where / "policy.d/50-site.toml"
        file.write_text("".join(rules))
        file.chmod(0o644)
        if self._stack:
            self.ask("policy-reload")
        return self

    def start(self, *, audit_only=False):
        """Start the daemon, or restart it."""
        self.stop()
        self._stack = contextlib.AsyncExitStack()
        start = StartOptions(self.settings, False, audit_only, self.root, self.disks, uevents=Uevents())
        self._runner.run(assemble(start, FakeGate().in_force(), DaemonTasks(), self._stack))
        self._runner.run(self._runner.get_loop().settle())
        return self

    def stop(self):
        if stack := self._stack:
            self._stack, loop = None, self._runner.get_loop()
            ahead_s = loop.now_s - time.monotonic()
            loop.time = lambda: time.monotonic() + ahead_s  # the daemon's end may wait for a timer
            self._runner.run(stack.aclose())
            loop.now_s = loop.time()
            del loop.time

    def _with_daemon(self, work):
        if not self._stack:
            self.start()
        return self._runner.run(work)

    def ask(self, verb, **fields):
        return self._with_daemon(self.lab.ask(verb, **fields))

    def beside_daemon(self, call, *arguments, **more):
        """Call something that asks the daemon."""
        return self._with_daemon(asyncio.to_thread(call, *arguments, **more))

    def run(self, *words):
        return self.beside_daemon(enforcer, "--socket", self.socket, *words)

    def hold(self):
        """Switch the hold on, and leave the initramfs as it is."""
        switch.accept(self.root)
        self.ask("hold", turn_on=True)
        assert switch.is_on(self.root)
        return self

    def without_hold(self):
        """Keep the daemon from switching the hold on."""
        switch.decline(self.root)
        return self

    def findings(self):
        """Return the findings about the next boot, as ``enforcer status`` gets them."""
        return [each for each in self.ask("status")["findings"] if each["code"].startswith("boot-")]

    def found(self):
        return [(each["code"], each["subject"]) for each in self.findings()]

    def exposed(self):
        """Return the messages and remedies of the hold's findings, with the labels as they are now."""
        return " ".join(f"{each['message']}; {each['remedy']}" for each in self.ask("hold")["findings"])

    def listing(self):
        return hold_list.parse((self.root / LIST).read_text())

    def build(self, files=None, into=None):
        """Build the initramfs. As by the real hooks, it gets the hold if that is on and the system is known."""
        held = {}
        if switch.is_on(self.root) and (self.root / SYSTEM).exists():
            copies = {system_stacks.SCRIPT: system_stacks.SCRIPT, system_stacks.IN_IMAGE: SYSTEM}
            held = {path: (self.root / source).read_text() for path, source in copies.items()}
        self.write(
            "new", archive({path: text.encode() for path, text in {**self.in_image, **held, **(files or {})}.items()})
        )
        (target := self.root / (into or IMAGE)).parent.mkdir(parents=True, exist_ok=True)
        (self.root / "new").rename(target)
        return self

    def rebuilder(self):
        return ImageRebuilder(self.root, self._tool, lambda _: None)

    def _tool(self, command):
        """Stand in for the tools. One that fails leaves half a file. The hooks of the boot loader really run."""
        self.tools.append([*command])
        if command[0] == "run-parts":
            return subprocess.call(command)
        if command[-1] != "reload":
            self.build(into=Path(command[-2]))
            if self.tool_status:
                os.truncate(command[-2], 100)
        return self.tool_status
