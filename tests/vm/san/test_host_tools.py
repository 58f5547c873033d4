# SPDX-License-Identifier: GPL-2.0-or-later
"""The host's own tools for the SAN work beside the gate."""

from __future__ import annotations

from lab_paths import made, one_plain_disk, refusal, restart, works

from tools.lab import pace
from tools.lab.san.stacks import Layer

EXPORTS = """
import pathlib, subprocess
for number in range(2):
    store = pathlib.Path(f"/sys/kernel/config/target/core/iblock_0/loop{number}")
    store.mkdir(parents=True)
    with open(f"/run/image{number}", "wb") as image:
        image.truncate(1 << 20)
    loop = f"/dev/loop{20 + number}"
    (store / "control").write_text(f"udev_path={loop}")
    # The daemon is stopped in between: it cannot be quicker than LIO by chance.
    stop, go_on = (f"kill -{signal} $(cat /run/enforcer/enforcerd.lock)" for signal in ("STOP", "CONT"))
    script = f"losetup {loop} {image.name} && losetup -d {loop}; sleep 1; exec 9<>{loop}; {stop}"
    script += f"; losetup {loop} {image.name} && echo 1 >{store}/enable; rc=$?; {go_on}; exit $rc"
    subprocess.run(script, shell=True, check=True)
"""


def keys(san, node, device):
    return {word for word in works(san, node, f"sg_persist --in -k {device}").out.split() if word in ("0x1", "0x2")}


def test_fence_scsi_unfences_and_fences_on_a_held_lun_without_the_store(san):
    one, two = san.nodes
    stack = made(san, Layer.BARE, san.lun)
    works(san, one, f"fence_scsi -o on -k 1 -d {stack.whole}", 120)
    works(san, one, stack.mount)
    leases, since = san.leases_on(san.lun), san.now_ns(two)
    two.link(False)
    works(san, two, f"fence_scsi -o on -k 2 -d {stack.whole}", 120)
    assert keys(san, two, stack.whole) == {"0x1", "0x2"}
    works(san, two, f"mpathpersist --in -k {stack.whole}")
    works(san, two, f"fence_scsi -o off -k 1 -d {stack.whole}", 120)
    assert keys(san, two, stack.whole) == {"0x2"}
    records = san.new_records(two, since)
    assert {(r["effect"], r["caller"]["comm"]) for r in records} == {("permit", "sg_persist")}
    two.link(True)
    san.ready(two)
    assert san.leases_on(san.lun) == leases
    assert refusal(san, two, f"cp /usr/bin/sg_persist /run && /run/sg_persist --in -k {stack.whole}")["holder"]


def test_mpathpersist_and_nvme_register_on_what_another_node_holds(san):
    one, two = san.nodes
    lun, namespace = (made(san, Layer.BARE, volume) for volume in (san.lun, san.namespace))
    works(san, one, f"{lun.mount} && {namespace.mount}")
    san.initiators[two].configure("defaults {\n reservation_key 0x2\n}\n")
    works(san, two, f"mpathpersist --out --register --param-sark=2 {lun.whole}")
    assert keys(san, two, lun.whole) == {"0x2"}
    works(san, two, f"nvme resv-register --nrkey=2 --rrega=0 {namespace.whole}")
    assert '"rkey":2' in "".join(works(san, two, f"nvme resv-report --eds -o json {namespace.whole}").out.split())


def test_the_tools_only_read_a_reservation_of_ours_while_another_boot_could_write(san):
    one, two = san.nodes
    disk, whole = one_plain_disk(san, one), san.initiators[two].device(san.lun)
    one.run("""echo 'reservation = ["wwn-0x6001405*"]' >>/run/more""", check=True)
    one.run("sed -i '/^.lost.$/r /run/more' /etc/enforcer/enforcer.toml", check=True)
    restart(san, one)
    works(san, one, f"mkfs.ext4 -qF {disk} && mount {disk} /run/m")
    assert "Write Exclusive" in works(san, two, f"sg_persist --in -r {whole}").out
    register = f"sg_persist --out --register --param-sark=2 {whole}"
    assert "node-1 could still write" in refusal(san, two, register)["reason"]
    works(san, one, "umount /run/m")
    san.wait_unleased(san.lun)
    works(san, two, register)


def test_lio_opens_a_loop_device_just_after_losetup(san):
    one = san.nodes[0]
    one.run("modprobe target_core_iblock && { mount -t configfs none /sys/kernel/config; true; }", check=True)
    one.py(EXPORTS, 120)
    pace.until(10, lambda: san.ask(one, "status"), "the daemon does not go on")
    assert not [record for record in san.records(one) if record.get("effect") == "refuse"]
