# SPDX-License-Identifier: GPL-2.0-or-later
"""Counts Python calls, for the tests of how work grows."""

import cProfile


def calls_of(work, *arguments):
    """Count the Python calls of some work. Before Python 3.12, those of other threads are left out."""
    with cProfile.Profile(builtins=False) as profile:
        work(*arguments)
    return sum(each.callcount for each in profile.getstats())
