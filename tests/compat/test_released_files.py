# SPDX-License-Identifier: GPL-2.0-or-later
"""What was written for a released version, or by it, means the same to today's.

Each released_program*.py reads the samples of one version. That version's answers.json has what it said itself.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import shutil
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import released_program as program
from lab_waiting import LONG_S
from released_versions import (
    SAMPLES,
    V0_1,
    V0_2,
    V0_5,
    V0_6,
    VERSIONS,
    Version,
    each_version,
    since_0_2b,
    still,
    with_commands,
)

from enforcer import settings
from enforcer.audit import log_file
from enforcer.cli.planning import this_node
from enforcer.daemon.reconcile.neighbours import load_seen_luns
from enforcer.model.disks.resource import ResourceId
from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Claim, Denied, Granted, Holder
from enforcer.node import boot_terms
from enforcer.node import run_files as lost
from enforcer.node.identity import read_session, read_tiers
from enforcer.stores.etcd.session import SessionFacts
from enforcer.stores.etcd.verifying_client import VerifyingClient
from enforcer.stores.external.store import ExternalStore
from enforcer.stores.highest_tokens import HighestTokens
from enforcer.stores.sqlite import SqliteStore
from enforcer.util.errors import StoreUnavailable

ONE_WORD = "each outcome has one word, where people read it"
ONE_NAME = "a node is called silent only when that is proven"
ORDINARY = "the same meaning in ordinary English"
CORRECTED = (  # a text of 0.1.0, that of 0.2.0, and why it was changed
    ("implicit allow,", "implicit permit,", ONE_WORD),
    ("multi_attached deny,", "multi_attached refuse,", ONE_WORD),
    (
        "unknown deny, on_deadline deny, on_daemon_dead deny-",
        "unknown refuse, on_deadline refuse, on_daemon_dead refuse-",
        ONE_WORD,
    ),
    ("the uses pass and", "the uses are permitted and", ONE_WORD),
    ("policy generation 8, digest", f"policy generation 8, digest {'cd' * 8}", "the digest was not printed"),
    ('action is "pass", expected', 'verdict is "permit", expected', ONE_WORD),
)
WITH_LOOP = {  # by policy: since 0.7.0, a rule that audits or leases write-open also covers loop
    "san": {"table: new, seen by node-2": "audited EBUSY new-array"},
    "copies": {
        "loop san": "lease enforce copies policy EBUSY 0s None",
        "loop san, seen by node-2": "lease enforce copies policy EBUSY 0s True",
    },
}
CORRECTED_SINCE_0_2: tuple[tuple[str, str, str], ...] = (  # a released text, today's, and why
    ("no event E-000000-1", "cannot tell whether there is an event E-000000-1", "it may be on the torn line"),
    ("in time, so on_deadline decided", "in time", "the key has no effect"),
    ("the daemon was dead, so on_daemon", "the daemon was dead or late, so on_daemon", "a late one decides nothing"),
    ("silent but not proven dead", "gone but may still write", ONE_NAME),
    ("it is silent, and nothing proves that it no longer writes", "it is gone but may still write", ONE_NAME),
    ("gone but not proven silent", "gone but may still write", ONE_NAME),
    ("it is silent, and its reservation", "it is gone, and its reservation", ONE_NAME),
    ('; if that was a hand-over, wait = "10s" in the rule lets the caller wait for it', "", "it waits by default"),
    ("0 records lost: the line", "the line", "a torn line may have held a record"),
    ("0 records were lost", "a line is damaged", "a torn line may have held a record"),
    ("by what stands on the disk", "by a mark on the disk", ORDINARY),
    ("filesystem hangs on", "filesystem depends on", ORDINARY),
    ("what its rule wants done before is not done", "its rule's preparation steps are not done", ORDINARY),
    ("see what its rule has done before a mount", "check its rule's preparation steps", ORDINARY),
    ("its rules were not held against disks, for", "rules not checked against disks:", ORDINARY),
    ("over from node-2 (lost)", "over from node-2 (lost), perhaps earlier: its own log was not read", "unproven"),
    ("this machine has none but its own", "this machine has only system disks", ORDINARY),
)
TORN = "enforcer: Not read: {}:2: the line is damaged"  # on standard error; the released versions kept it quiet
OF_THE_MOMENT = ("seq", "prev", "before", "boot_ns", "renewed_ns")  # their values are never the same twice


@pytest.fixture(autouse=True)
def in_samples(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Where and how the released version was asked."""
    monkeypatch.chdir(SAMPLES)
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr(this_node, "scan", lambda _socket: this_node.NodeSnapshot((), None))  # not this machine's disks
    with monkeypatch.context() as here:
        here.setenv("TZ", "UTC")
        time.tzset()
        yield
    time.tzset()


