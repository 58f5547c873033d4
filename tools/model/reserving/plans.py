# SPDX-License-Identifier: GPL-2.0-or-later
"""The searches of the reservation model: where each begins, and what may fail in it."""

from __future__ import annotations

from dataclasses import replace

from enforcer.model.reservations.reservation import ReservationType
from enforcer.model.reservations.roster import RosterMember, RosterRole
from tools.model.reserving.array import Array
from tools.model.reserving.state import Node, Row, Scenario, Store, World, boot, key

LUN = "the LUN"


def plan(by: str, *nodes: str, failures: str = "", guests: bool = False) -> Scenario:
    """A search. Each node is told by words such as "has:p1 away wants:p2 tries:2".

    has: it has this mounted. keeps: it never unmounts. away: its session has ended.
    old: its second path has an older key, and is in its table. dead: the same, but the path is withheld.
    unaware: it does not recognise LIO. ``by`` may end in "+lio", and in "+passed" behind a hypervisor.
    ``guests``: the first two nodes have the same paths.
    """
    told = [[word.partition(":")[::2] for word in node.split()] for node in nodes]
    wants = tuple(tuple(_named(value) for word, value in words if word == "wants") for words in told)
    way, *traits = by.split("+")
    scenario = Scenario("", way, wants, World((Node(),) * len(nodes), tuple(sorted(failures.split()))))
    world = scenario.start._replace(array=Array(guests=guests))
    for n, words in enumerate(map(dict, told)):
        world = world.having(n, Node(int(words.get("tries", "wants" in words))))
        if "has" in words:
            world = _mounted(world, n, _named(words["has"]), scenario)
        if "away" in words:
            world = world._replace(store=world.store._replace(away=world.store.away | {n}))
        if "old" in words or "dead" in words:
            withheld = frozenset({2 * n + 1} if "dead" in words else ())
            node = world.nodes[n]._replace(withheld=withheld, registered=frozenset({2 * n}))
            world = world.having(n, node)._replace(array=world.array.keyed(key(n, 2), 2 * n + 1))
    keeping = frozenset(n for n, node in enumerate(nodes) if "keeps" in node.split())
    name = f"{by}{' of guests' * guests}: {' | '.join(filter(None, (*nodes, failures)))}"
    unaware = frozenset(n for n, node in enumerate(nodes) if "unaware" in node.split())
    scenario = replace(scenario, lio="lio" in traits, passed_through="passed" in traits, unaware=unaware)
    return replace(scenario, keeping=keeping, name=name, start=world)


def _named(word: str) -> str:
    return LUN if word == "lun" else word


def _mounted(world: World, n: int, resource: str, scenario: Scenario) -> World:
    entry, ports, kind = (
        RosterMember(*boot(n), key(n, 1), RosterRole.WRITER),
        scenario.ports(n),
        scenario.kind(resource),
    )
    node = world.nodes[n]._replace(uses=frozenset({resource}), entry=entry, registered=frozenset(ports))
    store = Store((*world.store.members, entry), world.store.leases | {Row(n, resource)}, world.store.away)
    array = world.array.keyed(entry.key, *ports)._replace(
        type=kind, holder=None if kind is ReservationType.WEAR else ports[0]
    )
    return world.having(n, node)._replace(store=store, array=array)


def _each(ways: str, *nodes: str, failures: str = "", guests: bool = False) -> tuple[Scenario, ...]:
    return tuple(plan(by, *nodes, failures=failures, guests=guests) for by in ways.split())


