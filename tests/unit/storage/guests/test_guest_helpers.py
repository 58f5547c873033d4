# SPDX-License-Identifier: GPL-2.0-or-later
"""Which guest a helper serves. Real processes with real sockets bear the names and arguments of QEMU and swtpm."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.disks.resource import DevNum
from enforcer.storage.guests import helpers
from enforcer.storage.guests.helpers import guest_of, helpers_of, paths_in
from enforcer.storage.guests.incoming import IncomingChannel
from enforcer.storage.guests.qemu import GuestProcess

# For each line of its input it listens on a path, accepts a client there, or connects to it.
_PROGRAM = """
import socket, sys
open("/proc/self/comm", "w").write(sys.argv[1])
listening, kept = {}, []
print(flush=True)
for verb, path in map(str.split, sys.stdin):
    if verb == "listen":
        listening[path] = socket.create_server(path, family=socket.AF_UNIX)
    elif verb == "accept":
        kept.append(listening[path].accept())
    else:
        kept.append(socket.socket(socket.AF_UNIX))
        kept[-1].connect(path)
    print(flush=True)
"""


@pytest.fixture
def start(tmp_path):
    started = []

    def start(comm, *arguments):
        words = [sys.executable, "-ISc", _PROGRAM, comm, *arguments]
        started.append(subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=tmp_path))
        started[-1].stdout.readline()
        return started[-1]

    yield start
    for each in started:
        each.communicate()


@pytest.fixture
def path():
    """A relative one, because that of a socket must be short. No other run of these tests has it."""
    return f"tpm-{os.getpid()}"


def tell(process, verb, path):
    print(verb, path, file=process.stdin, flush=True)
    assert process.stdout.readline()


def connect(client, server, path, *, first=True):
    if first:
        tell(server, "listen", path)
    tell(client, "connect", path)
    tell(server, "accept", path)


def qemu(start, path, guest="100"):
    return start("kvm", "-id", guest, "-chardev", f"socket,id=c,path={path}", "-tpmdev", "emulator,id=t,chardev=c")


def found(guest, *among):
    """Whether each helper is tied. The machine may run a swtpm of its own."""
    return {helper.pid: helper.tied for helper in helpers_of(guest.pid) if helper.pid in [each.pid for each in among]}


@pytest.mark.parametrize("name", ["swtpm", "vhost-user-blk"])
def test_the_server_of_a_socket_that_a_qemu_names_is_its_helper(start, path, name):
    helper, guest = start(name), qemu(start, path)
    connect(guest, helper, path)
    assert (guest_of(helper.pid).pid, guest_of(helper.pid).qemu.guest) == (guest.pid, "qemu:100")
    assert found(guest, helper) == {helper.pid: True}
    assert guest_of(guest.pid) is None


def test_a_swtpm_that_was_left_on_the_same_path_is_no_helper(start, path, tmp_path):
    left, helper, guest = start("swtpm"), start("swtpm"), qemu(start, path)
    tell(left, "listen", path)
    (tmp_path / path).unlink()
    connect(guest, helper, path)
    assert guest_of(left.pid) is None and found(guest, left, helper) == {helper.pid: True}


@pytest.mark.parametrize("doubt", ["second client", "second socket", "second qemu"])
def test_an_uncertain_swtpm_is_only_suspected(start, path, doubt):
    helper, guest = start("swtpm"), qemu(start, path)
    connect(guest, helper, path)
    if doubt == "second client":
        connect(start("other"), helper, path, first=False)
    elif doubt == "second socket":
        connect(start("other"), helper, f"{path}-2")
    else:
        qemu(start, path, "101")
    assert guest_of(helper.pid) is None and found(guest, helper) == {helper.pid: False}


def test_neither_the_swtpm_of_another_guest_nor_one_beside_a_guest_without_a_tpm_is_suspected(start, path):
    theirs, stray = start("swtpm"), start("swtpm")
    connect(qemu(start, path, "101"), theirs, path)
    assert found(qemu(start, f"{path}-2"), theirs, stray) == {stray.pid: False}
    assert found(start("kvm", "-id", "102"), theirs, stray) == {}


def test_a_helper_will_open_the_devices_that_it_names_and_has_not_open(start, path, monkeypatch):
    def nodes(path):
        minor = {"tpm": 1, "open": 2}.get(path.rpartition("/")[2])
        return SimpleNamespace(st_mode=stat.S_IFBLK if minor else stat.S_IFREG, st_rdev=os.makedev(253, minor or 0))

    monkeypatch.setattr(helpers, "cached_stat", nodes)
    monkeypatch.setattr(helpers.guests, "has_open", lambda _, dev: dev.minor == 2)
    helper = start("swtpm", "--tpmstate", "backend-uri=file:///dev/vg/tpm,mode=0600", "/dev/vg/open", "--log=file=/log")
    guest = qemu(start, path)
    connect(guest, helper, path)
    assert [each.unopened_devices for each in helpers_of(guest.pid)] == [{DevNum(253, 1)}]


def test_the_storage_daemon_of_proxmox_names_its_guest_in_its_pid_file(start):
    theirs = start("qemu-storage-daemon", "--daemonize", "--pidfile", "/var/run/qemu-server/qsd-100.pid")
    assert guest_of(theirs.pid).qemu == GuestProcess(
        "qemu-storage-da", "qemu:100", other_channel=IncomingChannel.DEFERRED
    )
    assert guest_of(start("qemu-storage-daemon", "--pidfile", "/run/qsd-100.pid").pid) is None
    assert guest_of(start("dd", "--pidfile", "/var/run/qemu-server/qsd-100.pid").pid) is None


def test_a_process_that_is_gone_has_no_guest_and_no_helper():
    assert (guest_of(1 << 23), helpers_of(1 << 23)) == (None, [])


NAMES = st.text(st.characters(codec="utf-8", exclude_characters='\0/,".'), min_size=1)


@given(NAMES, st.sampled_from(["{}", "--disk={}", "backend-uri=file://{},mode=0600", '{{"filename":"{}"}}']))
def test_a_path_is_found_in_each_form_of_an_argument(name, form):
    assert paths_in(["/usr/bin/helper", "socket", form.format(f"/dev/{name}")]) == {f"/dev/{name}"}


@given(NAMES, st.sampled_from(["/run", "/var/run", "/var//run/."]))
def test_the_socket_of_a_chardev_has_one_spelling(name, folder):
    line = ["-chardev", f"socket,path={folder}/a,,{name},id=c", "-chardev", "pty,id=p", "-tpmdev", "passthrough,id=t"]
    assert GuestProcess.from_command_line("kvm", line) == GuestProcess("kvm", sockets=frozenset({f"/run/a,{name}"}))
