# SPDX-License-Identifier: GPL-2.0-or-later
"""The one way in which a feature joins the daemon: its file in this folder returns a :class:`Feature`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

from enforcer.daemon.control.server import Answer, PeerVerb, Verb
from enforcer.kernel.events import KernelEvent
from enforcer.model.findings import Finding
from enforcer.model.intent import Intent, Verdict
from enforcer.model.lease import HeldLease
from enforcer.stores.interface import StoreReader

T = TypeVar("T")
LoopFactory = Callable[[], Coroutine[object, object, None]]


@dataclass(frozen=True, kw_only=True)
class Feature:
    """A feature's verbs, listeners and loops. A subclass adds the parts that other features need."""

    reading: Mapping[str, Verb] = field(default_factory=dict)  # for everybody who may connect
    acting: Mapping[str, Verb] = field(default_factory=dict)  # for root
    for_peer: Mapping[str, PeerVerb] = field(default_factory=dict)  # for root; the verb learns who asks
    status: tuple[Callable[[], Answer], ...] = ()  # sections of ``enforcer status``
    findings: tuple[Callable[[], Iterable[Finding]], ...] = ()  # called every few seconds, so they must not wait
    on_kernel_event: tuple[Callable[[KernelEvent], None], ...] = ()
    on_verdict: tuple[Callable[[Intent, Verdict], None], ...] = ()
    # In each round, before this node publishes.
    on_store_read: tuple[Callable[[StoreReader], Awaitable[None]], ...] = ()
    on_leases: tuple[Callable[[tuple[HeldLease, ...]], Awaitable[None]], ...] = ()  # of all nodes, after each round
    on_start: tuple[Callable[[], Awaitable[None]], ...] = ()  # after the first round, before the first verb
    on_stop: tuple[Callable[[], Awaitable[None]], ...] = ()  # after the loops have stopped
    early_loops: tuple[LoopFactory, ...] = ()  # start before the gate enforces
    loops: tuple[LoopFactory, ...] = ()  # start when the daemon is ready


def combine(*features: Feature) -> Feature:
    """Combine features into one.

    Listeners are called in this order. Raises ValueError if two verbs have the same name.
    """
    names = [name for each in features for name in (*each.reading, *each.acting, *each.for_peer)]
    if twice := sorted({name for name in names if names.count(name) > 1}):
        raise ValueError(f"two verbs have the same name: {', '.join(twice)}")
    return Feature(
        reading={name: verb for each in features for name, verb in each.reading.items()},
        acting={name: verb for each in features for name, verb in each.acting.items()},
        for_peer={name: verb for each in features for name, verb in each.for_peer.items()},
        status=_concatenate(each.status for each in features),
        findings=_concatenate(each.findings for each in features),
        on_kernel_event=_concatenate(each.on_kernel_event for each in features),
        on_verdict=_concatenate(each.on_verdict for each in features),
        on_store_read=_concatenate(each.on_store_read for each in features),
        on_leases=_concatenate(each.on_leases for each in features),
        on_start=_concatenate(each.on_start for each in features),
        on_stop=_concatenate(each.on_stop for each in features),
        early_loops=_concatenate(each.early_loops for each in features),
        loops=_concatenate(each.loops for each in features),
    )


def _concatenate(groups: Iterable[tuple[T, ...]]) -> tuple[T, ...]:
    return tuple(each for group in groups for each in group)
