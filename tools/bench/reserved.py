# SPDX-License-Identifier: GPL-2.0-or-later
"""How long a reserved LUN is out of use after its holder's plug is pulled, and the shortest ``ttl`` that holds."""

from __future__ import annotations

import re
import shlex
import sys
import time
from collections.abc import Callable
from statistics import median

from tools.bench.figures import Figure
from tools.lab import pace
from tools.lab.machines.vm import CommandFailed, Node
from tools.lab.san.array import Volume
from tools.lab.san.initiator import Initiator
from tools.lab.san.reserved import ReservedSan
from tools.lab.san.stacks import Layer, Stack

RUNS = 10
USUAL_TTL_S, ALLOWED_S = 10, 5  # a takeover should take no longer than their sum
LADDER = {3: 0.5, 4: 1.0, 6: 1.5}  # ttl and renew, in seconds
RENEW_S = {**LADDER, USUAL_TTL_S: 2.0}
HEALTHY_S = 5.0  # in each run on the ladder, the holder must keep its LUNs so long against a caller that waits
# The console is a file on the host, so what it says outlasts the plug.
_WRITER = """
import itertools, os, sys, time
name, place = sys.argv[1:]
file, console = os.open(place + "/numbers", os.O_WRONLY | os.O_CREAT), os.open("/dev/console", os.O_WRONLY)
for number in itertools.count(1):
    os.write(file, b"%d\\n" % number)
    os.fsync(file)
    os.write(console, f"synced {name} {number}.\\n".encode())
    time.sleep(0.2)
"""
Say = Callable[[str], None]


class Harm(Exception):
    """Synced data is lost. No figure counts after that."""


class ShortSan(ReservedSan):
    """A rung of the ladder."""

    def configure(self, node: Node) -> None:
        super().configure(node)
        file = "/etc/enforcer/enforcer.toml"
        node.put(file, re.sub('renew = ".*"', f'renew = "{RENEW_S[self.ttl_s]:g}s"', node.get(file).decode()))


def usual(san: ReservedSan, runs: int, say: Say) -> list[Figure]:
    """Take the figures of a SAN that has just started. Raises Harm, CommandFailed, TooLate."""
    return _figures(san, runs, 0.0, say)


def shortest(series: str, runs: int, say: Say) -> list[Figure]:
    """Climb the ladder to the first ``ttl`` with which all runs succeed. Raises Harm."""
    for ttl_s in LADDER:
        try:
            with ShortSan(series, ttl_s=ttl_s) as san:
                return _figures(san, runs, HEALTHY_S, say)
        except (CommandFailed, pace.TooLate) as error:
            say(f"ttl {ttl_s} s does not hold: {error}")
    return []


def _figures(san: ReservedSan, runs: int, healthy_s: float, say: Say) -> list[Figure]:
    took, renew_s = list[dict[str, float]](), RENEW_S[san.ttl_s]
    for run in range(runs):
        if run:
            san.anew()
        took.append(_run(san, healthy_s + renew_s * run / runs))  # the plugs are spread over the time of a renewal
        say(f"ttl {san.ttl_s} s, run {run + 1}: " + ", ".join(f"{by} {s:.1f} s" for by, s in took[-1].items()))
    return [
        Figure(
            f"takeover by reservation, {by}, ttl {san.ttl_s} s, renew {renew_s:g} s",
            median(times := [each[by] for each in took]),
            "s",
            f"ttl + {ALLOWED_S} s",
            san.ttl_s + ALLOWED_S,
            f"from the plug to the other node's first write; median of {runs}, {min(times):.1f} to {max(times):.1f} s",
        )
        for by in took[0]
    ]


def _run(san: ReservedSan, healthy_s: float) -> dict[str, float]:
    """Pull the plug once. Returns the seconds for each transport."""
    one, two = san.nodes
    stacks = [Stack(Layer.BARE, volume) for volume in (san.lun, san.namespace)]
    san.let_callers_wait()
    for stack in stacks:
        one.run(f"mkfs.ext4 -qF -E nodiscard {Initiator.device(stack.volume)} 32M && {stack.mount}", 120, check=True)
        one.spawn(f"exec {sys.executable} -IS -c {shlex.quote(_WRITER)} {stack.volume.name} {stack.place}")
    pace.until(60, lambda: all(_synced(one, stack.volume) for stack in stacks), "the holder does not write")
    mark, sessions = san.array.mark(), _sessions(san)
    callers = [two.spawn(stack.mount) for stack in stacks]
    time.sleep(healthy_s)
    if _sessions(san) != sessions or san.array.writes(node=two, since=mark):
        raise CommandFailed("a healthy node has lost its session")
    pulled_s = time.time()
    one.kill()
    for stack, caller in zip(stacks, callers, strict=True):
        if caller.wait(60) != 0:
            raise CommandFailed(f"the caller that waits does not get {stack}: {caller.output()}")
    for stack in stacks:
        synced, found = _synced(one, stack.volume), two.run(f"cat {stack.place}/numbers").out.split()
        if found[:synced] != [str(number) for number in range(1, synced + 1)]:
            raise Harm(f"{stack}: {synced} lines were synced, and the file has {len(found)}: {found[-3:]}")
    return {s.volume.transport: san.array.writes(s.volume, two, since=mark)[0].at_s - pulled_s for s in stacks}


def _synced(node: Node, volume: Volume) -> int:
    """Read the last number whose fsync has returned."""
    found = re.findall(rf"synced {volume.name} (\d+)\.", node.console.read_text(errors="replace"))
    return int(found[-1]) if found else 0


def _sessions(san: ReservedSan) -> dict[str, int]:
    assert san.lab.etcd is not None
    return {key: each.lease for key, each in san.lab.etcd.records("/enforcer/lab/node/").items()}
