# SPDX-License-Identifier: GPL-2.0-or-later
"""What shows a migration: QEMU's command line, and the word of a guest's manager."""

from __future__ import annotations

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.disks.resource import DevNum
from enforcer.storage.guests import managers
from enforcer.storage.guests.incoming import IncomingChannel, parse_incoming
from enforcer.storage.guests.managers import GuestManagers, confirm_job
from enforcer.storage.guests.qemu import GuestProcess
from enforcer.storage.usage.write_counts import WriteCounts
from enforcer.util.errors import EnforcerError

UUID = "6b1c0a52-11f0-4c5e-9a34-5d0c7e1f2a90"
JOB = "Job type: {}\n\noperation: {}\ntime_elapsed: 812\ndata_total: 0\ndata_processed: {}\ndata_remaining: 0\n\n"


def as_json(**address):
    return json.dumps({"channel-type": "main", "addr": address})


SOCKETS = (
    *("tcp:0:4444", "tcp:[::1]:4444", "unix:/run/qemu-server/100.migrate", "rdma:192.0.2.2:4444", "vsock:3:4444"),
    as_json(transport="socket", type="inet", host="::", port="4444"),
    as_json(transport="socket", type="unix", path="/run/x"),
    as_json(transport="rdma", host="192.0.2.2", port="4444"),
    "main,addr.transport=socket,addr.type=inet,addr.host=::,addr.port=4444",
)
OTHERS = (
    *("exec:cat /saved", "exec:nc -l 4444", "file:/saved,offset=4096", "fd:7", "stdio", "tcp:", "Defer", "", "{"),
    "file:/saved,addr.transport=socket,addr.type=inet",
    as_json(transport="file", filename="tcp:saved", offset=0),
    as_json(transport="exec", args=["cat", "/saved"]),
    as_json(transport="socket", type="fd", str="7"),
    '{"addr": ["transport"]}',
    '{"addr":' * 5000,
    "channel-type=main,addr.transport=socket,addr.type=fd,addr.str=7",
    "main,addr.transport=file,addr.filename=/a,,addr.transport=rdma",
)


@pytest.mark.parametrize("value", SOCKETS)
def test_the_address_of_a_socket_shows_a_migration(value):
    assert GuestProcess.from_command_line("kvm", ["-id", "100", "-incoming", value, "-S"]) == GuestProcess(
        "kvm", "qemu:100", incoming=True
    )


@pytest.mark.parametrize("value", OTHERS, ids=lambda value: value[:60])
def test_anything_else_may_be_a_restore(value):
    assert GuestProcess.from_command_line("kvm", ["-id", "100", "-incoming", value]) == GuestProcess(
        "kvm", "qemu:100", False, IncomingChannel.OTHER
    )


@pytest.mark.parametrize(
    ("comm", "line", "guest", "unproven"),
    [
        ("qemu-system-x86", "--uuid AB-1 --incoming defer", "qemu:ab-1", IncomingChannel.DEFERRED),
        ("qemu:web", "-uuid 1", "qemu:1", IncomingChannel.NONE),
        ("qemu-kvm", "-uuid 1 -loadvm before", "qemu:1", IncomingChannel.NONE),
        ("qemu-kvm", "-uuid 1 -incoming tcp:0:1 -loadvm before", "qemu:1", IncomingChannel.OTHER),
        ("kvm", "-id 1 -loadstate /saved -incoming unix:/x", "qemu:1", IncomingChannel.OTHER),
        ("kvm", "-id 1 -incoming file:/saved --incoming unix:/x", "qemu:1", IncomingChannel.OTHER),
        ("qemu-img", "-uuid 1 -incoming tcp:0:1", "", IncomingChannel.NONE),
    ],
)
def test_other_command_lines_show_no_migration(comm, line, guest, unproven):
    assert GuestProcess.from_command_line(comm, line.split()) == GuestProcess(comm, guest, False, unproven)


JSON = st.recursive(
    st.sampled_from([None, 1, "socket", "file", "fd", "inet"]),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(["addr", "transport", "type"]), inner),
    max_leaves=6,
)


@given(st.lists(st.text() | JSON.map(json.dumps) | st.sampled_from(SOCKETS)), st.sampled_from(["defer", *OTHERS]))
def test_one_value_that_is_no_socket_spoils_the_proof(values, other):
    assert parse_incoming([*values, other]) is not IncomingChannel.SOCKET


