# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon's own external store, from the settings to a grant, with its real peer."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any, cast

from lab_cluster import GFS_CLUSTERD

from enforcer.daemon.config.backends import make_store
from enforcer.daemon.config.own_session import OwnSession
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted, Holder
from enforcer.settings import parse


def test_an_external_store_is_the_one_of_the_settings_and_needs_no_deadline(tmp_path: Path) -> None:
    for name in ("state", "run", "policy"):
        (tmp_path / name).mkdir()
    command = [sys.executable, "-I", "-S", str(GFS_CLUSTERD), str(tmp_path / "shared")]
    text = f"""
        [node]
        name = "node-1"
        [store]
        kind = "external"
        command = {json.dumps(command)}
        [paths]
        state_dir = "{tmp_path}/state"
        run_dir = "{tmp_path}/run"
        policy_dirs = ["{tmp_path}/policy"]
    """

    async def scenario() -> None:
        settings, nothing = parse(text), cast(Any, None)
        store = make_store(settings, Holder("node-1", "boot-1", "s1"), None, nothing)
        assert (store.name, store.ttl_s) == ("external", None)
        assert OwnSession(settings, nothing).deadline_ns() is None
        await store.open()
        answer = await store.acquire(frozenset({Claim(ResourceId("wwn-a"))}), {}, budget_s=5)
        assert isinstance(answer, Granted)
        await store.close()

    asyncio.run(scenario())
    assert json.loads((tmp_path / "state/external-tokens.json").read_text())["highest"] == {"wwn-a": 1}
