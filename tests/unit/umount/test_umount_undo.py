# SPDX-License-Identifier: GPL-2.0-or-later
"""What was done is taken back whatever goes wrong, in reverse."""

from __future__ import annotations

from pathlib import Path

import pytest

from enforcer.umount.executor import PlanExecutor
from enforcer.umount.plan import UmountPlan, UmountStep


def nobody_knows() -> tuple[str, ...]:
    raise OSError("/proc cannot be read")


@pytest.mark.parametrize("last", ["false", "no-such-program"])
def test_everything_is_undone_even_if_the_blockers_cannot_be_determined(tmp_path: Path, last: str) -> None:
    outer, inner = str(tmp_path / "outer"), str(tmp_path / "outer/inner")
    steps = [UmountStep(("mkdir", each), 60, undo=(("rmdir", each),)) for each in (outer, inner)]
    outcome = PlanExecutor(lambda _: None, lambda: False, nobody_knows).carry_out(
        UmountPlan("", (*steps, UmountStep((last,), 60)))
    )
    assert last in outcome.why and outcome.left == []
    assert outcome.undone == [f"rmdir {inner}", f"rmdir {outer}"]
    assert not Path(outer).exists()


def test_what_cannot_be_undone_is_reported_and_the_rest_is(tmp_path: Path) -> None:
    made = str(tmp_path / "made")
    steps = (UmountStep(("mkdir", made), 60, undo=(("rmdir", made),)), UmountStep(("true",), 60, undo=(("false",),)))
    outcome = PlanExecutor(lambda _: None, lambda: False, tuple).carry_out(
        UmountPlan("", (*steps, UmountStep(("false",), 60)))
    )
    assert (outcome.left, outcome.undone) == (["false"], [f"rmdir {made}"])
