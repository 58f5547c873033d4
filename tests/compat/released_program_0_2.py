# SPDX-License-Identifier: GPL-2.0-or-later
"""Does for the samples of 0.2.0 what released_program.py does, and reads what 0.2.0 added."""

from __future__ import annotations

import argparse
import dataclasses
import errno
import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import released_program as first
from released_program import decisions, holder, options

from enforcer.audit.record import Origin, build
from enforcer.cli.arguments import parser
from enforcer.daemon.devices.guard.guarded_swap import GuardedSwap
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.mounts.mount_memory import MountMemory
from enforcer.daemon.prepare import state_file
from enforcer.daemon.prepare.run import Undo
from enforcer.model.disks import disk_facts
from enforcer.model.disks.resource import DevNum, Mode, ResourceId, UseKind
from enforcer.model.guarantee import FencingTiers
from enforcer.model.intent import Effect, Intent, Judged, Source, Verdict
from enforcer.model.lease import Claim, Granted, Handover, HeldLease, Holder, Lease, Liveness
from enforcer.model.lease_names import name_of, resource_of
from enforcer.model.mounted import GuardedMount, MountedBy
from enforcer.node import identity
from enforcer.node import run_files as lost
from enforcer.node.named_lease_file import NamedLeaseEntry, read_named, write_named
from enforcer.node.session import SessionFacts
from enforcer.policy.parse import load as load_policy
from enforcer.stores.interface import LeaseStore, ObservesUses
from enforcer.stores.mount_board import MountBoard
from enforcer.util.errors import Exit

__all__ = ["decisions", "holder", "options"]

VERSION = PLACE = "0.2.0"
POLICIES = {  # name -> places, below samples/
    "site": [f"{PLACE}/policy/site"],
    **{name: [f"{PLACE}/policy/defaults/{name}.toml"] for name in ("open", "closed")},
    "watched": [f"{PLACE}/policy/site", f"{PLACE}/policy/defaults/watched.toml"],
}
SETTINGS = ("every-key", "defaults")
LOG = f"{PLACE}/log/audit.jsonl"
ASKING = (  # the daemon, by its control socket, in this order
    *("lease acquire vip --json", "lease acquire nightly --json", "lease list --json", "events --now --json"),
    *("status --json", "who --json", "who sdb --json", "who --cluster --json", "who vg:vg --json", "metrics --json"),
    *(f"top --json --file {LOG}", "policy simulate --down node-2 --json", "handover vg/x --to node-2 --json"),
    *("lease release vip --json", "lease release vip --token 1 --json", "policy reload --json"),
    *("fence run node-2 --json", "fence confirm node-2 --boot-id boot-of-node-2 --force --json"),
)

BEGAN = datetime(2026, 11, 22, 14, 0, tzinfo=UTC)
ORIGIN = Origin("node-2", "1a2b3c4d-aaaa-4bbb-8ccc-123456789abc")
MOUNTS = (
    GuardedMount(
        "1f-7", "8:17", "sdb1", ("wwn-0x5000c500a/p1",), "ext4", False, ("/srv/db", "/mnt"), "2026-11-22T11:03:00Z",
        MountedBy("srv-db.mount", "mount", 0), "san",
    ),
    GuardedMount("2e-9", "8:32", "sdc", ("wwn-0x5000c500b",), "xfs", True, (), ""),
)  # one value a line would hide the difference  # fmt: skip
PUBLISHED = disk_facts.PublishedFacts(
    frozenset({"wwn-0x5000c500a", "wwn-0x5000c500c"}),
    frozenset({"scsi-ACME_DISK_1"}),
    {"wwn-0x5000c500a": disk_facts.DiskFacts(1 << 30, "DISK")},
    version=VERSION,
    old_maps=frozenset({"vg/x"}),
)
VOLUME = Claim(ResourceId.parse("wwn-0x5000c500e/p1/lv-x"), Mode.EX, ((2048, 8192), (18432, 8192)))
TO_ONE = Handover("node-1", "boot-of-node-1", "qemu:100")
NAME = "nightly backup/ü"


def plain(value: object) -> Any:
    """Convert a value to what JSON can keep."""

    def other(thing: object) -> object:
        if dataclasses.is_dataclass(thing):
            return {field.name: getattr(thing, field.name) for field in dataclasses.fields(thing)}
        return sorted(thing) if isinstance(thing, frozenset) else str(thing)

    return json.loads(json.dumps(value, default=other))


# -- files that people write ---------------------------------------------------------------------------------------


def settings(name: str) -> dict[str, object]:
    """Everything that a settings file says."""
    return first.settings(name, f"{PLACE}/")


def rules() -> Any:
    """Each rule with all its fields. Decisions do not show the steps and commands."""
    return plain(load_policy([Path(place) for place in POLICIES["site"]]).rules)


# -- the audit log -------------------------------------------------------------------------------------------------


def log() -> list[str]:
    """Each record of the log and its rotated files, as a sentence."""
    return first.log(LOG)