def each(what: str, of: Callable[[Version], Iterable[str]]) -> pytest.MarkDecorator:
    """Run a test for each version, with each of its names."""
    return pytest.mark.parametrize(("version", what), [(v, name) for v in VERSIONS for name in of(v)], ids=str)


def corrected(answer: object, version: Version) -> object:
    """What the released version said, with today's texts."""
    is_timeline = version is V0_2 and isinstance(answer, dict) and answer.get("lun") == "wwn-0x5000c500a"
    if is_timeline and answer.get("refusals") == 11:
        answer = answer | {"refusals": 10}  # the timeline of 0.2.0 counted a would-be refusal as a refusal
    if isinstance(answer, dict):
        return {key: corrected(value, version) for key, value in answer.items()}
    if isinstance(answer, list):
        return [corrected(value, version) for value in answer]
    if isinstance(answer, str):
        for old, new, _why in (*(CORRECTED if version is V0_1 else ()), *CORRECTED_SINCE_0_2):
            answer = answer.replace(old, new)
    return answer


@each("name", lambda version: version.program.POLICIES)
def test_a_policy_decides_as_it_did(version: Version, name: str) -> None:
    changed = WITH_LOOP.get(name, {})
    assert program.decisions(version.program.POLICIES[name]) == version.answers["decisions"][name] | changed


@with_commands
def test_rules_have_the_steps_and_commands_that_they_had(version: Version) -> None:
    assert still(version.program.rules(), version.answers["rules"]) == version.answers["rules"]


@each("name", lambda version: version.program.SETTINGS)
def test_settings_keep_their_meaning(version: Version, name: str) -> None:
    before = version.answers["settings"][name]
    assert still(version.program.settings(name), before) == before


@each_version
def test_a_log_is_read_whole_and_each_record_is_printed_as_it_stands_there(version: Version) -> None:
    log = Path(version.program.LOG)
    assert version.program.log() == corrected(version.answers["log"], version)
    written = [json.loads(line) for file in log_file.files(log) for line in log_file.lines(file) if is_json(line)]
    assert [record.raw for record in program.read_log(version.program.LOG)] == written


def test_a_new_record_has_the_keys_that_readers_of_0_2_know() -> None:
    written = {record.id: record.raw for record in program.read_log(V0_2.program.LOG)}
    for now in V0_2.program.audit_records():
        before = {key: value for key, value in written[now["id"]].items() if key not in OF_THE_MOMENT}
        assert still(now, before) == before


def is_json(line: bytes) -> bool:
    """All but the one that a crash has torn."""
    return line.endswith(b"}\n")


TABLE = f"audit --file {program.LOG} --since 2020-01-01"  # for people: its layout is no promise


def test_the_table_shows_the_events_that_it_showed() -> None:
    tables = program.run(TABLE), V0_1.answers["commands"][TABLE]
    now, before = (re.findall(r"E-\w+-\d+", str(table)) for table in tables)
    assert now == before != []


@pytest.mark.thorough
@each("command", lambda version: (command for command in version.answers["commands"] if command != TABLE))
def test_a_command_answers_as_it_did(version: Version, command: str) -> None:
    before = corrected(version.answers["commands"][command], version)
    now = version.program.run(command)
    if command.endswith(" status"):
        del now["out"][0]  # the verdict, which 0.1.0 lacked
    if "out" in now:
        now["out"] = [line for line in now["out"] if line != TORN.format(version.program.LOG)]
    assert still(now, before) == before


