# SPDX-License-Identifier: GPL-2.0-or-later
"""Two Debian 13 nodes see stacks of LVM and md from power-on, and boot with Debian's own initramfs.

The cases run in their order. The storage's log is the judge of who has written.
"""

from __future__ import annotations

import json

import pytest

from tools.lab import pace
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems.stack_site import stack_site

WWN = 0x5000C50015EA7200
PARTITION = {"partitions": ",\n"}
SHAPES = {
    "plain": {"paths": 2},
    "thin": {"paths": 2, **PARTITION},
    **{name: {} for name in ("snap", "raid0", "raid1", "onmd", "whole", "vault")},
    **dict.fromkeys(("md0", "md1", "fs"), PARTITION),
}
DISKS = [SharedDisk(name, 128 << 20, WWN + number, **shape) for number, (name, shape) in enumerate(SHAPES.items())]
AT = {disk.name: f"/dev/disk/by-id/wwn-{disk.wwn:#x}{'-part1' * bool(disk.partitions)}" for disk in DISKS}
ARRAYS = {"data": ":".join(["11111111"] * 4), "low": ":".join(["22222222"] * 4)}
USED = {
    **{name: f"/dev/{name}/v" for name in ("plain", "thin", "snap", "raid", "onmd", "whole")},
    "md": "/dev/md/data",
    "vault": "/dev/mapper/vault",
    "fs": AT["fs"],
}
CREATE = """
vgcreate plain {plain}; lvcreate -y -n v -L 48m plain
lvcreate -y -n idle -L 8m --setautoactivation n plain
vgcreate thin {thin}; lvcreate -y -n v -V 48m -L 80m -T thin/pool; lvcreate -y -n flat -L 8m thin
vgcreate snap {snap}; lvcreate -y -n v -L 48m snap; lvcreate -y -s -n s -L 56m snap/v
vgcreate raid {raid0} {raid1}; lvcreate -y -n v -L 48m --type raid1 -m 1 raid
vgcreate whole {whole}; lvcreate -y -n v -L 48m whole
mdadm --create /dev/md/data --run -l 1 -n 2 -z 48M --bitmap=internal -u {data} {md0} {md1}
mdadm --create /dev/md/low --run -l 1 -n 1 --force --bitmap=internal -u {low} {onmd}
udevadm wait /dev/md/data /dev/md/low; vgcreate onmd /dev/md/low; lvcreate -y -n v -L 48m --setautoactivation n onmd
vgcreate safe {vault}; lvcreate -y -n v -V 48m -L 80m -T safe/pool
cryptsetup -q luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --offset 4096 /dev/safe/v /etc/key
cryptsetup open -d /etc/key /dev/safe/v vault
""".format(**AT, **ARRAYS)
STOP = f"""
cd /srv; for each in {" ".join(USED)}; do ! mountpoint -q $each || umount $each; done
[ ! -e /dev/mapper/vault ] || cryptsetup close vault
vgchange -an thin snap raid whole safe
[ ! -e /dev/md/low ] || {{ vgchange -an onmd; udevadm settle; mdadm --stop /dev/md/low; }}
[ ! -e /dev/md/data ] || mdadm --stop /dev/md/data
"""
START = f"""
mdadm --assemble --scan; udevadm settle; vgchange -ay plain thin snap raid whole safe onmd
cryptsetup open -d /etc/key /dev/safe/v vault
{"; ".join(f"mount {device} /srv/{name}" for name, device in USED.items())}
"""
WRITER = f"""
while [ ! -e /run/stop ]; do for each in {" ".join(USED)}; do head -c 3000 /dev/urandom >> /srv/$each/f; done
sync; sleep 10; done
"""
SUMS = f"cd /srv; md5sum {' '.join(f'{name}/f' for name in USED)}"
FILES = {
    "/etc/key": "only-for-this-test",
    # Debian's package writes such a line for each array that it sees.
    "/etc/mdadm/mdadm.conf": "MAILADDR root\n" + "".join(f"ARRAY /dev/md/{x} UUID={y}\n" for x, y in ARRAYS.items()),
    "/etc/multipath.conf": "defaults {\n find_multipaths strict\n}\n",
    "/etc/multipath/wwids": f"/3{WWN:x}/\n/3{WWN + 1:x}/\n",
}
STACKS = {"thin", "snap", "raid", "safe", "data", "low"}
PLAIN = "ls /dev/plain/v /dev/thin/flat /dev/disk/by-id/lvm-pv-uuid-* && ! ls /dev/plain/idle && ! ls /dev/whole/v"
DRACUT = "rd.auto=1"
SLOW_FSCK = '#!/bin/sh\nsleep 70; echo slowly; exec /usr/sbin/fsck.ext4 "$@"\n'  # the daemon keeps a step for 60 s
CRYPTTAB = "vault /dev/safe/v /etc/key\n"


