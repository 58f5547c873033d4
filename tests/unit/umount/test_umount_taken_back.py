# SPDX-License-Identifier: GPL-2.0-or-later
"""What was done is taken back whatever goes wrong, in reverse."""

from __future__ import annotations

from pathlib import Path

import pytest

from enforcer.umount.carry_out import Run
from enforcer.umount.plan import Plan, Step


def nobody_knows() -> tuple[str, ...]:
    raise OSError("/proc cannot be read")


@pytest.mark.parametrize("last", ["false", "no-such-program"])
def test_everything_is_taken_back_even_if_nobody_can_say_who_is_in_the_way(tmp_path: Path, last: str) -> None:
    outer, inner = str(tmp_path / "outer"), str(tmp_path / "outer/inner")
    steps = [Step(("mkdir", each), 60, undo=(("rmdir", each),)) for each in (outer, inner)]
    outcome = Run(lambda _: None, lambda: False, nobody_knows).carry_out(Plan("", (*steps, Step((last,), 60))))
    assert last in outcome.why and outcome.left == []
    assert outcome.undone == [f"rmdir {inner}", f"rmdir {outer}"]
    assert not Path(outer).exists()


def test_what_cannot_be_taken_back_is_told_and_the_rest_is(tmp_path: Path) -> None:
    made = str(tmp_path / "made")
    steps = (Step(("mkdir", made), 60, undo=(("rmdir", made),)), Step(("true",), 60, undo=(("false",),)))
    outcome = Run(lambda _: None, lambda: False, tuple).carry_out(Plan("", (*steps, Step(("false",), 60))))
    assert (outcome.left, outcome.undone) == (["false"], [f"rmdir {made}"])
