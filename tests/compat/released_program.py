# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the samples of 0.1.0, and runs its commands.

answers.json has what 0.1.0 itself answered. When today's code is moved or renamed, change the released_program*.py
files with it, and leave the samples as they are.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import importlib
import io
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path

from enforcer.audit.read import reader
from enforcer.audit.read.view import AuditRecord
from enforcer.audit.sentence import describe_record
from enforcer.cli.main import main
from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Caller, Intent
from enforcer.model.lease import Holder, Lease
from enforcer.policy.engine import Decision, PolicyFacts, decide, decide_guard, kernel_fstypes
from enforcer.policy.parse import load as load_policy
from enforcer.settings import load as load_settings
from enforcer.stores.interface import LeaseStore

VERSION, PLACE = "0.1.0", "."  # the place of its samples, below samples/
POLICIES = {  # name -> places, below samples/
    "shipped": ["policy/90-default.toml"],
    "san": ["policy/10-san.toml.example", "policy/90-default.toml"],
    "run": ["policy/run"],
    "site": ["policy/site/lib", "policy/site/etc"],
    **{name: [f"policy/defaults/{name}.toml"] for name in ("open", "closed", "leased", "watched")},
}
SETTINGS = ("sqlite", "etcd", "external", "external-socket", "sanlock")
LOG = "log/audit.jsonl"
ASKING = (  # the daemon, by its control socket
    *("status", "status --json", "who", "who sdb", "who sdb --json", "who node-2"),
    *("fence confirm node-2 --boot-id boot-2", "fence confirm node-2", "fence run node-2 --json", "fence run node-2"),
    *("policy reload", "policy reload --json"),
)
PROGRAMS = ("cli", "daemon", "keeper", "revoker")
USAGE = 2  # exit code


def _device(name: str, *resources: str, aliases: tuple[str, ...] = (), **more: str) -> Device:
    found = tuple(map(ResourceId.parse, resources))
    return Device(DevNum(8, 17), name, found, (*map(str, found), *aliases, name), **more)


DEVICES = {
    "san": _device("sdb1", "wwn-0x5000c500a/p1", aliases=("vg:data",)),
    "new": _device("sdc", "wwn-0x60014051"),
    "snap": _device("dm-3", "wwn-0x70aa/lv-snap", aliases=("vg:snap",)),
    "loop": _device("loop0"),
    "system": _device("sda1", "wwn-0x5000c500s/p1", system="holds /"),
    "unclear": _device("dm-9", problem="the kernel does not say what is below"),
}
MOUNT = Caller(1, 1, 0, "mount", "/usr/bin/mount", unit="ssh.service")
BACKUP = dataclasses.replace(MOUNT, unit="backup.service")
USER = Caller(2, 2, 1000, "cat", "/usr/bin/cat", unit="user.service")


def requests() -> Iterator[tuple[str, Intent]]:
    """What is asked under each policy."""
    for name, device in DEVICES.items():
        common = {"device": device, "dev": device.dev, "source": f"/dev/{device.name}"}
        yield f"mount {name}", Intent(1, UseKind.MOUNT, MOUNT, "ext4", target="/srv", **common)
        yield f"write {name}", Intent(1, UseKind.WRITE_OPEN, USER, **common)
    san = {"device": DEVICES["san"], "dev": DevNum(8, 17)}
    yield "backup san", Intent(1, UseKind.MOUNT, BACKUP, "ext4", "/dev/sdb1", "/srv", **san)
    yield "mount san elsewhere", Intent(1, UseKind.MOUNT, MOUNT, "btrfs", "/dev/sdb1", "/mnt", **san)
    for kind in (UseKind.SWAP, UseKind.DM_LOAD, UseKind.LOOP, UseKind.UMOUNT):
        yield f"{kind} san", Intent(1, kind, USER, **san)
    yield "multipath san", Intent(1, UseKind.DM_LOAD, MOUNT, "multipath", **san)
    yield "mount scratch", Intent(1, UseKind.MOUNT, MOUNT, "nfs4", "server:/export/scratch1", "/mnt")
    yield "mount export", Intent(1, UseKind.MOUNT, MOUNT, "nfs", "server:/export/home", "/mnt")
    yield "mount proc", Intent(1, UseKind.MOUNT, MOUNT, "proc", "proc", "/proc")
    yield "mount missing", Intent(1, UseKind.MOUNT, MOUNT, "xfs", "/dev/gone", dev=DevNum(8, 99))


def decisions(places: list[str]) -> dict[str, str]:
    """Each request and device with the policy's answer in one line."""
    policy = load_policy([Path(place) for place in places])
    found = {}
    for seen_by in ((), ("node-2",)):
        also = f", seen by {seen_by[0]}" if seen_by else ""
        facts = PolicyFacts(frozenset(seen_by))
        for name, intent in requests():
            found[name + also] = _line(decide(policy, intent, facts))
        for name, device in DEVICES.items():
            entry = decide_guard(policy, device, facts)
            guarded = ("audited" if entry.audit else "guarded") if entry.guarded else "free"
            found[f"table: {name}{also}"] = f"{guarded} {errno.errorcode.get(entry.errno, 0)} {entry.rule}".strip()
    types = kernel_fstypes(policy, ["proc", "tmpfs"])
    found["types"] = " ".join(f"{name}={int(types[name])}" for name in ("nfs", "nfs4", "cifs", "proc", "tmpfs"))
    return found


