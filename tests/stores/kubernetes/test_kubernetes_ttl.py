# SPDX-License-Identifier: GPL-2.0-or-later
"""In Kubernetes, a restart of the keeper applies a changed ttl."""

from __future__ import annotations

from lab_asking import play


def test_the_same_session_goes_on_with_the_ttl_of_the_next_keeper(kubernetes) -> None:
    async def scenario(c) -> None:
        for ttl_s in 30, 120, 20:
            c.ttl_s = ttl_s
            assert (await c.boot("node-1")).session.facts.ttl_s == ttl_s

    play(kubernetes, scenario)