def audit_records() -> list[dict[str, object]]:
    """Build records that have every key below ``judged``, and the source and the vetoes that 0.2.0 added."""
    san, other = first.DEVICES["san"], (("given-db", "wwn-0x60014051"),)
    odd = dataclasses.replace(first.DEVICES["new"], unidentified="a constant serial", twins=other, backing=other)
    seen = ((san, frozenset({"node-1"})),)
    several = tuple((each, frozenset[str]()) for each in (odd, first.DEVICES["system"], first.DEVICES["unclear"]))
    lease = Lease(san.resources[0], Mode.EX, Holder("node-1", "9f8e7d6c", "s1"), 41, "2026-11-22T11:03:00Z")
    common = {"rule": "san", "generation": 7, "store": "etcd", "judged": Judged("lease", "enforce", seen)}
    held = {**common, "blocking": (HeldLease(lease, Liveness.LIVE),)}
    trial = {**held, "rule": "spellings", "judged": Judged("lease", "audit", seen)}
    unclear = Judged("refuse", "enforce", several, "its journal is missing", alone=True)
    verdicts = (
        Verdict(Effect.PERMIT, 0, Source.STORE, "the lease is ours", token=42, stages_ns={"prepare": 9000}, **common),
        Verdict(Effect.REFUSE, errno.EBUSY, Source.STORE, "held by node-1", **held),
        Verdict(Effect.WOULD_REFUSE, 0, Source.STORE, "held by node-1", **trial),
        Verdict(Effect.REFUSE, errno.EIO, Source.PREPARE, "a step failed", **common),
        Verdict(Effect.REFUSE, errno.EBUSY, Source.VETO, "its map is old", veto="lvm-metadata", **common),
        Verdict(Effect.REFUSE, errno.EBUSY, Source.POLICY, "it is not known", default="unknown", judged=unclear),
    )
    wanted = Intent(0, UseKind.MOUNT, first.MOUNT, "ext4", "/dev/sdb1", "/srv/db", dev=san.dev, device=san)
    return [
        build(
            ORIGIN,
            dataclasses.replace(wanted, id=200 + number, source_cut=verdict.judged is unclear),
            verdict,
            at=BEGAN + timedelta(minutes=number),
        )
        for number, verdict in enumerate(verdicts)
    ]


# -- the files in /run ---------------------------------------------------------------------------------------------


def write_run(place: Path) -> None:
    """Write what the daemons leave for each other, and for their successors."""
    identity.write_session(place, SessionFacts(17, 5, 30), tiers=FencingTiers(3.0, 10.0, pauses=True))
    lost.write_deadline(place, 90 * 10**9, cut_s=3.0, watchdog_s=10.0)
    lost.write_promises(place, (lost.Promise("8:16", "sdb", ("wwn-a",), ("sdb", "sdc")),), ("wwn-b",))
    lost.write_heartbeat(
        place, lost.RevokerHeartbeat(80 * 10**9, 7, ("sdb",), 79 * 10**9, "too late", "sdc has no state", True)
    )
    write_named(
        place, (NamedLeaseEntry(NAME, 43, 4711, 123456, "/sys/fs/cgroup/lease-43", True), NamedLeaseEntry("vip"))
    )
    MountMemory(place / "mounts.json", "boot-1").save(MOUNTS)
    undos = (Undo("unit a.service", ("systemctl", "stop", "--", "a.service"), 30.0, True),)
    kept = state_file.SavedRun("san", "/srv/db", True, (DevNum(8, 17),), ("unit a.service", "lvm data/db"), undos)
    state_file.write(place / state_file.FILE, [kept])
    ReservedLuns(["wwn-*"], place, "boot-1").record_in_this_boot("wwn-a")
    swap = GuardedSwap(lambda _dev: True, place)
    swap.was_guarded(DevNum(8, 18))
    swap.finish_scan(complete=True)


def read_run(place: Path) -> Any:
    """Everything that those files say."""
    reserved, swap = ReservedLuns(["wwn-*"], place, "boot-1"), GuardedSwap(lambda _dev: False, place)
    said = {
        "session id": identity.holder("node-1", place).session,
        "session": identity.read_session(place),
        "tiers": identity.read_tiers(place),
        "deadline": lost.read_deadline(place),
        "promises": lost.read_promises(place),
        "resets": lost.read_resets(place),
        "beat": lost.read_heartbeat(place),
        "named": read_named(place),
        "mounts": MountMemory(place / "mounts.json", "boot-1").load(),
        "prepared": state_file.read(place / state_file.FILE),
        "reserved": {lun: reserved.may_be_ours(lun) for lun in ("wwn-a", "wwn-b")},
        "guarded swap": {str(dev): swap.was_guarded(dev) for dev in (DevNum(8, 18), DevNum(8, 19))},
    }
    return plain(said)


# -- lease stores --------------------------------------------------------------------------------------------------


def lease(found: Lease) -> str:
    """One lease with all its fields."""
    heir = found.handover and (found.handover.node, found.handover.boot_id, found.handover.guest)
    return f"{first.lease(found)}, extents {found.extents}, hand-over {heir}, name {name_of(found.resource)}"


