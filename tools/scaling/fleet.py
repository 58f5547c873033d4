# SPDX-License-Identifier: GPL-2.0-or-later
"""A fleet in a box: what a cluster of a thousand nodes asks of etcd, and what that costs each of them.

Three real members run on loopback. Every node has a session and has told which LUNs it sees, by the product's own
store. A few nodes also do the daemon's whole rounds. As all nodes do the same, these stand for the others: the copies
that a thousand daemons keep would not fit into one machine's memory.

Nothing waits for the next round to be due. The figures are what one round costs, and the last lines say what follows
from that if each node has one every 3 s, as the daemon does, and renews its session every 5 s, as is the default.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import resource
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from enforcer.daemon.reconcile.reconcile import EVERY_S
from enforcer.stores.etcd.connection.api import Etcd, get, get_prefix, put
from enforcer.stores.etcd.records import KeyLayout
from tools.lab.servers.etcd import EtcdError, EtcdServer
from tools.rig import many_luns
from tools.scaling.curve import Curve
from tools.scaling.fleet_node import WITHIN_S, Member, Site, daemon_of
from tools.scaling.meter import Cost, Meter, a_second
from tools.scaling.traffic import CountingClient

SIZES = (10, 100, 1000)
QUICK = (30, 300)  # sizes for a curve
LUNS = 100  # that each node sees
SAMPLE = 6  # nodes that do whole rounds
ROUNDS = 10
READS = 300  # bare ones
LEASES = 100
RENEW_S = 5.0
AT_ONCE = 16  # nodes that join at a time


@dataclass
class Fleet:
    """One size."""

    nodes: int
    costs: list[Cost] = field(default_factory=list)
    by_member: list[int] = field(default_factory=list)  # how many nodes each of them serves
    lease: float = 0.0  # how long taking one lasts, as a multiple of two bare calls

    def of(self, what: str) -> Cost:
        return next(cost for cost in self.costs if cost.what == what)

    def a_second(self) -> Cost:
        """What each node costs on average, while nothing changes."""
        return a_second([(self.of(QUIET), 1 / EVERY_S), (self.of(RENEWAL), 1 / RENEW_S)])


BARE = "one linearizable read, bare"
RENEWAL = "a renewal of the session"
FIRST = "the first round: everything is read"
QUIET = "a round in which nothing has changed"
BUSY = "a round after a mount and an umount elsewhere"


async def measured(nodes: int, server: EtcdServer, place: Path, say: Callable[[str], None]) -> Fleet:
    """A fleet of so many nodes, from its beginning to its end."""
    site = Site(tuple(member.url for member in server.members), f"fleet-{nodes}", place)
    meter, fleet = Meter(member.process for member in server.members), Fleet(nodes)
    async with _joined(nodes, site, say) as members:
        await meter.learn_idle()
        clients = [member.client for member in members]
        fleet.by_member = sorted(Counter(client.endpoints[0] for client in clients).values())
        fleet.costs.append(await meter.cost(BARE, READS, clients[:1], lambda: _read(clients[0], site)))
        fleet.costs.append(await meter.cost(RENEWAL, nodes, clients, lambda: _renew(members)))
        fleet.lease = await _lease_by_calls(members[0], site)
        say(f"{SAMPLE} of them do their rounds")
        await _rounds(members, site, meter, fleet)
    return fleet


async def _rounds(members: Sequence[Member], site: Site, meter: Meter, fleet: Fleet) -> None:
    *some, other = members[: SAMPLE + 1]
    clients = [member.client for member in some]
    daemons = [daemon_of(member, site) for member in some]

    async def once() -> None:
        for daemon in daemons:
            await daemon.reconciler.run_once()
            assert not daemon.state.error, daemon.state.error

    async def quiet() -> None:
        for _ in range(ROUNDS):
            await once()

    fleet.costs.append(await meter.cost(FIRST, len(some), clients, once))
    await once()  # each hears what the others have published in their first one
    await once()
    fleet.costs.append(await meter.cost(QUIET, len(some) * ROUNDS, clients, quiet))
    busy = []
    for _ in range(ROUNDS):
        await other.use(many_luns.name(LUNS))
        await asyncio.sleep(0.02)  # until every member of etcd has written it down
        busy.append(await meter.cost(BUSY, len(some), clients, once))
    fleet.costs.append(_mean(busy))


def _mean(costs: Sequence[Cost]) -> Cost:
    def of(each: Callable[[Cost], float]) -> float:
        return sum(map(each, costs)) / len(costs)

    return Cost(
        costs[0].what, of(lambda c: c.requests), of(lambda c: c.bytes), of(lambda c: c.node_s), of(lambda c: c.server_s)
    )


async def two_calls_s(member: Member, site: Site) -> float:
    """How long it takes to read and to write as little as a lease takes."""
    etcd, key = Etcd(member.client), f"{KeyLayout(site.cluster).root}bare/{member.holder.node}"
    began = time.perf_counter()
    await etcd.read([get_prefix(key)], budget_s=WITHIN_S)
    await etcd.write([], [put(key, b"x" * 200)], budget_s=WITHIN_S)
    return time.perf_counter() - began


async def _lease_by_calls(member: Member, site: Site) -> float:
    """How long taking a lease lasts, as a multiple of two calls that read and write as little as it takes."""
    ratios = []
    for number in range(LEASES):
        bare_s, began = await two_calls_s(member, site), time.perf_counter()
        token = await member.take(many_luns.name(LUNS + number))
        ratios.append((time.perf_counter() - began) / bare_s)
        await member.give(many_luns.name(LUNS + number), token)
    return median(ratios)


async def _read(client: CountingClient, site: Site) -> None:
    etcd = Etcd(client)
    for _ in range(READS):
        await etcd.read([get(KeyLayout(site.cluster).root)], budget_s=WITHIN_S)


async def _renew(members: Sequence[Member]) -> None:
    for member in members:
        await member.session.renew(budget_s=WITHIN_S)


@contextlib.asynccontextmanager
async def _joined(nodes: int, site: Site, say: Callable[[str], None]) -> AsyncIterator[list[Member]]:
    """All nodes while they live."""
    members = [Member(site, f"node-{number:04}") for number in range(nodes)]
    say(f"{nodes:,} nodes join")
    luns = frozenset(many_luns.name(number) for number in range(LUNS))
    try:
        for at in range(0, nodes, AT_ONCE):
            await asyncio.gather(*(member.join(luns) for member in members[at : at + AT_ONCE]))
        yield members
    finally:
        for member in members:
            await member.client.close()


@contextlib.contextmanager
def box() -> Iterator[tuple[EtcdServer, Path]]:
    """Three members, and what each node sees of its disks."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 8 * SIZES[-1])), hard))
    with tempfile.TemporaryDirectory(prefix="enforcer-fleet-") as place:
        many_luns.make(Path(place) / "root", LUNS, mounted=0)
        server = EtcdServer(Path(place), 3)
        try:
            server.start()
            yield server, Path(place) / "root"
        finally:
            server.stop()


