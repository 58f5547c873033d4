# SPDX-License-Identifier: GPL-2.0-or-later
"""A faster ``dataclasses.replace`` for the path of a request, which makes about a dozen such copies.

The library examines the fields at each call and passes them by name. Here they are examined once for each class.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import TYPE_CHECKING, Any

__all__ = ["replace"]


@cache
def _layout(kind: Any) -> tuple[Callable[[Any], tuple[Any, ...]], dict[str, int]] | None:
    """Return a reader of all fields, and their positions.

    Return None unless the class takes just those, in their order.
    """
    names = [each.name for each in dataclasses.fields(kind)]
    taken = [(each.name, each.kind) for each in inspect.signature(kind).parameters.values()]
    if len(names) < 2 or taken != [(name, inspect.Parameter.POSITIONAL_OR_KEYWORD) for name in names]:
        return None
    return attrgetter(*names), {name: position for position, name in enumerate(names)}


def _replace(original: Any, /, **changes: object) -> Any:
    layout = _layout(original.__class__)
    if layout is None or not changes.keys() <= layout[1].keys():
        return dataclasses.replace(original, **changes)
    read, positions = layout
    values = list(read(original))
    for name, value in changes.items():
        values[positions[name]] = value
    return original.__class__(*values)


if TYPE_CHECKING:  # mypy checks the changes against the fields only for the library's function
    from dataclasses import replace
else:
    replace = _replace
