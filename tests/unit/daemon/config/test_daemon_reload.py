# SPDX-License-Identifier: GPL-2.0-or-later
"""A reload of the daemon: policy and the way to the store, both or neither."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from lab_daemon import Lab
from lab_node import run
from lab_waiting import until

from enforcer import settings
from enforcer.daemon.config.reload import DaemonConfiguration
from enforcer.util.errors import BadConfiguration

ONE, TWO = "http://192.0.2.1:2379", "http://192.0.2.2:2379"


def write(where: Path, endpoint: str, implicit: str) -> Path:
    """Settings and policy that go together."""
    file = where / "enforcer.toml"
    file.write_text(
        f'[node]\nname = "node-1"\n[store]\nkind = "etcd"\nendpoints = ["{endpoint}"]\n'
        f'[paths]\nrun_dir = "{where}/run"\nstate_dir = "{where}/state"\npolicy_dirs = ["{where}/policy.d"]\n'
    )
    (where / "policy.d").mkdir(exist_ok=True)
    (where / "policy.d/90-default.toml").write_text(f'[defaults]\nimplicit = "{implicit}"\n')
    return file


@pytest.fixture
def files(tmp_path: Path) -> DaemonConfiguration:
    return DaemonConfiguration(settings.load(write(tmp_path, ONE, "allow")), audit_only=False, policy_given=False)


def endpoint(files: Any) -> str:
    (found,) = files.access._client.endpoints
    return f"http://{found}"


def test_both_are_read_again(files: DaemonConfiguration, tmp_path: Path) -> None:
    assert (endpoint(files), str(files.first_policy.defaults.implicit)) == (ONE, "allow")
    write(tmp_path, TWO, "deny")
    fresh = run(files.reload(2))
    assert (endpoint(files), str(fresh.defaults.implicit), fresh.generation) == (TWO, "deny", 2)


@pytest.mark.parametrize(("wanted", "implicit"), [("htp://x", "deny"), (TWO, "denied")])
def test_an_error_in_one_leaves_both(files: DaemonConfiguration, tmp_path: Path, wanted: str, implicit: str) -> None:
    write(tmp_path, wanted, implicit)
    with pytest.raises(BadConfiguration, match=rf"{tmp_path}/\S+:\d+: "):
        run(files.reload(2))
    assert endpoint(files) == ONE


def test_connections_to_the_store_of_before_are_dropped_where_they_are_used(files: Any, tmp_path: Path) -> None:
    """A transport of asyncio is not safe in another thread."""
    dropped = []
    files.access._client._idle["one"] = [SimpleNamespace(abort=lambda: dropped.append(asyncio.get_running_loop()))]
    write(tmp_path, TWO, "allow")
    run(files.reload(2))
    assert len(dropped) == 1


def test_a_new_policy_is_in_force_everywhere(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    lab = Lab(tmp_path)

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            parts = await lab.start(stack)
            lab.policy("deny")
            await parts.reload.reload()
            assert (parts.policy.now.generation, str(parts.policy.now.defaults.implicit)) == (2, "deny")
            assert (await lab.ask("status"))["generation"] == 2
            lab.policy("denied")
            parts.reload.reload_in_background()
            await until(lambda: "was not reloaded" in caplog.text)
            assert parts.policy.now.generation == 2

    run(scenario())
    assert "the policy was not reloaded, generation 2 stays in force: " in caplog.text
    assert ("reload", "policy generation 2 is in force") in lab.records()
