# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps that the cases about an array's two controllers have in common."""

from __future__ import annotations

import hashlib
import itertools
import sys

from lab_paths import works

from tools.lab import pace
from tools.lab.san import fabric
from tools.lab.san.fabric import Access
from tools.lab.san.initiator import Initiator

SWITCHES = 20
# Each block holds its own number, and is on the array before the next one is written.
_COUNTER = """
import itertools, mmap, os, sys, time
file, block = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_DIRECT | os.O_DSYNC), mmap.mmap(-1, 4096)
for number in itertools.count():
    block[:] = b"%08d" % number * 512
    os.write(file, block)
    print("written", flush=True)
    if os.path.exists("/run/enough"):
        break
    time.sleep(0.3)
"""


def switches():
    """Go back and forth, so that each controller is left in each state."""
    return zip(itertools.cycle((2, 1)), itertools.cycle(fabric.PASSIVE))


def goes_on(san, running):
    """Wait for two more writes, of which none may fail. multipathd may need some of its rounds for that."""
    node, before = running.node, running.output().count("written")

    def stuck():
        reasons = {record["reason"] for record in san.records(node) if record.get("effect") == "refuse"}
        paths = node.ask({"multipathd": 'show paths format "%d %m %t %T %p"'}, 60)["text"]
        return f"no write goes through; refusals: {reasons}\n{paths}"

    def failed():
        return set(running.output().splitlines()) - {"written"}

    pace.until(60, lambda: running.output().count("written") > before + 1 or failed(), stuck, every_s=0.3)
    assert not failed(), stuck()


def survives_twenty_switches(san, stack):
    """node-1 writes through all switches, and node-2 then finds each block."""
    one, two = san.nodes
    works(san, one, stack.mount)
    one.put("/run/counter.py", _COUNTER)
    running = one.spawn(f"exec {sys.executable} -IS /run/counter.py {stack.place}/numbers")
    goes_on(san, running)
    for to, other in itertools.islice(switches(), SWITCHES):
        san.array.switch(to, other)
        goes_on(san, running)
    promised = [lease.value["guarantee"] for lease in san.leases_on(stack.volume).values()]
    one.put("/run/enough", "")
    assert running.wait(60) == 0, running.output()
    works(san, one, stack.umount)
    written = b"".join(b"%08d" % number * 512 for number in range(running.output().count("written")))
    found = works(san, two, f"{stack.mount} && sha256sum <{stack.place}/numbers && {stack.umount}")
    assert found.out.split()[0] == hashlib.sha256(written).hexdigest()
    works(san, two, f"e2fsck -fn {stack.device}")
    return promised


def mounts_beside_standby_paths(san):
    """Without a map, node-1 makes and mounts a filesystem on the one active path, and then on a partition of it."""
    one, initiator = san.nodes[0], san.initiators[san.nodes[0]]
    mapped, active = initiator.device(san.lun), Initiator.disk(2, 0)
    initiator.configure(f"blacklist {{\n wwid {mapped.rpartition('/')[2]}\n}}\n")
    pace.until(30, lambda: not one.run(f"test -e {mapped}").ok, "the map stays")
    san.array.controllers(Access.STANDBY, Access.OPTIMIZED)
    assert not one.run(f"dd if={Initiator.disk(1, 0)} of=/dev/null count=1 iflag=direct").ok

    def use(device):
        works(san, one, f"mkfs.ext4 -qF -E nodiscard {device} 16M && mount {device} /run/m && echo x >/run/m/f")
        promised = [lease.value["guarantee"] for lease in san.leases_on(san.lun).values()]
        works(san, one, "umount /run/m")
        return promised

    whole = use(active)
    works(san, one, f"echo 32MiB,32MiB | sfdisk -q --wipe always {active} && udevadm settle")
    return whole, use(f"{active}-part1")
