# SPDX-License-Identifier: GPL-2.0-or-later
"""The pass through parts of logs, as 0.2.0 offered it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import TypeVar

from enforcer.audit.line import Line, decoder
from enforcer.audit.parts import Part
from enforcer.audit.reading import Reading
from enforcer.audit.wanted import Wanted
from enforcer.history.scan import Scope, choose, count_missing

Shape = TypeVar("Shape", bound=Line)


def scan(
    parts: Iterable[Part],
    wanted: Wanted,
    scope: Scope,
    shape: type[Shape],
    unfiltered: Callable[[list[Shape]], None] | None = None,
    unread: Collection[str] = (),
) -> Iterator[list[Shape]]:
    """The wanted records, each file in its own order. It fills in ``scope``. Raises EnforcerError.

    ``unfiltered`` is given all records, wanted or not. ``unread``: keys that nobody will look at.
    """
    reading = Reading(decoder(shape, unread))
    batches = (batch for part in parts for batch in reading.of_part(part, part.path))
    yield from choose(batches, wanted, scope, unfiltered)
    count_missing(reading, wanted.since, scope)
