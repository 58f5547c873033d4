# SPDX-License-Identifier: GPL-2.0-or-later
"""An exec plug-in's failures, and when it runs again. tests/stores/kubernetes has the real API server."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from pathlib import Path

import pytest
import trustme
from hypothesis import given
from hypothesis import strategies as st
from lab_kubelet import V1, Plugin
from lab_waiting import until, wait_for

from enforcer.settings import StoreSettings
from enforcer.stores.kubernetes.connection import credentials, exec_plugin
from enforcer.stores.kubernetes.connection.credentials import Credentials
from enforcer.util.errors import StoreUnavailable


@pytest.fixture
def plugin(tmp_path: Path) -> Plugin:
    return Plugin(tmp_path / "bin")


@pytest.fixture
def now(monkeypatch) -> list[float]:
    """The seconds of the boot clock, which stands still."""
    seconds = [1000.0]
    monkeypatch.setattr(credentials, "_now_s", lambda: seconds[0])
    return seconds


def kept(plugin: Plugin) -> Credentials:
    trustme.CA().cert_pem.write_to_path(ca := plugin.place / "ca.pem")
    return Credentials(StoreSettings(ca=str(ca), exec_file=str(plugin.file)))


def failure(plugin: Plugin) -> str:
    with pytest.raises(StoreUnavailable) as caught:
        asyncio.run(kept(plugin).current())
    assert caught.value.hint
    return f"{caught.value} / {caught.value.hint}"


@pytest.mark.parametrize(
    ("act", "said"),
    [
        ("echo SECRET; echo SECRET >&2; exit 3", "ended with status 3"),
        ("kill -9 $$", "was ended by signal 9"),
        ("yes SECRET", "printed more than 1 MiB"),
        ("echo SECRET", "printed no ExecCredential"),
        ("""echo '{"apiVersion": "SECRET", "status": {}}'""", "printed another apiVersion"),
        ({}, "neither a token nor a certificate"),
        ({"token": ["SECRET"]}, "neither a token nor a certificate"),
        ({"token": "SECRET", "clientKeyData": "SECRET"}, "neither a token nor a certificate with its key"),
        ({"token": "SECRET\r\nImpersonate-User: a"}, "a token with spaces"),
        ({"token": "SECRET", "expirationTimestamp": "2030-01-01"}, "no time of RFC 3339"),
        ({"clientCertificateData": "SECRET", "clientKeyData": "SECRET"}, "not a PEM pair"),
    ],
)
def test_a_plugin_that_gives_no_credential_is_named_and_never_quoted(plugin: Plugin, act, said: str) -> None:
    plugin.does(act) if isinstance(act, str) else plugin.prints(**act)
    error = failure(plugin)
    assert said in error and str(plugin.program) in error and "SECRET" not in error


@pytest.mark.parametrize("name", ["file", "program"])
def test_nothing_is_run_that_others_can_change(plugin: Plugin, name: str) -> None:
    getattr(plugin, name).chmod(0o775)
    assert ("others can" if name == "file" else "other than root") in failure(plugin) and not plugin.runs()


def test_a_plugin_that_hangs_is_killed_at_its_limit(plugin: Plugin, monkeypatch) -> None:
    monkeypatch.setattr(exec_plugin, "TIMEOUT_S", 0.05)
    plugin.hangs()
    assert "did not end within" in failure(plugin)
    assert not any(Path(f"/proc/{pid}").exists() for pid in plugin.runs())


def test_the_end_of_its_program_ends_a_plugin(plugin: Plugin) -> None:
    async def scenario() -> None:
        keeper = kept(plugin)
        waiting = asyncio.ensure_future(keeper.current())
        await until(plugin.runs)
        keeper.close()
        with pytest.raises(StoreUnavailable):
            await waiting

    plugin.hangs()
    asyncio.run(scenario())
    wait_for(lambda: not Path(f"/proc/{plugin.runs()[0]}").exists())


def test_callers_share_one_run_and_the_pauses_after_failures_grow_to_a_limit(plugin: Plugin, now) -> None:
    async def scenario() -> list[int]:
        keeper = kept(plugin)
        ran_at = []
        for second in range(50):
            now[0] = 1000.0 + second
            errors = await asyncio.gather(keeper.current(), keeper.current(), return_exceptions=True)
            assert all(isinstance(error, StoreUnavailable) for error in errors)
            ran_at += [second] * (len(plugin.runs()) - len(ran_at))
        return ran_at

    plugin.does("exit 1")
    assert asyncio.run(scenario()) == [0, 1, 3, 7, 15, 31, 47]


def test_the_pauses_grow_too_while_the_server_refuses_each_new_token(plugin: Plugin, now) -> None:
    async def scenario() -> None:
        keeper = kept(plugin)
        for second in range(8):
            now[0] = 1000.0 + second
            plugin.prints(token=f"token-{second}")
            await keeper.refresh_after_refusal(await keeper.current())
        assert len(plugin.runs()) == 4
        keeper.mark_accepted(used := await keeper.current())
        plugin.prints(token="next")
        assert await keeper.refresh_after_refusal(used)

    asyncio.run(scenario())


def test_a_credential_that_looks_expired_at_once_is_tried_and_fetched_again_soon(plugin: Plugin, now) -> None:
    async def scenario() -> None:
        keeper = kept(plugin)
        for run in range(1, 5):
            assert [(await keeper.current()).token for _ in range(2)] == ["old"] * 2 and len(plugin.runs()) == run
            now[0] += 2

    plugin.prints(token="old", expirationTimestamp="2001-01-01T00:00:00.123456789+01:00")
    asyncio.run(scenario())


def test_a_token_file_is_read_again_after_a_minute_and_may_be_away_for_a_while(tmp_path: Path, now, caplog) -> None:
    async def scenario() -> None:
        keeper = Credentials(StoreSettings(token_file=str(file)))
        assert (await keeper.current()).token == "first"
        file.unlink()
        os.mkfifo(file)
        now[0] += 60
        await keeper.current()
        await until(lambda: "the last credential stays in use" in caplog.text)
        file.unlink()
        file.write_text("second")
        now[0] += 60
        assert (await keeper.current()).token == "first"
        await until(lambda: keeper._fetching is None)
        assert (await keeper.current()).token == "second"

    file = tmp_path / "token"
    file.write_text("first\n")
    asyncio.run(scenario())


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(st.characters(), max_size=8) | st.datetimes().map("{}Z".format),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(["name", "value"]), inner),
    max_leaves=4,
)
STATUS = ["token", "clientCertificateData", "clientKeyData", "expirationTimestamp"]


@given(st.dictionaries(st.sampled_from(STATUS), VALUES, max_size=2))
def test_any_status_is_read_or_explained(status: dict) -> None:
    output = json.dumps({"apiVersion": V1, "status": {"token": "t", **status}}).encode()
    with contextlib.suppress(exec_plugin.PluginFailed):
        printed = exec_plugin.ExecPlugin.parse({"apiVersion": V1, "command": "/p"}).read(output)
        assert printed.token.isascii() and printed.token.isprintable() and (printed.token or printed.pem)


@given(st.sampled_from(["apiVersion", "command", "args", "env", "interactiveMode", "cluster"]), VALUES)
def test_any_plugin_is_explained_or_read_back_as_it_was_written(key: str, value: object) -> None:
    try:
        plugin = exec_plugin.ExecPlugin.parse({"apiVersion": V1, "command": "/p", key: value})
    except ValueError as error:
        assert str(error).startswith("has ")
    else:
        assert exec_plugin.ExecPlugin.parse(json.loads(plugin.as_json())).as_json() == plugin.as_json()