def set_up(site):
    """Protect a running site by a trial and its promotion."""
    one, two = site.nodes

    def prepare(node):
        for path, text in FILES.items():
            node.put(path, text)
        site.sh(node, f"multipathd reconfigure; sleep 5; udevadm settle; cd /srv; mkdir {' '.join(USED)}")
        site.sh(node, """sed -i 's/^# whole_groups = .*/whole_groups = ["whole"]/' /etc/enforcer/enforcer.toml""")

    site.on_all(prepare)
    site.sh(one, CREATE + "".join(f"mkfs.ext4 -q {at}; mount {at} /srv/{name}\n" for name, at in USED.items()))
    site.sh(one, f"cd /srv; touch {' '.join(f'{name}/f' for name in USED)}; mdadm --wait /dev/md/data || true")
    setup = f"enforcer setup --audit --cluster lab --etcd {site.lab.etcd_urls[0]}"
    site.sh(one, f"{setup} --new")
    site.sh(two, setup)
    pace.until(120, lambda: "node-2" in site.sh(one, "enforcer node list"), "node-1 does not see node-2")
    site.on_all(lambda node: site.sh(node, "enforcer policy promote --all"))


@pytest.fixture(scope="module")
def site(request):
    with stack_site(request.config.getoption("--kernel"), DISKS) as made:
        set_up(made)
        yield made


@pytest.fixture(autouse=True)
def diagnosis(request, site):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        print(site.diagnosis())


def findings(site, node, code="boot-starts-stack"):
    status = json.loads(node.run("enforcer status --json", 120).out)
    return {each["subject"]: each for each in status["findings"] if each["code"] == code}


def await_findings(site, node, subjects, code="boot-starts-stack"):
    pace.until(
        120, lambda: findings(site, node, code).keys() == subjects, lambda: findings(site, node, code), every_s=2
    )
    return findings(site, node, code)


def all_leases_are_free(site):
    pace.until(120, lambda: not site.lab.etcd.leases(), site.lab.etcd.leases, every_s=1)


def boots_without_a_write(site, node, switches="", state="running"):
    if node.alive:
        site.switch_off(node)
    with site.writes_of(node) as written:
        assert site.boot(node, switches) == state
        assert site.stacks(node) == set()
    assert written == {}


def reboots_beside_the_writer_and_takes_over(site, holder, standby, switches=""):
    holder.put("/root/writer", WRITER)
    writer = holder.spawn("rm -f /run/stop; sh /root/writer")
    with site.writes_of(holder) as written:
        boots_without_a_write(site, standby, switches)
    assert written.keys() == SHAPES.keys()
    site.sh(standby, PLAIN)
    site.sh(holder, "touch /run/stop")
    assert writer.wait(120) == 0
    sums = site.sh(holder, SUMS)
    site.sh(holder, STOP)
    site.sh(standby, START)
    assert site.sh(standby, SUMS) == sums


def test_the_command_names_the_held_stacks_and_has_nothing_to_change(site):
    _, two = site.nodes
    site.rebuild(two, "initramfs-tools")
    done = json.loads(two.run("enforcer setup --hold --yes --json", 900).out)
    said = " ".join(done["stacks"])
    assert all(name in said for name in ("thin/pool", "snap/s", "raid/v", "whole/v", "md array data"))
    assert (done["ok"], done["changed"]) == (True, False) and "plain/v" not in said
    await_findings(site, two, set())