_ALL, _PAUSED, _PAUSED_ON_P1 = "disk map nvme", "has:lun away keeps", "has:p1 away keeps"
QUICK = (
    *_each(_ALL, "has:lun away", "wants:lun"),
    *_each(_ALL, _PAUSED, "wants:lun tries:2", failures="fault"),
    *_each(_ALL, _PAUSED_ON_P1, "wants:p1 tries:2", failures="fault"),
    *_each("disk nvme", _PAUSED, "wants:lun tries:2", failures="fault forget"),
    *_each("nvme", _PAUSED_ON_P1, "has:p2 wants:p1", failures="forget"),
    *_each("nvme", "wants:p1", "wants:p1", failures="expiry"),
    *_each("disk", "has:lun away", "wants:lun keeps", failures="fault"),
    *_each("map", "wants:lun keeps", "wants:lun keeps", failures="expiry"),
    *_each("map", f"{_PAUSED} old", "wants:lun tries:2", failures="fault"),
    *_each("map", f"{_PAUSED} dead", "wants:lun tries:2 keeps", failures="fault"),
    *_each("map", f"{_PAUSED_ON_P1} dead", "wants:p1 tries:2 keeps", failures="fault"),
    *_each("disk+lio", _PAUSED_ON_P1, "has:p2 wants:p1 tries:2 keeps", failures="fault"),
    *_each("disk+lio disk+passed disk+lio+passed", _PAUSED, "wants:lun tries:2 keeps", failures="fault"),
    *_each("disk+lio+passed", _PAUSED_ON_P1, "wants:p1 keeps"),
)
#: In these, a holder that writes must never be evicted.
SPARING = (
    *_each(_ALL, _PAUSED, "wants:lun tries:2", failures="fault", guests=True),
    *_each("disk", "has:p1 keeps", "wants:p2 wants:p1 tries:2", failures="expiry", guests=True),
    *_each("disk", "wants:lun keeps", "wants:lun keeps", failures="expiry", guests=True),
    *_each("disk", "wants:p1 keeps", "wants:p2 keeps", guests=True),
    *_each(_ALL, "has:lun keeps", "wants:lun tries:2", failures="outage"),
)
DEEP = (
    *_each("disk", _PAUSED, "wants:lun", failures="outage reboot", guests=True),
    *_each("nvme", "has:lun away", "wants:lun tries:2", failures="fault"),
    *_each("nvme", "has:lun away wants:lun", "wants:lun", failures="return expiry"),
    *_each("disk", "has:lun away", "wants:lun", failures="forget"),
    *_each("disk", _PAUSED, "wants:lun wants:p1 tries:3", failures="reboot"),
    *_each("disk", "wants:p1 keeps", "wants:p1 keeps", failures="expiry fault"),
    *_each("disk", "wants:lun keeps", "wants:lun keeps", failures="expiry forget"),
    *_each("map", _PAUSED, "wants:lun tries:2", failures="fault forget"),
    *_each("map", _PAUSED, "wants:lun tries:3 keeps", failures="fault fault"),
    *_each("map", f"{_PAUSED} dead", "wants:lun keeps", failures="forget"),
    *_each("map", f"{_PAUSED_ON_P1} dead", "wants:p1 keeps", failures="forget"),
    *_each("map", _PAUSED, "wants:lun", "wants:lun keeps"),
    *_each("disk", _PAUSED, "wants:lun", "wants:lun keeps", failures="expiry"),
    *_each("disk", _PAUSED, "wants:lun", "wants:p1 keeps"),
    *_each("disk", _PAUSED_ON_P1, "wants:p1", "has:p2", failures="reboot"),
    *_each("nvme", _PAUSED, "wants:lun keeps", "wants:lun keeps", failures="fault"),
    *_each("disk nvme", _PAUSED_ON_P1, "wants:p1 keeps", "wants:p2 keeps", failures="fault"),
    *_each("disk nvme", _PAUSED_ON_P1, "wants:p1 keeps", "wants:p2 keeps", failures="forget"),
    *_each("map+lio", f"{_PAUSED} old", "wants:lun tries:2", failures="fault"),
    *_each("map+lio", f"{_PAUSED_ON_P1} dead", "has:p2 wants:p1 tries:2 keeps", failures="fault"),
    *_each("disk+lio", _PAUSED, "wants:lun tries:2", failures="fault forget"),
    *_each("disk+lio", _PAUSED, "wants:lun keeps", "wants:lun keeps unaware"),
)
BREAKS = {
    "reservation-unchecked": "the array takes every write, whoever has the reservation",
    "abort-does-not-wait": "an abort or a reset is answered while a write still lies inside the array",
    "lio-unrecognised": "the array is LIO, and a node that shares the LUN takes its abort for proof",
    "multipathd-registers": "multipathd has a reservation_key, and registers a path of the table again",
    "array-forgets": "the array forgets after the successor has read it for the last time",
    "forgetting-races": "the array forgets, and a third node reserves while the second records its eviction",
}


def broken(name: str) -> Scenario:
    """The search that shows what goes wrong if this assumption does not hold."""
    scenario = plan("map", _PAUSED, "wants:lun keeps", failures="forget" if name == "array-forgets" else "")
    if name == "forgetting-races":
        scenario = plan("nvme", _PAUSED_ON_P1, "wants:p1 keeps", "wants:p2 keeps", failures="forget")
    if name == "lio-unrecognised":
        scenario = plan("disk+lio", _PAUSED_ON_P1, "has:p2 wants:p1 keeps unaware")
    return replace(scenario, breaks=frozenset({name}))
