# SPDX-License-Identifier: GPL-2.0-or-later
"""A look at a thousand processes takes a thousand times what it takes for one, and no more."""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path
from types import FrameType

from tools.scaling import uses

OF_TEXT = ("fspath", "_path_splitroot_ex")  # no system calls; each version of pathlib makes another number of them


def calls(root: Path) -> int:
    """How many calls of the os module a look takes, in all threads."""
    counted = 0

    def count(frame: FrameType, event: str, called: object) -> None:
        nonlocal counted
        if event == "c_call" and getattr(called, "__module__", "") == os.open.__module__:
            counted += called.__name__ not in OF_TEXT

    threading.setprofile(count)
    sys.setprofile(count)
    try:
        answer = uses.look(root)
    finally:
        sys.setprofile(None)
        threading.setprofile(None)  # type: ignore[arg-type]  # None switches it off
    assert sum(owner.count("writing") for owner in answer.owners) == len(list((root / "proc").glob("[0-9]*")))
    return counted


def test_the_work_grows_with_the_number_of_processes_and_no_faster(tmp_path: Path) -> None:
    for count in (10, 50, 90):
        uses.make(tmp_path / str(count), count)
    few, more, many = (calls(tmp_path / str(count)) for count in (10, 50, 90))
    assert few > 10 * uses.FILES
    assert many - more <= 1.05 * (more - few)
