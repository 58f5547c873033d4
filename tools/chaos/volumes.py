# SPDX-License-Identifier: GPL-2.0-or-later
"""Two nodes run random LVM commands on one group at once, perhaps while daemons, the store and nodes die.

Any command may be refused. What must hold in the end: a volume is there unless somebody removed it, no node has written
where the other one had a volume mounted, and every file that was synced has its checksum.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from tools.lab import pace
from tools.lab.ends import DAEMON_KILLED
from tools.lab.machines.vm import LostVM, Node
from tools.lab.story import NotAsTold
from tools.lab.uses.volumes import Group, Marks, Place, touches

KINDS = ("create", "extend", "remove", "rename", "snapshot", "move", "mount", "write", "umount")
FAULTS = ("daemon", "store", "node")
MOST_VOLUMES = 10
# A map keeps its name when another node renames its volume, so it is found by its uuid.
_FUNCTIONS = """
map() { dmsetup info -c --noheadings -o uuid,blkdevname | sed -n "s,.*$1:,/dev/,p"; }
tables() { grep ' /run/v/' /proc/mounts | while read dev place rest; do
  dmsetup table $dev | sed "s,^,table ${place##*/} ,"; done; }
"""


@dataclass(eq=False)
class Volume:
    """What the commands that succeeded say of one volume."""

    tag: str
    name: str
    uuid: str
    origin: Volume | None = None
    least_mib: int = 4
    removed: bool | None = False  # None: nobody knows, for the command was cut short
    files: dict[str, str] = field(default_factory=dict)  # name -> checksum


class Run:
    """``fault_every``: so many commands of a node lie between two of its faults; 0 for none."""

    def __init__(self, group: Group, seed: int, fault_every: int = 0) -> None:
        self.group, self.seed, self.fault_every = group, seed, fault_every
        self.volumes: list[Volume] = []
        self.done, self.refused = Counter[str](), Counter[str]()
        self.wrong: list[str] = []
        self.healthy = threading.Lock()  # a node that repairs a fault has it

    def play(self, commands: int) -> None:
        """So many on each node. Raises NotAsTold with all that does not hold."""
        players = [Player(self, node) for node in self.group.cluster.nodes]
        with ThreadPoolExecutor(len(players)) as pool:
            list(pool.map(lambda player: player.play(commands), players))
        for player in players:
            player.end()
        self.group.wait_free()
        self._check(players[0].node)
        if self.wrong:
            raise NotAsTold(f"seed {self.seed}: " + "; ".join(self.wrong[:10]))

    def _check(self, node: Node) -> None:
        listed = self.group.works(node, "vgck vg && lvs --noheadings --units m --nosuffix -o tags,name,size vg")
        there = {tag: (name, float(mib)) for tag, name, mib in map(str.split, listed.splitlines())}
        for volume in self.volumes:
            removed = volume.origin.removed if volume.origin and volume.removed is False else volume.removed
            if removed is not None and removed == (volume.tag in there):
                self.wrong.append(f"{volume.tag} {'is back' if removed else 'is lost'}")
            if volume.tag in there and volume.origin is None:
                name, mib = there[volume.tag]
                read = (
                    f"lvchange -qay vg/{name} && mount /dev/vg/{name} /run/m && (cd /run/m; md5sum f*); umount /run/m"
                )
                self.compare(volume, volume.files, self.group.works(node, read))
                if mib < volume.least_mib:
                    self.wrong.append(f"an extension of {volume.tag} is lost")

    def compare(self, volume: Volume, files: dict[str, str], listing: str) -> None:
        self.done["checksums"] += len(files)
        self.wrong += [
            f"{volume.tag}/{name} has changed" for name, md5 in files.items() if f"{md5}  {name}" not in listing
        ]


class Player:
    """The commands of one node."""

    def __init__(self, run: Run, node: Node) -> None:
        self._run, self._group, self.node = run, run.group, node
        self._other = next(other for other in run.group.cluster.nodes if other is not node)
        self._random, self._word = random.Random(f"{run.seed} {node.name}"), ""
        self._mounted: dict[str, list[Place]] = {}  # by tag, after the last command
        self._marks: Marks = {}

    def play(self, commands: int) -> None:
        every, first = self._run.fault_every, self._group.cluster.nodes.index(self.node)
        kinds = ["create", "create", "mount", "write"]
        while len(kinds) < commands:
            kinds += self._random.sample([*KINDS, "create", "mount", "write"], len(KINDS) + 3)
        for number, kind in enumerate(kinds[:commands], 1):
            self._word = f"{self.node.name}_{number}"
            if every and (number + first * every // 2) % every == 0:
                self._with_fault(kind, FAULTS[(number // every + first) % len(FAULTS)])
            else:
                self._step(kind)

    def end(self) -> None:
        self._shell("true")
        self._group.run(self.node, "umount /run/v/*; pvmove --abort; dmsetup remove_all --noudevsync; rm -rf /dev/vg")
        self._group.works(self.node, "dmsetup mknodes")
        records = self._group.cluster.records(self.node)
        self._run.wrong += [r["reason"] for r in records if "TWO NODES" in r["reason"] or "internal" in r["reason"]]

    def _step(self, kind: str) -> None:
        there = [v for v in self._run.volumes if not v.removed and not (v.origin and v.origin.removed)]
        plain = [v for v in there if v.origin is None]
        mounted, others = ([v for v in plain if (v.tag in self._mounted) == here] for here in (True, False))
        if kind == "create" and len(there) >= MOST_VOLUMES:
            kind = "remove"
        if kind in ("mount", "write", "umount"):
            kind = "mount" if not mounted else "umount" if kind == "mount" and len(mounted) > 1 else kind
        snapshots = [v for v in there if v.origin]
        some = {"write": mounted, "umount": mounted, "mount": others, "remove": there + 3 * snapshots}.get(kind, plain)
        if kind == "create" or not some:
            kind, worked = "create", self._create("-Wy -L 4M vg", None)
        else:
            worked = self._act(kind, self._random.choice(some))
        (self._run.done if worked else self._run.refused)[kind] += 1

    def _create(self, how: str, origin: Volume | None) -> bool:
        word = self._word
        mkfs = "true" if origin else f"mkfs.ext4 -qF /dev/vg/{word}"
        uuid = f"dmsetup info -c --noheadings -o uuid vg-{word}"
        said = self._shell(f"lvcreate -qqy --addtag {word} -n {word} {how} && {mkfs} >&2 && {uuid}")
        if said is not None:
            self._run.volumes.append(Volume(word, word, said.split()[0][-32:], origin))
        return said is not None

    def _act(self, kind: str, volume: Volume) -> bool:
        name, place, word, files = f"vg/{volume.name}", f"/run/v/{volume.tag}", self._word, dict(volume.files)
        if kind == "snapshot":
            return self._create(f"-s -L 2M {name}", volume)
        if kind == "remove" and self._run.fault_every and not volume.removed:
            volume.removed = None
        refresh = f"lvchange -qq --refresh {name};" if self._random.random() < 0.7 else ""
        said = self._shell(
            {
                "extend": f"lvextend -qqL +1M {name}",
                "remove": f"lvremove -qqy {name}",
                "rename": f"lvrename -qq {name} {word}",
                "move": f"pvmove -qqi0 -n {volume.name} $A $B || pvmove -qqi0 -n {volume.name} $B $A",
                "mount": f"lvchange -qqay {name}; {refresh} mkdir -p {place}"
                f" && mount -ct ext4 $(map {volume.uuid}) {place} && (cd {place}; md5sum f*; true)",
                "write": f"head -c 20k /dev/urandom > {place}/f{word} && sync -f {place} && md5sum {place}/f{word}",
                "umount": f"umount {place} && lvchange -qqan {name}" if not refresh else f"umount {place}",
            }[kind]
        )
        if said is None:
            return False
        if kind == "mount":
            self._run.compare(volume, files, said)
        elif kind == "write":
            volume.files[f"f{word}"] = said.split()[0]
        elif kind == "extend":
            volume.least_mib += 1
        elif kind == "rename":
            volume.name = word
        elif kind == "remove":
            volume.removed = True
        return True

    def _shell(self, command: str) -> str | None:
        """Its output, or None if it has failed. Sectors that were mounted before it and after it are checked."""
        done = self._group.run(self.node, f"{_FUNCTIONS}\n{command}; rc=$?; tables; exit $rc", 240)
        if done.timed_out:
            raise pace.TooLate(f"{self.node.name}: {command}: {done}")
        print(self._word, command[:60], "" if done.ok else " ".join(done.err.split())[:150])
        mounted: dict[str, list[Place]] = {}
        for line in (line for line in done.out.splitlines() if line.startswith("table ")):
            mounted.setdefault(line.split()[1], []).extend(self._group.places(self.node, line))
        marks = self._group.marks()
        for write in self._group.writes(self._other, self._marks) if self._mounted else ():
            for tag in mounted.keys() & self._mounted.keys():
                if touches(write, mounted[tag]) and touches(write, self._mounted[tag]):
                    self._run.wrong.append(f"{self._other.name} wrote into {tag}, mounted on {self.node.name}")
        self._mounted, self._marks = mounted, marks
        return done.out if done.ok else None

    def _with_fault(self, kind: str, fault: str) -> None:
        """The fault comes at some moment of the command."""
        with self._run.healthy, ThreadPoolExecutor(1) as pool:
            delay_s = self._random.uniform(0.2, 1.5)
            step = pool.submit(self._step, kind)
            time.sleep(delay_s)
            print(self._word, "fault:", fault)
            self._strike(fault)
            if not (fault == "node" and isinstance(step.exception(), LostVM)):
                step.result()
            if fault == "node":
                self._mounted = {}
                self._group.boot(self.node)
            # what an administrator does after LVM was cut short
            suspended = "dmsetup info -c --noheadings -o name -S suspended=1"
            self._shell(f"for m in $({suspended}); do dmsetup resume --noudevsync $m; done; pvmove --abort")
        self._run.done[f"fault: {fault}"] += 1

    def _strike(self, fault: str) -> None:
        cluster, node = self._group.cluster, self.node
        if fault == "node":
            node.kill()
        elif fault == "daemon":
            node.run(DAEMON_KILLED)
            cluster.ready(node, daemon=cluster.start_daemon(node))
        else:
            assert cluster.lab.etcd is not None
            cluster.lab.etcd.kill()
            time.sleep(5)
            cluster.lab.etcd.start()
            cluster.ready(node)
