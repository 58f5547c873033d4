# SPDX-License-Identifier: GPL-2.0-or-later
"""Only root learns the arguments and the output of a site's programs. Nobody learns the login in a source."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

import pytest
from lab_preparing import Site, play

from enforcer import settings
from enforcer.audit import record
from enforcer.audit.failures import FailureLog
from enforcer.cluster.fence_agent import NotOff
from enforcer.daemon.fencing.fence_agents import switch_off_saving_output
from enforcer.daemon.fencing.fence_verbs import FenceVerbs
from enforcer.model.disks.resource import UseKind
from enforcer.model.intent import Caller, Effect, Intent, Source, Verdict
from enforcer.policy import parse
from enforcer.stores.external.peer import ExternalPeer
from enforcer.util.errors import EnforcerError


def recorded(source: str, *, cut: bool = False) -> object:
    intent = Intent(1, UseKind.MOUNT, Caller(1, 1, 0, "mount"), "fuse", source, source_cut=cut)
    return record.build(record.Origin("n", "b"), intent, Verdict(Effect.REFUSE, 1, Source.POLICY, "no"))["source_path"]


@pytest.mark.parametrize(
    ("source", "left"),
    [
        ("https://me@example.org:S3/C RET@dav.example/a", "https://[left out]@dav.example/a"),
        ("curlftpfs#ftp://S3CRET@ftp.example:21/", "curlftpfs#ftp://[left out]@ftp.example:21/"),
        ("//me%S3CRET@server/share", "//[left out]@server/share"),
        ("me:S3CRET@server:/a", "[left out]@server:/a"),
        ("https://blob.example/a?sig=S3CRET", "https://blob.example/a?[left out]"),
        ("https://blob.example/a?me=a@b&sig=S3CRET", "https://[left out]"),
        (":s3,secret_access_key=S3CRET:bucket", ":s3,[left out]"),
    ],
)
def test_a_record_has_the_source_without_its_login(source: str, left: str) -> None:
    assert recorded(source) == left


@pytest.mark.parametrize(
    "source", ["/dev/disk/by-path/ip-a:3260@1", "tank/db@monday", "me@server:/a", "//server/share", "[::1]:/a", "a,b:/"]
)
def test_a_source_without_a_login_is_recorded_as_it_is(source: str) -> None:
    assert recorded(source) == source


def test_a_url_whose_end_is_missing_may_end_in_its_password() -> None:
    assert recorded("https://S3CRET", cut=True) == "https://[left out]"


def test_only_root_learns_the_arguments_and_the_output_of_a_step(site: Site) -> None:
    site.rule(site.step("one", names=", 'S3CRET'"), site.step("two", "echo wrong: $1; exit 3", names=", 'S3CRET'"))
    file = site.where / "failures.log"

    async def scenario() -> None:
        verdict = await site.mount()
        assert verdict.reason == f"step 2 of 2 failed: {site.where}/two.run: exit code 3; root finds more in {file}"

    play(site, scenario)
    assert site.notices and "S3CRET" not in str((site.notices, site.facts))
    assert file.read_text().endswith("two.run S3CRET: exit code 3; wrong: S3CRET\n")
    assert {each.stat().st_mode & 0o777 for each in (file, site.where / "prepared.json")} == {0o600}


def test_the_file_for_root_keeps_the_last_hundred_failures_and_each_once(tmp_path: Path) -> None:
    for number in (*range(101), 100, 100):
        FailureLog(tmp_path).append(f"failure\n{number}")
    kept = [line.partition(" ")[2] for line in (tmp_path / "failures.log").read_text().splitlines()]
    assert kept == [f"failure\\x0a{number}" for number in range(1, 101)]
    assert FailureLog(tmp_path / "none").append("it points to nothing") == ""


def refusal(program: str, run_dir: Path) -> str:
    with pytest.raises(NotOff) as error:
        asyncio.run(
            switch_off_saving_output(FailureLog(run_dir))(
                settings.FenceAgent(program), "n2", False, asyncio.Event().wait
            )
        )
    return f"{error.value} {error.value.hint}"


def test_only_root_learns_what_a_fence_agent_printed(tmp_path: Path) -> None:
    agent = tmp_path / "fence_mine"
    agent.write_text("#!/bin/sh\necho S3CRET; exit 1\n")
    agent.chmod(0o755)
    told = refusal(str(agent), tmp_path)
    assert "S3CRET" not in told and f"{tmp_path}/failures.log" in told
    assert "S3CRET" in (tmp_path / "failures.log").read_text()


def test_an_agent_that_is_written_with_arguments_is_named_without_them(tmp_path: Path) -> None:
    told = refusal(f"{tmp_path}/fence_mine -p a/S3CRET", tmp_path)
    assert told.startswith("fence_mine [left out] is not run") and "S3CRET" not in told


@pytest.mark.parametrize("command", [("/opt/store", "-p", "S3CRET"), ("/opt/store -p S3CRET",)])
def test_an_external_store_is_named_without_its_arguments(command: tuple[str, ...]) -> None:
    told = str(ExternalPeer({}, command=command).make_error("ended"))
    assert "/opt/store" in told and "S3CRET" not in told


@pytest.mark.parametrize(("directory", "file", "quoted"), [(0o755, 0o644, 1), (0o755, 0o640, 0), (0o750, 0o644, 0)])
def test_the_journal_gets_a_quote_only_of_a_file_that_everybody_may_read(
    directory: int, file: int, quoted: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JOURNAL_STREAM", "8:1")
    with tempfile.TemporaryDirectory(dir="/tmp") as place:  # pytest's own directories are private
        policy = Path(place, "10-a.toml")
        policy.write_text('[[rule]]\nid = "a"\non = ["mount"]\non_gone = ["/opt/tell", "S3CRET{"]\n')
        policy.chmod(file)
        policy.parent.chmod(directory)
        with pytest.raises(EnforcerError) as error:
            parse.load([place])
        logged = error.value.for_journal()
    assert "10-a.toml:4: " in logged and logged.count("S3CRET") == quoted and "S3CRET" in str(error.value)


def test_root_reads_what_the_agent_printed_when_it_fences_by_hand() -> None:
    shared = NotOff("fence_mine could not switch n2 off")
    shared.output = "wrong S3CRET"

    class Fences:
        async def run(self, *_: object, **__: object) -> None:
            raise shared

    with pytest.raises(NotOff, match="it said: wrong S3CRET"):
        asyncio.run(FenceVerbs("n1", None, Fences(), print).run({"node": "n2"}))
    assert "S3CRET" not in str(shared)