def test_the_hold_takes_no_disk_from_a_running_systemd(site):
    _, two = site.nodes
    site.sh(two, "systemctl stop enforcerd; enforcerd --detach; udevadm trigger -w -s block")
    listed = site.sh(two, "systemctl list-units --plain --no-legend 'dev-disk-by*wwn*.device'")
    assert all(f"{disk.wwn:#x}" in listed for disk in DISKS)
    site.sh(two, "systemctl start enforcerd")


def test_with_initramfs_tools_the_standby_reboots_without_a_write_and_each_stack_then_moves(site):
    one, two = site.nodes
    reboots_beside_the_writer_and_takes_over(site, one, two)
    records = map(json.loads, site.sh(two, "grep '\"hold\"' /var/log/enforcer/audit.jsonl").splitlines())
    of_this_boot = [each for each in records if each["boot_id"].replace("-", "") == two.boot_id.replace("-", "")]
    assert {lun for each in of_this_boot for lun in each["disks"]} == {f"wwn-{x.wwn:#x}" for x in DISKS}


def test_with_dracut_the_standby_reboots_without_a_write_and_each_stack_then_moves(site):
    one, two = site.nodes
    site.rebuild(one, "dracut")
    reboots_beside_the_writer_and_takes_over(site, two, one, DRACUT)


def test_a_boot_that_waits_for_a_device_starts_no_stack_whose_leases_are_free(site):
    one, two = site.nodes
    site.sh(one, STOP)
    all_leases_are_free(site)
    boots_without_a_write(site, two, "resume=/dev/disk/by-id/late")
    assert "Gave up waiting for suspend/resume device" in two.console.read_text(errors="replace")


def test_disks_that_arrive_while_their_leases_are_free_start_no_stack(site):
    _, two = site.nodes
    late = [disk for disk in DISKS if disk.name not in ("plain", "thin")]
    with site.writes_of(two) as written:
        for disk in late:
            two.unplug(disk, 120)
        site.sh(two, "rm -rf /run/lvm/pvs_online/* /run/lvm/vgs_online/*")  # LVM would not start a group a second time
        for disk in late:
            two.plug(disk, 120)
        site.sh(two, f"udevadm wait --settle {' '.join(AT.values())}; sleep 35")  # md's last resort comes after 30 s
        assert site.stacks(two) == set()
    assert written == {} and not site.lab.etcd.leases()


def test_the_home_node_starts_each_held_layer_below_its_lines_also_by_uuid_and_with_a_slow_fsck(site):
    _, two = site.nodes
    sums = site.sh(two, START + SUMS).splitlines()[-len(USED) :]
    sources = {name: "UUID=" + site.sh(two, f"blkid -s UUID -o value {device}") for name, device in USED.items()}
    sources |= {"snap": USED["snap"], "md": USED["md"]}
    two.put("/etc/fstab", "".join(f"{at} /srv/{name} ext4 defaults 0 2\n" for name, at in sources.items()))
    two.put("/etc/crypttab", CRYPTTAB)
    two.put("/usr/local/sbin/fsck.ext4", SLOW_FSCK, 0o755)
    pace.until(120, lambda: two.run(f"grep -q {sources['onmd'][5:]} /etc/udev/enforcer-hold.json").ok, "no layers")
    assert site.boot(two) == "running"
    assert site.sh(two, SUMS).splitlines() == sums
    assert site.sh(two, "journalctl -b -u 'systemd-fsck@*' | grep -c slowly") == str(len(USED))
    assert site.sh(two, "enforcer status").startswith("Protected:")


def test_a_line_whose_stack_has_never_run_here_is_a_finding_and_one_with_its_name_is_not(site):
    one, _ = site.nodes
    lines = "/dev/thin/v /srv/thin ext4 ro 0 0\n/dev/md/data /srv/md ext4 nofail 0 0\nUUID=1234 /srv/fs ext4\n"
    one.put("/etc/fstab", lines)
    await_findings(site, one, {"/srv/fs"}, "boot-unmounted")
    site.sh(one, "sed -i '$d' /etc/fstab")
    await_findings(site, one, set(), "boot-unmounted")
    assert not findings(site, one, "boot-fails") and not findings(site, one)