@each("command", lambda version: version.program.ASKING if version is V0_6 else ())
def test_a_command_understands_the_released_daemon(version: Version, command: str, tmp_path: Path) -> None:
    """Whoever updates a node has both for a while."""
    before, heard = version.replies[command], []
    if command.startswith("status --cluster"):  # it first asked for the status, only to detect an older daemon
        before = before | {"talk": [talk for talk in before["talk"] if talk["request"]["verb"] != "status"]}
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "control.sock"))
        listener.listen()

        def answer() -> None:
            for talk in before["talk"]:
                peer, _ = listener.accept()
                with peer, peer.makefile("rb") as lines:
                    heard.append(json.loads(lines.readline()))
                    for line in talk.get("lines") or [{"ok": True, "data": talk["reply"]}]:  # 0.1.0 kept only data
                        peer.sendall(json.dumps(line).encode() + b"\n")

        daemon = threading.Thread(target=answer, daemon=True)
        daemon.start()
        said = version.program.run(f"--socket {tmp_path}/control.sock {command}")
        daemon.join(LONG_S)
    if command == "metrics --json":  # each new code of a finding is one more series
        codes = {each["labels"].get("code") for each in before["said"]["json"][0]["samples"]}
        samples = said["json"][0]["samples"]
        samples[:] = [each for each in samples if each["labels"].get("code") in codes]
        for listed in (samples, before["said"]["json"][0]["samples"]):  # series are found by their labels
            listed.sort(key=lambda each: each["labels"].get("code", ""))
    assert still(said, before["said"]) == corrected(before["said"], version)
    assert heard == [talk["request"] for talk in before["talk"]]


def test_the_daemons_understand_each_other_while_one_of_them_is_older() -> None:
    run = SAMPLES / "run"
    assert read_session(run) == (SessionFacts(lease_id=17, create_revision=5, ttl_s=30), "")
    assert read_tiers(run) == FencingTiers(3.0, 10.0)
    deadline, beat = lost.read_deadline(run), lost.read_heartbeat(run)
    assert deadline is not None and (deadline.stop_ns, deadline.cut_s, deadline.watchdog_s) == (90 * 10**9, 3.0, 10.0)
    assert lost.read_promises(run) == (lost.Promise("8:16", "sdb", ("wwn-a",), ("sdb", "sdc")),)
    assert lost.read_resets(run) == ("wwn-b",)
    assert beat == lost.RevokerHeartbeat(80 * 10**9, 7, ("sdb",), 79 * 10**9, "", "sdc has no state")


def test_the_files_that_0_2_leaves_in_the_run_directory_keep_their_meaning(tmp_path: Path) -> None:
    before = V0_2.answers["run"]
    assert still(V0_2.program.read_run(shutil.copytree(V0_2.place / "run", tmp_path / "run")), before) == before


@since_0_2b
def test_the_files_that_a_version_added_keep_their_meaning(version: Version, tmp_path: Path) -> None:
    before = version.answers["files"]
    assert (
        still(version.program.read_files(shutil.copytree(version.place / "node", tmp_path / "node")), before) == before
    )


@each("name", lambda version: (name for name in version.answers["records"] if name.startswith("kubernetes-")))
def test_the_kubernetes_objects_keep_their_meaning(version: Version, name: str) -> None:
    before = version.answers["records"][name]
    now = asyncio.run(version.program.kubernetes_objects(version.load(f"stores/{name}.json")))
    assert still(now, before) == before