def run(sizes: Sequence[int] = SIZES, say: Callable[[str], None] = lambda _: None) -> Iterator[Fleet]:
    """Each size in turn, on the same etcd. Raises EtcdError."""
    say("three members of etcd start")
    with box() as (server, place):
        for nodes in sizes:
            yield asyncio.run(measured(nodes, server, place, say))


def curves() -> Iterator[Curve]:
    """What a round costs the node itself."""
    fleets = list(run(QUICK))
    for what in (QUIET, BUSY):
        yield Curve(f"etcd: {what}", "nodes", tuple((fleet.nodes, fleet.of(what).node_s) for fleet in fleets))


def table(fleet: Fleet) -> str:
    """For people."""
    each = fleet.a_second()
    head = f"{fleet.nodes:,} nodes, {LUNS} LUNs each"
    return "\n".join(
        [
            f"{head:<50}{'requests':>9}{'KiB':>10}{'CPU ms':>9}{'etcd ms':>9}",
            *(cost.row() for cost in (*fleet.costs, each)),
            f"  {fleet.nodes:,} times that: {each.requests * fleet.nodes:,.0f} requests and "
            f"{each.bytes * fleet.nodes / 1024:,.0f} KiB a second, {each.server_s * fleet.nodes:.2f} CPUs of etcd",
            f"  nodes on each member of etcd: {', '.join(map(str, fleet.by_member))}",
            f"  a lease takes {fleet.lease:.2f} times as long as two bare calls",
        ]
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tools.scaling.fleet",
        description="Measure what a fleet of nodes asks of etcd.",
        epilog="example: python -m tools.scaling.fleet 10 300",
    )
    parser.add_argument("sizes", nargs="*", type=int, default=SIZES, metavar="NODES", help="sizes of the fleet")
    options = parser.parse_args(arguments)
    if min(options.sizes) <= SAMPLE:
        parser.error(f"a fleet has more than {SAMPLE} nodes")
    try:
        for fleet in run(options.sizes, lambda what: print(f"fleet: {what}", flush=True)):
            print(f"\n{table(fleet)}\n", flush=True)
    except EtcdError as error:
        print(f"fleet: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("fleet: interrupted; everything has ended", file=sys.stderr)
        return 130
    return 0


if __name__ == "__main__":
    os.umask(0o077)
    sys.exit(main())