def test_a_standby_with_such_lines_starts_nothing_and_its_automounts_keep_trying(site):
    one, two = site.nodes
    automounts = ("raid", "fs")
    lines = (f"{USED[name]} /srv/{name} ext4 x-systemd.automount 0 2\n" for name in automounts)
    one.put("/etc/fstab", one.get("/etc/fstab").decode() + "".join(lines))
    # An emulated CPU is too slow for five starts in ten seconds.
    one.put("/etc/systemd/system.conf.d/window.conf", "[Manager]\nDefaultStartLimitIntervalSec=1h\n")
    boots_without_a_write(site, one, DRACUT, "degraded")
    with site.writes_of(one) as written:
        for _ in range(7):
            site.sh(one, f"for each in {' '.join(automounts)}; do touch /srv/$each/early || echo refused & done; wait")
    assert written == {}
    site.sh(two, STOP + "rm /etc/fstab /etc/crypttab; systemctl daemon-reload")
    for name in automounts:
        assert site.sh(one, f"touch /srv/{name}/new; ls /srv/{name}").split() == ["f", "lost+found", "new"]
    site.sh(one, "systemctl stop 'srv-*.automount'; rm /etc/fstab /etc/systemd/system.conf.d/window.conf")
    site.sh(one, f"systemctl daemon-reload; {STOP}")
    assert site.sh(one, "find /srv/raid /srv/fs -type f") == ""


@pytest.mark.parametrize("switch", ["enforcer=off", "enforcer=audit"])
def test_stacks_stay_held_without_enforcement_and_plain_volumes_come_up(site, switch):
    _, two = site.nodes
    before = two.get("/etc/udev/enforcer-hold.conf")
    boots_without_a_write(site, two, switch)
    site.sh(two, f"{PLAIN} && vgchange -ay thin && vgchange -an thin")
    assert two.get("/etc/udev/enforcer-hold.conf") == before


def test_without_the_hold_the_outdated_pool_is_refused_and_its_remedy_works(site):
    one, two = site.nodes
    site.sh(one, "vgchange -ay thin; mount /dev/thin/v /srv/thin")
    site.boot(two, "enforcer.hold=off")
    assert {"thin-pool-tpool", "raid-v", "snap-s", "md:data"} <= site.stacks(two)
    assert "enforcer.hold=off" in await_findings(site, two, STACKS)["thin"]["remedy"]
    pace.until(120, lambda: findings(site, two, "outdated-stack"), "the pool is not outdated", every_s=2)
    content = site.sh(one, "head -c 3000000 /dev/urandom > /srv/thin/late; md5sum < /srv/thin/late")
    site.sh(one, "umount /srv/thin; vgchange -an thin")
    read = "mount /dev/thin/v /srv/thin && md5sum < /srv/thin/late"
    assert not two.run(read, 120).ok
    assert "outdated" in site.sh(two, "enforcer explain last")
    (remedy,) = (each["remedy"] for each in findings(site, two, "outdated-stack").values())
    site.sh(two, remedy.split("; or, ")[0].partition(": ")[2])
    assert site.sh(two, f"vgchange -qqay thin && {read}") == content


def test_after_a_removal_whose_rebuild_fails_the_old_initramfs_boots_and_udev_starts_the_stacks(site):
    one, two = site.nodes
    site.switch_off(two)
    site.sh(one, "for tool in dracut update-initramfs; do ln -s /bin/false /usr/local/sbin/$tool; done")
    said = site.sh(one, "enforcer drain; PATH=/usr/local/sbin:$PATH dpkg --no-triggers -r mount-enforcer")
    assert "the hold is off" in said and "but keeps the hold" in said
    assert site.boot(one, DRACUT) == "running"
    assert "thin-pool" not in one.get("/run/lab/at-switch-root").decode()
    assert {"thin-pool-tpool", "raid-v", "snap-s", "md:data"} <= site.stacks(one)