def test_the_files_in_the_run_directory_are_written_as_the_daemons_of_0_2_read_them(tmp_path: Path) -> None:
    """A keeper or revoker of 0.2.0 may run on beside today's daemon, and a node may go back."""
    V0_2.program.write_run(tmp_path)
    for file in (V0_2.place / "run").glob("*.json"):
        now, before = ([*map(json.loads, path.read_text().splitlines())] for path in (tmp_path / file.name, file))
        if isinstance(before[0], dict):
            before[0] |= {key: now[0][key] for key in OF_THE_MOMENT if key in before[0]}
        assert still(now, before) == before, file.name
    for name in ("guarded-swap", "reserved-luns"):
        assert (tmp_path / name).read_text() == (V0_2.place / "run" / name).read_text()


def test_the_terms_are_written_and_locked_as_the_daemons_of_0_5_expect(tmp_path: Path) -> None:
    """A keeper of 0.5.0 may run on beside today's daemon."""
    written = settings.parse((V0_5.place / "settings/eviction.toml").read_bytes())
    boot_terms.settle_daemon_terms(replace(written, paths=replace(written.paths, run_dir=str(tmp_path))))
    now, before = json.loads((tmp_path / "terms.json").read_text()), V0_5.load("node/run/terms.json")
    assert still(now, before) == before
    assert {"terms.lock", "no-lease-in-etcd"} <= {file.name for file in tmp_path.iterdir()}


@pytest.mark.thorough
@each("verb", lambda version: version.answers["options"])
def test_a_command_takes_the_options_that_it_took(version: Version, verb: str) -> None:
    name, *words = verb.split()
    assert set(version.answers["options"][verb]) <= set(program.options(name, tuple(words))[verb])


@with_commands
def test_arguments_have_the_values_and_defaults_that_they_had(version: Version) -> None:
    today = version.program.arguments()
    for name, (count, default, required, choices) in version.answers["arguments"].items():
        count_now, default_now, required_now, choices_now = today[name]
        is_optional_now = required and count is None and count_now == "?"  # each old command line still fits
        assert (count_now == count or is_optional_now) and default_now == default and required_now <= required, name
        assert not choices_now or (choices and set(choices) <= set(choices_now)), name
    verbs = {name.rpartition(" ")[0] for name in version.answers["arguments"]}
    new = today.keys() - version.answers["arguments"].keys()
    assert [name for name in new if name.rpartition(" ")[0] in verbs and today[name][2]] == [], "these must be optional"


@with_commands
def test_exit_codes_have_the_numbers_that_they_had(version: Version) -> None:
    assert version.answers["exit codes"].items() <= version.program.exit_codes().items()


@with_commands
def test_the_schema_of_the_output_promises_all_that_it_promised(version: Version) -> None:
    """Other tests hold the commands against today's schema, also those that need a kernel."""
    today = json.loads((SAMPLES.parents[2] / "docs/monitoring/output.schema.json").read_text())["$defs"]
    before = version.load("output.schema.json")["$defs"]
    assert [lost for name in before for lost in weakened(name, today.get(name), before[name])] == []


def types(schema: dict[str, Any]) -> set[str]:
    kind = schema.get("type", ())
    return {kind} if isinstance(kind, str) else set(kind)


def weakened(path: str, now: dict[str, Any] | None, before: dict[str, Any]) -> Iterator[str]:
    """Name what a reader of the older schema could rely on, and cannot any more."""
    if now is None:
        yield f"{path} is gone"
        return
    if "type" in before and not set() < types(now) <= types(before):
        yield f"{path} has another type"
    yield from (f"{path}: {key}" for key in ("const", "$ref") if key in before and now.get(key) != before[key])
    yield from (f"{path}.{key} is optional" for key in before.get("required", ()) if key not in now.get("required", ()))
    for key, inner in before.get("properties", {}).items():
        yield from weakened(f"{path}.{key}", now.get("properties", {}).get(key), inner)
    for key in ("items", "additionalProperties"):
        if isinstance(before.get(key), dict):
            yield from weakened(f"{path}[]", now.get(key), before[key])


