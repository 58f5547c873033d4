# SPDX-License-Identifier: GPL-2.0-or-later
"""A guest whose TPM state is a volume migrates, with the real swtpm and qemu-storage-daemon.

They are started as qemu-server 9.2 of Proxmox VE starts them. It stops the source whenever that has sent everything.
"""

from __future__ import annotations

import json
import shutil
import time

import pytest

from enforcer.daemon.lvm.handovers import OFFER_S
from tools.lab import pace
from tools.lab.cluster import EXPORT
from tools.lab.story import RefusedOrLate
from tools.lab.unpacked import unpacked
from tools.lab.uses.guest import Guest
from tools.lab.uses.volumes import touches

RUN = "/var/run/qemu-server"
STATE, EXPORTED = "/dev/vg/tpm", f"{RUN}/qsd-100-tpmstate0.fuse"
SWTPM = """lib=$(echo /mnt/swtpm/usr/lib/*-gnu); LD_LIBRARY_PATH=$lib:$lib/swtpm /mnt/swtpm/usr/bin/swtpm socket \
    --tpm2 --tpmstate backend-uri=file://{state},mode=0600 --ctrl type=unixio,path={socket},mode=0600 \
    --pid file={socket}.pid"""
STORAGE_DAEMON = f"""modprobe fuse; touch {EXPORTED}; qemu-storage-daemon --daemonize --pidfile {RUN}/qsd-100.pid \
    --blockdev qcow2,node-name=t,file.driver=host_device,file.filename={STATE},file.locking=off \
    --export fuse,id=t,node-name=t,mountpoint={EXPORTED},writable=on,allow-other=off"""
TASK = "task UPID:node1:00000001:00000002:00000003:qmigrate:100:root@pam:"
SOCKET = f"{RUN}/100.swtpm"


class WithTpm(Guest):
    """``socket``: the path by which its QEMU reaches the swtpm."""

    socket = SOCKET

    def command(self, node, **more):
        tpm = f"-chardev socket,id=c,path={self.socket} -tpmdev emulator,id=t,chardev=c -device tpm-tis,tpmdev=t"
        return f"{super().command(node, **more)} {tpm}"

    def begin(self, node, *, incoming=False):
        self._group.works(node, SWTPM.format(state=STATE, socket=SOCKET) + " --terminate --daemon")
        self.start(node, incoming=incoming)

    def arrive(self, source, target):
        self.switch(source, target)
        self.quit(source)
        self.wait_writing(target)


@pytest.fixture
def tpm(vg, cluster):
    """The volume of the TPM's state is active on both nodes, and both have swtpm."""
    files = unpacked("swtpm", "swtpm-libs", "libtpms0")
    if not (shared := cluster.lab.workdir / EXPORT / "swtpm").exists():
        shutil.copytree(files, shared, symlinks=True)
    vg.make("tpm", mib=4)
    for node in cluster.nodes:
        vg.works(node, f"mkdir -p {RUN}; mount -t 9p -o trans=virtio,ro {EXPORT} /mnt")
    return vg


def state_writers(vg, marks):
    places = vg.places_of(vg.cluster.nodes[0], "tpm")
    return [node.name for node in vg.cluster.nodes if any(touches(each, places) for each in vg.writes(node, marks))]


def does_not_start(guest, source, target):
    """Return the last refusal, as the audit log has it. The guest runs on at the source."""
    with pytest.raises(RefusedOrLate):
        guest.begin(target, incoming=True)
    target.run(f"kill $(cat {SOCKET}.pid)")  # as Proxmox VE does; swtpm 0.7 does not end by itself here
    guest.wait_writing(source)
    return [record for record in guest._group.cluster.records(target) if record.get("effect") == "refuse"][-1]


@pytest.mark.parametrize("by_itself", [False, True], ids=["always-writable", "auto-read-only"])
def test_a_guest_with_a_tpm_moves_and_comes_back(tpm, cluster, one, two, by_itself):
    guest = WithTpm(tpm, by_itself=by_itself)
    guest.begin(one)
    for source, target in (one, two), (two, one):
        marks = tpm.marks()
        guest.begin(target, incoming=True)
        assert target.name not in state_writers(tpm, marks)
        guest.arrive(source, target)
        assert target.name in state_writers(tpm, marks)
        pace.until(30, lambda: not any("handover" in lease for lease in tpm.leases()), "a hand-over is left")
    guest.quit(one)
    assert len(guest.pauses_s()) == 2
    tpm.wait_free()
    assert [r for node in cluster.nodes for r in cluster.records(node) if r["kind"] == "conflict"] == []


def test_the_state_is_kept_for_the_guests_own_swtpm_through_a_long_migration(tpm, one, two):
    guest = WithTpm(tpm, by_itself=False)
    guest.begin(one)
    marks = tpm.marks()
    guest.begin(two, incoming=True)
    over_s = time.monotonic() + OFFER_S + 5
    stray = SWTPM.format(state=STATE, socket="/run/stray") + " --flags not-need-init"
    assert "being handed over" in tpm.refused(two, stray)
    time.sleep(max(0, over_s - time.monotonic()))
    assert sum("handover" in lease for lease in tpm.leases()) == 4
    assert two.name not in state_writers(tpm, marks)
    guest.quit(two)
    pace.until(30, lambda: len(tpm.leases()) == 2, "the failed migration has left a lease")
    assert "in use on node-1" in tpm.refused(two, stray)
    guest.begin(two, incoming=True)
    guest.arrive(one, two)


def test_a_swtpm_that_is_not_tied_to_its_guest_fails_the_migration_early(tpm, cluster, one, two):
    guest = WithTpm(tpm, by_itself=False)
    guest.begin(one)
    guest.socket = "/run/another-name"
    tpm.works(two, f"ln -s {SOCKET} {guest.socket}")
    refusal = does_not_start(guest, one, two)
    assert "swtpm will open vg/tpm" in refusal["reason"] and "no socket ties it" in refusal["reason"]
    pace.until(30, lambda: not any("handover" in lease for lease in tpm.leases()), "the failed try has left an offer")
    tpm.works(one, cluster.cli(refusal["remedy"].partition(": enforcer ")[2]))
    guest.begin(two, incoming=True)
    guest.arrive(one, two)


def test_the_storage_daemon_gets_qcow2_state_only_while_proxmox_migrates_its_guest(tpm, one, two):
    guest = WithTpm(tpm, by_itself=False)
    tpm.works(one, f"qemu-img create -qf qcow2 {STATE} 2M")
    tpm.wait_free()
    tpm.works(one, STORAGE_DAEMON)
    assert "in use on node-1" in tpm.refused(two, STORAGE_DAEMON)
    swtpm = SWTPM.format(state=EXPORTED, socket=SOCKET) + " --terminate --daemon"
    tpm.works(one, swtpm)
    guest.start(one)
    for source, target in (one, two), (two, one):
        source.spawn(f"exec perl -e '$0 = shift; sleep 600' {json.dumps(TASK)}")
        tpm.works(target, f"{STORAGE_DAEMON} && {swtpm}")
        guest.start(target, incoming=True)
        guest.arrive(source, target)
        tpm.works(source, f"kill $(cat {RUN}/qsd-100.pid)")
        pace.until(30, lambda: not any("handover" in lease for lease in tpm.leases()), "a hand-over is left")
    guest.quit(one)
    tpm.works(one, f"kill $(cat {RUN}/qsd-100.pid)")
    tpm.wait_free()
    tpm.works(two, f"qemu-img check -q {STATE}")