@given(st.sampled_from(["file:", "exec:", "fd:"]), st.lists(st.text() | st.sampled_from(SOCKETS)))
def test_no_name_of_a_file_or_a_program_makes_a_socket(kind, words):
    assert parse_incoming([kind + ",".join(words)]) is IncomingChannel.OTHER


def test_libvirt_confirms_only_an_outgoing_migration_that_has_sent_nothing():
    confirm_job(JOB.format(2, 5, 0))
    others = [JOB.format(2, operation, 0) for operation in range(11) if operation != 5]  # save, dump, snapshot ...
    over = [JOB.format(kind, 5, 0) for kind in (0, 3, 4, 5)]  # completed, failed, cancelled
    for said in (*others, *over, JOB.format(2, 5, 4096), "Job type: 0\n\n", ""):
        with pytest.raises(EnforcerError):
            confirm_job(said)


@given(st.lists(st.text() | st.sampled_from(JOB.format(2, 2, 0).split("\n"))))
def test_any_answer_of_libvirt_is_understood(lines):
    with contextlib.suppress(EnforcerError):
        confirm_job("\n".join(lines))
        assert any(line.startswith("operation:") and "5" in line for line in lines)


def virsh_is(script, place, monkeypatch):
    monkeypatch.setitem(managers._ENVIRONMENT, "PATH", str(place))
    if script:
        (place / "virsh").write_text(f"#!/bin/sh\n{script}\n")
        (place / "virsh").chmod(0o755)


def test_libvirt_is_asked_by_the_uuid_of_the_guest(tmp_path, monkeypatch):
    virsh_is(f"[ $4 = {UUID} ] && echo '{JOB.format(2, 5, 0)}'", tmp_path, monkeypatch)
    GuestManagers(tmp_path).confirm_migration(f"qemu:{UUID}")


@pytest.mark.parametrize(
    ("script", "why"),
    [
        (None, "virsh: No such file"),
        ("echo 'error: failed to get domain' >&2; exit 1", "failed to get domain"),
        ("exec /bin/sleep 60", "does not answer"),
    ],
)
def test_a_libvirt_that_cannot_be_asked_confirms_nothing(tmp_path, monkeypatch, script, why):
    virsh_is(script, tmp_path, monkeypatch)
    if why == "does not answer":
        monkeypatch.setattr(managers, "WITHIN_S", 0.05)
    with pytest.raises(EnforcerError, match=why):
        GuestManagers(tmp_path).confirm_migration(f"qemu:{UUID}")


@pytest.mark.parametrize(
    ("task", "uid", "confirms"),
    [("qmigrate:100", 0, True), ("qmigrate:1001", 0, False), ("qmsuspend:100", 0, False), ("qmigrate:100", 33, False)],
)
def test_proxmox_confirms_by_a_running_task_of_root_for_this_guest(tmp_path, task, uid, confirms):
    title = f"task UPID:pve1:0000A1B2:1004C3D2E:6B2F0A11:{task}:root@pam:"
    (tmp_path / "proc/8").mkdir(parents=True)  # one that ends meanwhile
    (tmp_path / "proc/7").mkdir()
    for name, text in (("comm", title[:15]), ("cmdline", title), ("status", f"Name:\tx\nUid:\t{uid}\t0\t0\t0\n")):
        (tmp_path / "proc/7" / name).write_text(text)
    with contextlib.nullcontext() if confirms else pytest.raises(EnforcerError):
        GuestManagers(tmp_path).confirm_migration("qemu:100")


@given(st.lists(st.integers(0, 1 << 64), min_size=17, max_size=17), st.binary())
def test_written_and_discarded_sectors_are_counted(tmp_path_factory, fields, junk):
    root, dev = tmp_path_factory.mktemp("root"), DevNum(8, 0)
    assert WriteCounts(root).changed_sectors(dev) is None
    (stat := root / "sys/dev/block/8:0/stat").parent.mkdir(parents=True)
    stat.write_text("".join(f"{each:8} " for each in fields))
    assert WriteCounts(root).changed_sectors(dev) == fields[6] + fields[13]
    stat.write_bytes(junk)
    assert isinstance(WriteCounts(root).changed_sectors(dev), int | None)