@each_version
def test_the_sqlite_store_goes_on_with_its_leases(version: Version, tmp_path: Path) -> None:
    path = tmp_path / "leases.sqlite"
    path.write_bytes(gzip.decompress((version.place / "stores/leases.sqlite.gz").read_bytes()))
    before = version.answers["records"]["sqlite"]

    async def scenario() -> None:
        store = SqliteStore(Holder("node-1", "boot-of-node-1", "s2"), path)
        await store.open()
        assert still(await version.program.records(store), before) == before
        held = await store.adopt()
        assert [version.program.lease(lease) for lease in held] == version.leases_of("node-1", "sqlite")
        held = [lease for lease in held if lease.resource.lun in ("wwn-0x5000c500a", "wwn-0x5000c500b")]  # one grant
        again = await store.acquire(frozenset(Claim(lease.resource) for lease in held), {}, budget_s=30)
        assert isinstance(again, Granted) and again.token == held[0].token, "what it holds it gets under its old token"
        fresh = await store.acquire(frozenset({Claim(ResourceId("wwn-0x5000c500d"))}), {}, budget_s=30)
        assert isinstance(fresh, Granted) and fresh.token > again.token, "a fenced node's lease is taken over"
        await store.release(frozenset(lease.resource for lease in held), again.token)
        await store.close()

    asyncio.run(scenario())


@each_version
def test_the_etcd_cluster_that_held_the_leases_is_still_known(version: Version, tmp_path: Path) -> None:
    class Other:
        async def call(self, *_: object, **__: object) -> dict[str, object]:
            return {"header": {"cluster_id": "18"}}

    shutil.copy(version.place / "stores/etcd-cluster.json", tmp_path)
    with pytest.raises(StoreUnavailable, match="another etcd cluster"):
        asyncio.run(VerifyingClient(Other(), tmp_path, "c/1").call("/kv/range", {}, budget_s=LONG_S))


@each_version
def test_it_is_still_known_which_other_nodes_see_a_lun(version: Version) -> None:
    told = {}

    async def hear(seen: dict[str, frozenset[str]]) -> None:
        told.update(seen)

    asyncio.run(
        load_seen_luns(
            SimpleNamespace(classifier=SimpleNamespace(set_seen_by=hear)), version.place / "stores/seen.json"
        )
    )
    assert told == {lun: {"node-2"} for lun in version.load("stores/seen.json")} != {}


@each_version
def test_the_highest_tokens_are_remembered(version: Version, tmp_path: Path) -> None:
    for name in ("sanlock", "external"):
        shutil.copy(version.place / f"stores/{name}-tokens.json", tmp_path)
    tokens = HighestTokens(tmp_path / "sanlock-tokens.json", "c1")
    tokens.load()
    assert tokens.known[""] > 0

    async def scenario() -> None:
        store = ExternalStore(
            Holder("node-1", "b", "s"), "c1", tmp_path, path=str(tmp_path / "nobody"), former_names=()
        )
        await store.open()
        answer = await store.acquire(frozenset({Claim(ResourceId("wwn-0x5000c500a"))}), {}, budget_s=LONG_S)
        assert isinstance(answer, Denied) and "the store forgot" in answer.reason
        await store.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("schema", [1, 2])
def test_a_peer_of_0_2_receives_the_same_lines_and_is_understood(schema: int, tmp_path: Path) -> None:
    """The requests must be equal, because a peer may refuse keys that it does not know."""
    before, heard = V0_2.load(f"stores/external-schema-{schema}.json"), []

    async def peer(lines: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for talk in before["talk"]:
            heard.append(json.loads(await lines.readline() or "null"))
            if heard[-1] != talk["request"]:
                break
            writer.write(json.dumps(talk["answer"]).encode() + b"\n")
        else:
            await lines.read()
        writer.close()

    async def scenario() -> object:
        me, path = Holder("node-1", "boot-of-node-1", "s1"), str(tmp_path / "peer.sock")
        async with await asyncio.start_unix_server(peer, path):
            store = ExternalStore(me, "test", tmp_path, path=path, schema=schema, former_names=())
            try:
                return await V0_2.program.conversation(store)
            finally:
                await store.close()
                assert heard == [talk["request"] for talk in before["talk"]]

    assert still(asyncio.run(scenario()), before["said"]) == before["said"]
