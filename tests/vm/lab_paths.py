# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps that the cases about paths have in common."""

from __future__ import annotations

from tools.lab import pace
from tools.lab.san.fabric import ISCSI, PORTALS
from tools.lab.san.stacks import Stack
from tools.lab.story import Story

QUEUE_FOR_EVER = "overrides {\n no_path_retry queue\n}\n"


def works(san, node, command, timeout_s=60):
    return Story(san, print).works(node, command, timeout_s)


def made(san, layer, volume):
    stack = Stack(layer, volume)
    stack.make(san)
    return stack


def refusal(san, node, command):
    """Run a command that must fail, and return the record of its refusal."""
    since = san.now_ns(node)
    outcome = node.run(command, 120)
    assert not outcome.ok, f"{node.name} was not refused: {command}"
    refusals = pace.until(
        10, lambda: [r for r in san.new_records(node, since) if r["effect"] == "refuse"], f"no record: {outcome}"
    )
    return refusals[-1]


def portals(san, transport, *, on, nodes=(1,)):
    for portal in PORTALS[transport]:
        san.array.portal(transport, portal, on=on, nodes=nodes)


def restart(san, node):
    san.stop_daemon(node)
    san.ready(node, daemon=san.start_daemon(node))


def one_path(san, node):
    """Leave the node one path in its map of the LUN."""
    san.initiators[node].logout(ISCSI, 2, 3)
    san.initiators[node].wait_for(san.lun, (1,))


def one_plain_disk(san, node):
    """Leave the node one path to the LUN, and no map. Returns its name."""
    initiator = san.initiators[node]
    initiator.configure(f"blacklist {{\n wwid {initiator.device(san.lun).rpartition('/')[2]}\n}}\n")
    pace.until(30, lambda: not node.run(f"test -e {initiator.device(san.lun)}").ok, "the map stays")
    initiator.logout(ISCSI, 2, 3)
    (disk,) = initiator.disks(san.lun)
    return disk


def moves(san, stack, to):
    """Nobody keeps the lease, and the node can write to the filesystem."""
    san.wait_unleased(stack.volume)
    works(san, to, f"{stack.mount} && echo x >{stack.place}/{to.name} && {stack.umount}")