async def records(store: LeaseStore) -> dict[str, object]:
    """Everything that a lease store tells."""
    published = {f"{n.holder.node} {n.holder.boot_id}": disk_facts.read(n.luns) for n in await store.nodes() if n.luns}
    return {**await first.records(store, lease), "published": plain(published)}


async def mounts(board: MountBoard) -> Any:
    """What every node has mounted."""
    return plain(await board.read_mounts())


async def conversation(store: LeaseStore) -> list[object]:
    """Make node-1's calls to an external store, and return their results. node-2 has offered it VOLUME."""
    assert isinstance(store, ObservesUses)
    said: list[object] = []

    async def take(*claims: Claim) -> int:
        answer = await store.acquire(frozenset(claims), {"comm": "qemu"}, budget_s=30)
        if isinstance(answer, Granted):
            said.append([answer.token, answer.fresh, *map(lease, answer.leases)])
            return answer.token
        said.append([answer.status, *(f"{held.liveness}: {lease(held.lease)}" for held in answer.blocking)])
        return 0

    await store.open()
    said.append([lease(each) for each in await store.forget_old_boots()])
    said.append([lease(each) for each in await store.adopt()])
    await store.publish(PUBLISHED.entries(), "ab" * 32)
    await take(VOLUME)
    await take(dataclasses.replace(VOLUME, handover=TO_ONE))
    own = Claim(ResourceId.parse("wwn-0x5000c500f/lv-y"), Mode.CW, ((2048, 100),))
    await take(own)
    token = await take(dataclasses.replace(own, extents=((2048, 200),)))
    await store.notify_in_use(frozenset({own.resource}))
    await store.release(frozenset({own.resource}), token)
    await store.fence_confirm("node-3", "boot-of-node-3", "root on node-1", force=True)
    await take(Claim(resource_of(NAME)))
    said.append(await records(store))
    await store.close()
    return plain(said)


# -- commands ------------------------------------------------------------------------------------------------------


def commands() -> Iterator[str]:
    """What is typed in samples/. Only JSON is kept of the commands that 0.1.0 had, because 0.2.0 added keys to it."""
    yield from (command for command in first.commands() if "--json" in command and "--file" not in command)
    for places in POLICIES.values():
        yield f"policy show {' '.join(f'--dir {place}' for place in places)} --json"
        yield f"policy check {' '.join(places)} --json"
    yield f"policy test {PLACE}/policy/cases --json"
    yield from (f"config check --config {PLACE}/settings/{name}.toml --json" for name in SETTINGS)
    logs = f"--file {LOG} --since 2020-01-01 --until 2026-11-23 --json"
    yield from (f"audit {view} {logs}" for view in ("summary", "timeline", "ready spellings"))
    for only in ("--holder node-1", "--caller mount", "--kind lease-*", "--node node-2", "--effect would-refuse"):
        yield f"audit {logs} {only}"
    yield from (f"audit --file {LOG} --verify --json", f"policy replay {PLACE}/policy/defaults/closed.toml {logs}")
    yield f"audit {logs.replace('--json', '--csv')}"
    yield from (f"explain {record.id} --file {LOG}" for record in first.read_log(LOG) if record.id)
    for verb in ("lease list", "events --now", "top --once", "who --cluster", "handover vg/x --to node-2", "metrics"):
        yield f"--socket nowhere.sock {verb} --json"


def run(command: str) -> Any:
    """What ``enforcer COMMAND`` prints and returns, without the time of day."""
    answer: Any = first.run(command)
    for printed in answer.get("json", ()):
        for sample in printed.get("samples", ()):
            if sample["name"] == "enforcer_metrics_timestamp_seconds":
                sample["value"] = 0
    return answer


def arguments(of: argparse.ArgumentParser | None = None, words: str = "enforcer") -> dict[str, Any]:
    """Each verb's arguments, by option or by place, with what a help text does not tell exactly."""
    found, places = {}, 0
    for action in (of or parser())._actions:
        if isinstance(action.choices, dict):
            for verb, inner in action.choices.items():
                found |= arguments(inner, f"{words} {verb}")
            continue
        places += not action.option_strings
        for name in action.option_strings or [f"#{places}"]:
            found[f"{words} {name}"] = [action.nargs, action.default, action.required, [*(action.choices or ())]]
    return plain(found)


def exit_codes() -> dict[str, int]:
    """The number of each exit code."""
    return {code.name: int(code) for code in Exit}


def answers() -> dict[str, object]:
    """Everything, from within samples/."""
    return {
        "decisions": {name: decisions(places) for name, places in POLICIES.items()},
        "rules": rules(),
        "settings": {name: settings(name) for name in SETTINGS},
        "log": log(),
        "run": read_run(Path(PLACE, "run")),
        "commands": {command: run(command) for command in commands()},
        "options": {key: found for name in first.PROGRAMS for key, found in options(name).items()},
        "arguments": arguments(),
        "exit codes": exit_codes(),
    }
