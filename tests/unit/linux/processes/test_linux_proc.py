# SPDX-License-Identifier: GPL-2.0-or-later
"""The readers of /proc return every name as the bytes that it is."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from enforcer.linux import mountinfo
from enforcer.linux.mountinfo import MountinfoEntry
from enforcer.linux.processes import process

AWKWARD = [b"\xe9", b"\r", b"\n", b"\t", b"\v", b"\f", b"\x1c", b"\xc2\x85", b"\xe2\x80\xa8"]
AWKWARD += [b" ", b" - ", b"\\", b"\\040", b"#", b"(", b") "]
NAMES = st.lists(st.sampled_from(AWKWARD) | st.binary(max_size=3), max_size=6).map(b"".join)
PATHS = NAMES.map(lambda name: b"/" + name)
NUMBERS = st.integers(0, 3) | st.integers(0, 1 << 20)
TYPES = st.sampled_from([b"ext4", b"btrfs"]) | NAMES.map(lambda name: b"fuse." + name)
ENTRIES = st.lists(
    st.builds(MountinfoEntry, *[NUMBERS] * 4, PATHS, PATHS, TYPES, NAMES, st.just(b"rw,a=\\054")), max_size=4
)


def escaped(name: bytes) -> bytes:
    return b"".join(b"\\%03o" % byte if byte in b" \t\n\\" else bytes([byte]) for byte in name)


def table(entries: list[MountinfoEntry], tags: bytes = b"") -> bytes:
    form = b"%d %d %d:%d %s %s rw" + tags + b" - %s %s %s\n"
    return b"".join(form % (*entry[:4], *map(escaped, entry[4:8]), entry.options) for entry in entries)


@seed(1)
@given(ENTRIES, st.sampled_from([b"", b" shared:1", b" shared:2 master:1 unbindable"]))
def test_every_table_of_mounts_is_read_back(entries: list[MountinfoEntry], tags: bytes) -> None:
    assert list(mountinfo.parse(table(entries, tags))) == entries


@seed(1)
@given(ENTRIES)
def test_mounts_are_chosen_by_device_or_type(entries: list[MountinfoEntry]) -> None:
    devs = [entry.dev for entry in entries[:1]]
    wanted = [entry for entry in entries if entry.dev in devs or entry.fstype == b"btrfs"]
    assert list(mountinfo.parse(table(entries), devs, [b"btrfs"])) == wanted


@seed(1)
@given(ENTRIES, NAMES | st.just(b"a b c:d / / rw - ext4 none rw"))
def test_a_malformed_line_hides_no_mount(entries: list[MountinfoEntry], noise: bytes) -> None:
    assert list(mountinfo.parse(noise + b"\n" + table(entries))) == entries


@seed(1)
@given(names=st.lists(PATHS, max_size=3))
def test_every_swap_area_is_read_back(tmp_path_factory: pytest.TempPathFactory, names: list[bytes]) -> None:
    file = tmp_path_factory.getbasetemp() / "swaps"
    lines = [escaped(name).ljust(39) + b" file\t\t1024\t\t0\t\t-2\n" for name in names]
    file.write_bytes(b"Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n" + b"".join(lines))
    assert mountinfo.swaps(file) == tuple(names)


@seed(1)
@given(NAMES, st.sampled_from("RSDTtZX"), st.integers(0, 1 << 63))
def test_every_stat_file_is_read_back(comm: bytes, state: str, ticks: int) -> None:
    data = b"7 (%s) %s %s%d 4096 12\n" % (comm, state.encode(), b"-1 " * 18, ticks)
    assert process.parse_stat(data) == (comm, state, ticks)


@pytest.mark.parametrize("data", [b"", b"7 (a", b"7 (a) S 1 2", b"1 " * 52, b"7 (a) S " + b"x " * 50])
def test_a_malformed_stat_file_is_an_error(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"malformed|invalid literal"):
        process.parse_stat(data)


@contextlib.contextmanager
def waiting(*command: str | bytes | Path) -> Iterator[int]:
    """Run a command that prints a line when it is ready and ends with its input. Yields its pid."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.readline()
        yield child.pid


@pytest.mark.parametrize("comm", [b"caf\xe9", b"a) Z (b", b"\rPPid:\t1", b"\nPPid:\t1"])
def test_a_real_process_cannot_change_its_fields_by_its_name(comm: bytes) -> None:
    with waiting("sh", "-c", 'printf %s "$0" >/proc/$$/comm; echo; read _', comm) as pid:
        found = process.stat(pid)
        status = Path(f"/proc/{pid}/status").read_bytes()
    uptime_ticks = (float(Path("/proc/uptime").read_text().split()[0]) + 1) * os.sysconf("SC_CLK_TCK")
    assert found.comm == comm and found.state in "RS"
    assert 0 < process.stat(os.getpid()).start_ticks <= found.start_ticks <= uptime_ticks
    assert int(process.status_field(status, b"PPid")) == os.getpid()
    with pytest.raises(ProcessLookupError):
        process.stat(pid)


def test_real_mounts_are_read_as_findmnt_reads_them(tmp_path: Path) -> None:
    if subprocess.run(["unshare", "--mount", "true"]).returncode:
        pytest.skip("this machine allows no mount namespace")
    places = [bytes(tmp_path) + b"/a" + name + b"z" for name in AWKWARD]
    script = 'for place; do mkdir "$place"; mount -ct tmpfs "$place" "$place"; done; echo; read _'
    with waiting("unshare", "--mount", "sh", "-ec", script, "sh", *places) as pid:
        file = Path(f"/proc/{pid}/mountinfo")
        found = list(mountinfo.read(file))
        listing = subprocess.check_output(["findmnt", "-JlF", file, "-o", "ID,PARENT,MAJ:MIN,FSTYPE"])
    assert [(mount.target, mount.source) for mount in found[-len(places) :]] == [(place, place) for place in places]
    theirs = [tuple(mount.values()) for mount in json.loads(listing)["filesystems"]]
    assert sorted((mount.id, mount.parent, mount.dev, mount.fstype.decode()) for mount in found) == sorted(theirs)


def test_the_readers_and_the_plain_runner_load_no_asyncio() -> None:
    code = (
        "import sys; from enforcer.linux.files import atomic_file; from enforcer.linux import mountinfo; "
        "from enforcer.linux.processes import process, run; print('asyncio' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", code]) == b"False\n"
