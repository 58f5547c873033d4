# SPDX-License-Identifier: GPL-2.0-or-later
"""With kernel.yama.ptrace_scope=3, the kernel decides what the daemon may not read, and its refusals name the sysctl.

``tests/vm/gate/test_hardened.py`` sets the sysctl.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest
from lab_court import TABLE, Court, entry, outdated_watch_of, refuses
from lab_node import A2, DISK, PART, SECOND, A, run
from lab_pool_site import Site

from enforcer.cli.doctor.node_checks import check_ptrace_scope
from enforcer.daemon.judging.kernel_events import KernelEventHandler
from enforcer.daemon.pools import judge
from enforcer.daemon.requests.stages import partition_stage
from enforcer.kernel.abi import EventFlag, EventKind, GuardState, Op
from enforcer.kernel.events import KernelEvent
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.storage.dmtable import DmTableError, HiddenTable, read_table
from enforcer.storage.pools.zfs import ZfsCommand

SYSCTL = "kernel.yama.ptrace_scope"
BLKPG = entry(Op.PARTITION, DISK, syscall_nr=16)


def set_scope(root: Path, scope: int) -> None:
    (root / "proc/sys/kernel/yama").mkdir(parents=True, exist_ok=True)
    (root / "proc/sys/kernel/yama/ptrace_scope").write_text(f"{scope}\n")


def forbidden(*_: object) -> NoReturn:
    raise PermissionError(errno.EACCES, "Permission denied")


@pytest.fixture
def hardened(court: Court, monkeypatch: pytest.MonkeyPatch) -> Court:
    set_scope(court.node.disks.root, 3)
    court.table = HiddenTable("hidden")
    monkeypatch.setattr(partition_stage, "read_change", forbidden)
    return court


def records(court: Court, verdict: Verdict, *events: tuple[EventKind, dict[str, Any]]) -> list[Verdict]:
    """The records of the kernel's events, after request 5 was left to it."""
    found: list[Verdict] = []
    recorder: Any = SimpleNamespace(record_verdict=lambda _intent, verdict, *_: found.append(verdict))
    node = court.node
    reactions = KernelEventHandler(
        node.devices,
        node.leases,
        node.current,
        recorder,
        "fake",
        print,
        late={5: verdict}.get,
        adopted=lambda: True,
        outdated=outdated_watch_of(node),
    )
    for kind, more in events:
        numbers = dict.fromkeys(("at_ns", "tid", "tgid", "uid", "start_ns", "mode", "error", "mount_ns"), 0)
        rest = {"intent": 5, "state": GuardState.FREE, "flags": EventFlag(0), "syscall_nr": 16}
        reactions.handle(KernelEvent(kind, dev=SECOND, comm=b"tool", fstype=b"", **(numbers | rest | more)))
    return found


def test_only_a_lack_of_permission_hides_a_table(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(DmTableError) as unmapped:
        read_table(os.getpid(), 0)
    assert not isinstance(unmapped.value, HiddenTable)
    with monkeypatch.context() as patch, pytest.raises(HiddenTable):
        patch.setattr(os, "open", forbidden)
        read_table(os.getpid(), 0)


@pytest.mark.parametrize(("scope", "named"), [(3, True), (2, False)])
def test_a_hidden_table_is_left_to_the_kernel_without_a_lease(hardened: Court, scope: int, named: bool) -> None:
    set_scope(hardened.node.disks.root, scope)
    verdict = hardened.judge(TABLE)[1]
    assert verdict.left_to_kernel and not verdict.carrier and hardened.node.store.ours() == {}
    assert (SYSCTL in verdict.reason, SYSCTL in verdict.remedy) == (named, named)


@pytest.mark.parametrize(
    ("events", "why"),
    [
        ([(EventKind.NO_ANSWER, {"mode": Op.FILE_IOCTL, "error": -errno.EBUSY})], "a guarded map"),
        ([(EventKind.NO_ANSWER, {"mode": Op.PARTITION, "error": -errno.EBUSY})], "the disk's lease"),
        (
            [
                (EventKind.NO_ANSWER, {"mode": Op.FILE_IOCTL}),
                (EventKind.GUARD_REFUSED, {"flags": EventFlag.FAIL_MODE, "error": -errno.EBUSY}),
            ],
            "no lease is held here",
        ),
    ],
    ids=["beside a guarded map", "a new size", "on a guarded disk"],
)
def test_each_refusal_names_the_sysctl_and_blames_no_dead_daemon(hardened: Court, events: Any, why: str) -> None:
    (refusal,) = records(hardened, hardened.judge(TABLE)[1], *events)
    assert (refusal.effect, refusal.source) == (Effect.REFUSE, Source.GUARD)
    assert SYSCTL in refusal.reason and why in refusal.reason and SYSCTL in refusal.remedy


def test_the_disks_of_a_hidden_zfs_command_are_refused_with_the_sysctl(
    hardened: Court, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site(hardened, monkeypatch)
    monkeypatch.setattr(judge, "read_command", forbidden)
    verdict = run(site.zfs(ZfsCommand.IMPORT))
    assert verdict.left_to_kernel and site.store.ours() == {}
    opened = {"intent": 6, "flags": EventFlag.POOL, "error": -errno.EBUSY}
    opens = [(EventKind.GUARD_REFUSED, opened | {"at_ns": at_ns}) for at_ns in (10**9, 10**12)]
    soon, much_later = records(hardened, verdict, (EventKind.NO_ANSWER, {"mode": Op.POOL}), *opens)
    assert SYSCTL in soon.reason and SYSCTL in soon.remedy and SYSCTL not in much_later.reason


def test_a_hidden_change_of_a_partition_takes_the_lease_of_a_free_disk(hardened: Court) -> None:
    verdict = hardened.judge(BLKPG)[1]
    assert verdict.effect is Effect.PERMIT and not verdict.left_to_kernel and set(hardened.node.store.ours()) == {A}


def test_beside_another_node_it_is_left_to_the_kernel_unless_a_lease_here_could_cover_it(hardened: Court) -> None:
    node = hardened.node
    node.store.hold(A2)
    run(node.leases.comparison.refresh())
    assert hardened.judge(BLKPG)[1].left_to_kernel
    run(node.take(node.there[PART]))
    verdict = hardened.judge(BLKPG)[1]
    assert refuses(verdict) and SYSCTL in verdict.reason


def test_doctor_warns_at_the_scope_3_alone(tmp_path: Path) -> None:
    assert check_ptrace_scope(tmp_path) == []
    set_scope(tmp_path, 2)
    assert check_ptrace_scope(tmp_path) == []
    set_scope(tmp_path, 3)
    (check,) = check_ptrace_scope(tmp_path)
    assert check.ok and SYSCTL in check.sentence and SYSCTL in check.remedy
