# SPDX-License-Identifier: GPL-2.0-or-later
"""The files of NFS clients, as the kernel lists them. ``tests/vm/uses/test_nfs_server.py`` has a real server."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.cli.commands.uses import as_json, as_text
from enforcer.model.disks.resource import DevNum
from enforcer.storage.mounts import parse
from enforcer.umount import planner
from enforcer.umount.plan import ClusterResource, ResourceStop
from enforcer.umount.units import UnitStops
from enforcer.umount.users import nfs_clients
from enforcer.umount.users.namespaces import read_all
from enforcer.umount.users.subject import NamespaceMounts, UseSubject
from enforcer.umount.users.use_report import UseReport, find_uses

MOUNTS = NamespaceMounts(read_all(Path("/proc"), ()))
(TOP,) = (mount for mount in parse(Path("/proc/self/mountinfo").read_bytes()) if mount.target == b"/proc")
UNLOCK = "echo /proc >/proc/fs/nfsd/unlock_filesystem"


def state(begin: str, dev: DevNum = TOP.dev, name: bytes = b"d/log", end: str = "") -> bytes:
    line = f'- 0x{1:032x}: {{ type: {begin}, superblock: "{dev.major:02x}:{dev.minor:02x}:12", filename: "'
    return line.encode() + name + f'"{end} }}\n'.encode()


WRITES = state("open, access: rw, deny: --", end=', owner: "open id:\\x00"')


def write(root: Path, path: str, data: bytes) -> None:
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_bytes(data)


def client(root: Path, states: bytes, address: str = "192.0.2.2:871", name: bytes = b"Linux NFSv4.2 web") -> None:
    info = b'clientid: 0x1\naddress: "%s"\nname: "%s"\nminor version: 2\ncallback address: "192.0.2.9:0"\n'
    write(root, "proc/fs/nfsd/clients/7/info", info % (address.encode(), name))
    write(root, "proc/fs/nfsd/clients/7/states", states)


def uses(root: Path, dev: DevNum = TOP.dev) -> UseReport:
    return find_uses(UseSubject(frozenset({dev})), MOUNTS, (), root, ask_managers=False)


def test_a_client_is_named_with_all_that_it_has_on_this_filesystem(tmp_path: Path) -> None:
    others = ("open, access: r-, deny: -w", "lock", "deleg, access: r", "layout")
    client(tmp_path, WRITES * 2 + b"".join(map(state, others)) + state("lock", DevNum(259, 300)))
    has = "2 open for writing, 1 open for reading, 1 locked, 1 delegated, 1 with a pNFS layout"
    answer = uses(tmp_path)
    use = {"kind": "nfs-client", "name": "192.0.2.2", "detail": f'"Linux NFSv4.2 web": {has}', "remedy": UNLOCK}
    assert as_json(answer)["kernel"] == [use]
    assert as_text(answer)[-1].startswith("  the NFS server holds files for its client 192.0.2.2")
    assert as_text(answer)[-1].endswith(UNLOCK)


def test_a_state_without_a_file_is_no_use(tmp_path: Path) -> None:
    closed = b'- 0x%032x: { type: open, access: --, deny: --, closed, owner: "x" }\n' % 2
    client(tmp_path, closed + state("lock", end=', owner: "x", admin-revoked'))
    assert uses(tmp_path).kernel == []


def test_a_client_is_expired_if_no_path_leads_to_the_filesystem(tmp_path: Path) -> None:
    client(tmp_path, state("lock", DevNum(259, 300)), "[2001:db8::2]:871")
    (use,) = uses(tmp_path, DevNum(259, 300)).kernel
    assert (use.name, use.remedy) == ("2001:db8::2", "echo expire >/proc/fs/nfsd/clients/7/ctl")


def test_the_name_of_a_client_stays_text(tmp_path: Path) -> None:
    client(tmp_path, WRITES, name=b"\x1b[2J\xff\\x22" + b"x" * 1000)
    said = str(*uses(tmp_path).kernel)
    assert said.isprintable() and r'"\x1b[2J\xff\x22xx' in said and len(said) < 300


def test_only_the_locks_of_lockd_are_those_of_nfs_clients(tmp_path: Path) -> None:
    for pid, comm, cmdline in ((5, b"lockd", b""), (6, b"lockd", b"lockd\0"), (7, b"nfsd", b"")):
        write(tmp_path, f"proc/{pid}/comm", comm + b"\n")
        write(tmp_path, f"proc/{pid}/cmdline", cmdline)
    place = f"{TOP.dev.major:02x}:{TOP.dev.minor:02x}:12 0 EOF\n"
    locks = "".join(f"{pid}: POSIX  ADVISORY  WRITE {pid} {place}" for pid in (5, 6, 7, 8))
    locks += f"8: -> POSIX  ADVISORY  READ 5 {place}9: POSIX  ADVISORY  READ 5 103:12c:1 0 9\n"
    write(tmp_path, "proc/locks", locks.encode())
    (use,) = uses(tmp_path).kernel
    assert (use.kind, use.detail, use.remedy) == ("nfs-locks", "2 locks", UNLOCK)


def test_a_list_that_cannot_be_read_is_not_taken_for_an_empty_one(tmp_path: Path) -> None:
    (tmp_path / "proc/fs/nfsd/clients/7/states").mkdir(parents=True)
    assert any("clients/7/states" in each for each in uses(tmp_path).unseen)


@pytest.mark.parametrize(
    ("unit", "agent", "stops"),
    [
        ("nfs-server.service", "ocf:heartbeat:Filesystem", True),
        ("db.service", "ocf:heartbeat:nfsserver", True),
        ("db.service", "systemd:nfs-server", True),
        ("db.service", "ocf:heartbeat:exportfs", False),
    ],
)
def test_a_plan_knows_whether_it_stops_the_server(unit: str, agent: str, stops: bool) -> None:
    units = UnitStops({}, str, reasons={unit: "needs it mounted"})
    assert (
        planner._stops_nfs_server(units, ResourceStop(left=frozenset({ClusterResource("r", agent, frozenset())})))
        is stops
    )


@given(st.binary(max_size=40), st.sampled_from([b"", b'", superblock: "08:01:2', b"\n", b'"\n- 0x']))
def test_the_name_of_a_file_changes_nothing(name: bytes, trap: bytes) -> None:
    states = state("open, access: -w, deny: --", name=trap + name) + state("lock")
    assert nfs_clients.parse_states(states) == {(TOP.dev, "open for writing"): 1, (TOP.dev, "locked"): 1}


@given(st.integers(0, len(WRITES)), st.binary(max_size=40))
def test_a_damaged_list_raises_nothing(at: int, noise: bytes) -> None:
    assert nfs_clients.parse_states(WRITES[:at] + noise + WRITES[at:]).total() <= 1


@pytest.mark.parametrize("path", [b"/srv/d", b"/srv/a b", b"/srv/'$(x)\\101%s\n\xff\x1b"])
def test_the_remedy_hands_any_path_to_the_kernel_as_one_word(path: bytes) -> None:
    command = nfs_clients.unlock_command(path)
    written = subprocess.run(["sh", "-c", command.rpartition(">")[0]], capture_output=True, check=True).stdout
    (word,) = written.split()
    assert command.isprintable() and written.endswith(b"\n")
    assert re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), word) == path
