# SPDX-License-Identifier: GPL-2.0-or-later
"""The faster ``replace`` gives the results and errors of the library's."""

import dataclasses
from dataclasses import InitVar, dataclass, field

import pytest

from enforcer.util.replace import replace


@dataclass(frozen=True, slots=True)
class Plain:
    a: object
    b: int = 0

    def __post_init__(self):
        if self.b < 0:
            raise ValueError("negative")


@dataclass(frozen=True)
class Derived(Plain):
    c: int = 0


@dataclass
class Single:
    a: object


@dataclass
class Keyword:
    a: object = field(kw_only=True)
    b: int


@dataclass
class Computed:
    a: object
    b: int = field(default=0, init=False)


@dataclass
class Initialised:
    a: object
    b: InitVar[int]
    c: int = 0


def outcome(function, original, changes):
    try:
        return function(original, **changes)
    except (TypeError, ValueError) as error:
        return repr(error)


@pytest.mark.parametrize("changes", [{}, {"a": None}, {"b": 7}, {"b": -1}, {"b": 8, "a": 9}, {"c": 5}], ids=str)
@pytest.mark.parametrize(
    "original",
    [Plain(1, 2), Derived(1, 2, 3), Single((1, 2)), Keyword(2, a=1), Computed(1), Initialised(1, 2, 3)],
    ids=str,
)
def test_it_does_what_the_library_does(original, changes):
    assert outcome(replace, original, changes) == outcome(dataclasses.replace, original, changes)