def _line(decision: Decision) -> str:
    """Each field by the name and the words that the released version had."""
    said = [decision.action, decision.mode, decision.rule or f"default={decision.default}", decision.source]
    said += [errno.errorcode.get(decision.errno, "-"), f"{decision.wait_s:g}s", str(decision.multi_attached)]
    return " ".join(map(str, said))


def settings(name: str, place: str = "") -> dict[str, object]:
    """Everything that a settings file says."""
    found = load_settings(f"{place}settings/{name}.toml")
    agents = {
        node: [agent.name, agent.program, dict(agent.options), agent.timeout_s]
        for node, agent in found.fencing.nodes.items()
    }
    return {"settings": found.as_dict(), "agents": agents, "file": found.file}


def read_log(file: str) -> list[AuditRecord]:
    """Read a log and its rotated files, oldest record first."""
    return [
        record for part in reader.parts_to_read(Path(file), True, reader.ALL) for record in part.records(reader.ALL)
    ]


def log(file: str = LOG) -> list[str]:
    """Each record of a log and its rotated files, as a sentence."""
    return [f"{record.seq} {record.id} {describe_record(record)}" for record in read_log(file)]


async def records(store: LeaseStore, shown: Callable[[Lease], str] | None = None) -> dict[str, object]:
    """Everything that a lease store tells. ``shown`` describes a lease of a later version."""
    return {
        "leases": [f"{held.liveness}: {(shown or lease)(held.lease)}" for held in await store.leases()],
        "nodes": [f"{holder(n.holder)}, {n.live}: {n.luns} {n.policy_digest}" for n in await store.nodes()],
        "fences": [f"{node} {boot} {at}" for (node, boot), at in (await store.fences()).items()],
        "last grants": [f"{lun}: {node} {token}" for lun, (node, token) in (await store.last_grants()).items()],
    }


def lease(found: Lease) -> str:
    """One lease with all its fields."""
    said = f"{found.resource} {found.mode} {holder(found.holder)}, token {found.token} since {found.since}"
    return f"{said}, {found.guarantee}, {dict(found.facts)}"


def holder(found: Holder) -> str:
    """Who it is."""
    return f"{found.node} {found.boot_id} {found.session}"


def commands() -> Iterator[str]:
    """What is typed in samples/."""
    for name, places in POLICIES.items():
        dirs = " ".join(f"--dir {place}" for place in places)
        yield f"policy show {dirs} --json"
        if name in ("san", "site"):
            yield f"policy show {dirs}"
            yield f"policy show san {dirs}"
            yield f"policy check {' '.join(places)} --json"
    yield from (
        "policy test policy/cases",
        "policy test policy/cases --json",
        "policy test policy/wrong/case.toml --json",
    )
    yield from ("policy check policy/wrong/10-rule.toml --json", "policy show nothing --dir policy/run")
    yield from (f"config check settings/{name}.toml --json" for name in (*SETTINGS, "missing"))
    yield from (f"audit --file {LOG} --since 2020-01-01{more}" for more in ("", " --verify --json"))
    for option in ("--effect refuse", "--effect would-refuse", "--device wwn-*", "--rule trial", "--node-pid 1"):
        yield f"audit --file {LOG} --since 2020-01-01 --json {option}"
    yield from (f"audit --file {LOG} --json -n 1", "audit --file log/broken.jsonl --verify --json")
    yield from (f"explain {record.id} --file {LOG}" for record in read_log(LOG) if record.id)
    yield from (f"explain last --json --file {LOG}", f"explain E-000000-1 --file {LOG}", "audit --file log/missing")
    for verb in ("status", "who", "drain", "policy reload", "fence confirm node-1 --boot-id x", "fence run node-1"):
        yield f"--socket nowhere.sock {verb}"
    yield "unknown"


def run(command: str) -> dict[str, object]:
    """What ``enforcer COMMAND`` prints and returns."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            code = main(command.split())
        except SystemExit as end:
            code = end.code
    answer: dict[str, object] = {"exit": code}
    if "--json" in command:
        answer["json"] = [_without_owner(json.loads(line)) for line in out.getvalue().splitlines()]
    elif code != USAGE:
        answer["out"] = [line.rstrip() for line in (out.getvalue() + err.getvalue()).splitlines()]
    return answer


def _without_owner(answer: dict[str, object]) -> dict[str, object]:
    """Who owns a file here is not the version's business."""
    if "errors" in answer and "warnings" in answer:
        answer["warnings"] = [each for each in answer["warnings"] if each["line"]]
    return {"seq": answer["seq"]} if "seq" in answer else answer  # a record is a line of the log as it stands there


def options(name: str, words: tuple[str, ...] = ()) -> dict[str, list[str]]:
    """Each program and verb with the options that its --help names."""
    run_it = importlib.import_module(f"enforcer.{name}.main").main
    out = io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.suppress(SystemExit):
        run_it([*words, "--help"])
    text = out.getvalue()
    found = {" ".join((name, *words)): sorted(set(re.findall(r"(?<![\w-])--?[a-z][a-z-]*", text)))}
    verbs = re.search(r"\n  (?:VERB|ACTION)\n((?:    .*\n)+)", text)
    for verb in re.findall(r"^    ([a-z]+)", verbs[1], re.M) if verbs else ():
        found |= options(name, (*words, verb))
    return found


def answers() -> dict[str, object]:
    """Everything, from within samples/."""
    return {
        "decisions": {name: decisions(places) for name, places in POLICIES.items()},
        "settings": {name: settings(name) for name in SETTINGS},
        "log": log(),
        "commands": {command: run(command) for command in commands()},
        "options": {key: found for name in PROGRAMS for key, found in options(name).items()},
    }
