# SPDX-License-Identifier: GPL-2.0-or-later
"""A store's program that is only slow is not started again, but slow has an upper limit."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest
from lab_waiting import HANG_S, pass_s, until

from enforcer.stores.external.peer import HUNG_S, ExternalPeer
from enforcer.util.errors import StoreUnavailable

COMPUTES = """
import json, sys
asked = json.loads(input())
hello = {"answer": "hello", "peer": "slow", "optional": []}
print(json.dumps({"schema": asked["schema"], "id": asked["id"], **hello}), flush=True)
input()
open(sys.argv[1], "w")
while True: pass
"""


def test_a_program_that_computes_gets_six_times_as_long(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        pass_s(0)
        peer = ExternalPeer({}, command=[sys.executable, "-IS", "-c", COMPUTES, str(tmp_path / "asked")])
        owed = asyncio.ensure_future(peer.call("leases", {}, budget_s=HANG_S))
        try:
            await until(lambda: (tmp_path / "asked").exists() or owed.done())
            for seconds, ended in (2 * HUNG_S, False), (4 * HUNG_S, True):
                pass_s(seconds)
                with pytest.raises(StoreUnavailable):
                    await peer.call("leases", {}, budget_s=0)
                assert ("has been silent" in caplog.text) is ended
        finally:
            await peer.close()
            await asyncio.gather(owed, return_exceptions=True)

    asyncio.run(scenario())
