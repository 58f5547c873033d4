# SPDX-License-Identifier: GPL-2.0-or-later
"""The script of the initramfs, in a real shell on a made-up machine. Guests run its search and its hooks."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[4] / "tools/shipped/hold/image"
OWN, OTHER, OUTER = (":".join([digit * 8] * 4) for digit in "abc")
# Each answers with the file that is called as its arguments.
TOOL = '#!/bin/sh\nexec cat "$ENFORCER_ROOT/answers/$(echo "${0##*/} $*" | tr / _)" 2> /dev/null\n'


class Machine:
    def __init__(self, root):
        self.root, self.shell = root, ["sh"]
        self.has({"proc/cmdline": "ro\n", "proc/self/mountinfo": "", "var/lib/enforcer/any": ""})
        for name in ("blkid", "dmsetup", "lvm", "mdadm", "udevadm", "zpool"):
            self.has({f"bin/{name}": TOOL})
            (root / "bin" / name).chmod(0o755)

    def has(self, files):
        for path, text in files.items():
            (self.root / path).parent.mkdir(parents=True, exist_ok=True)
            (self.root / path).write_text(text)
        return self

    def link(self, path, target):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).symlink_to(self.root / target)

    def answers(self, command, text):
        self.has({f"answers/{command.replace('/', '_')}": f"{text}\n"})

    def device(self, name, *below, uuid="", part_of=""):
        place = f"sys/devices/{part_of}/{name}"
        self.has({f"dev/{name}": "", f"{place}/{'partition' if part_of else 'size'}": "1"})
        self.link(f"sys/class/block/{name}", place)
        for lower in below:
            self.link(f"{place}/slaves/{lower}", f"sys/class/block/{lower}")
        if uuid:
            self.answers(f"blkid -p -o value -s UUID /dev/{name}", uuid)
            self.link(f"dev/disk/by-uuid/{uuid}", f"dev/{name}")
        return name

    def map(self, name, kind, *below, uuid=""):
        device = self.device(f"dm-{len([*self.root.glob('dev/dm-*')])}", *below, uuid=uuid)
        self.has({f"sys/devices/{device}/dm/name": f"{name}\n", f"sys/devices/{device}/dm/uuid": f"{kind}\n"})
        self.link(f"dev/mapper/{name}", f"dev/{device}")
        return device

    def volume(self, name, *below, uuid=""):
        return self.map(name, f"LVM-{'g' * 32}{'v' * 32}", *below, uuid=uuid)

    def array(self, name, uuid, *below, detail=""):
        self.has({f"sys/devices/{self.device(name, *below)}/md/level": ""})
        self.link(f"dev/disk/by-id/md-uuid-{uuid}", f"dev/{name}")
        self.answers(f"mdadm --detail --export /dev/{name}", f"MD_UUID={uuid}\n{detail}")
        return name

    def mount(self, source, place="/", kind="ext4", number="0:99"):
        with (self.root / "proc/self/mountinfo").open("a") as file:
            file.write(f"1 1 {number} / {place} rw shared:1 - {kind} {source} rw\n")
        return self

    def run(self, *words):
        environment = {"ENFORCER_ROOT": str(self.root), "PATH": f"{self.root}/bin:{os.defpath}"}
        return subprocess.run([*self.shell, SCRIPT, *words], env=environment, capture_output=True, text=True)

    def stacks(self, *words):
        done = self.run("list", *words)
        assert (done.returncode, done.stderr) == (0, "")
        return {line for line in done.stdout.splitlines() if line.split()[0] in ("lv", "md", "bcache", "luks")}

    def begin(self, listed, switches=""):
        done = self.has({"etc/enforcer-system": listed, "proc/cmdline": f"{switches}\n"}).run("begin")
        assert (done.returncode, done.stderr) == (0, "")
        return self

    def read(self, path):
        return (self.root / path).read_text()


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@pytest.fixture(params=["dash", "bash", "busybox sh", "/usr/lib/klibc/bin/sh"])
def image(request, machine):
    machine.shell = request.param.split()
    if not shutil.which(machine.shell[0]):
        pytest.skip(f"{machine.shell[0]} is not installed")
    return machine


def test_the_list_has_each_layer_below_the_root_and_what_the_search_needs(machine):
    array = machine.array("md0", OWN, machine.map("mpatha", "mpath-1", machine.device("sda")), detail="MD_DEVNAME=own")
    cached = machine.device(
        "bcache0", machine.device("md0p1", part_of=array, uuid="B"), machine.device("sdb", uuid="C")
    )
    volume = machine.volume("my--vg-the--root", machine.volume("my--vg-the--root_rimage_0", cached), uuid="L")
    machine.volume("my--vg-data", machine.array("md1", OTHER))
    machine.mount(f"/dev/{machine.map('root', 'CRYPT-LUKS2-1', volume, uuid='R')}")
    assert machine.run("list").stdout.splitlines() == [
        "bcache B",
        "bcache C",
        "group gggggg-gggg-gggg-gggg-gggg-gggg-gggggg",
        "luks L",
        "lv my-vg/the-root",
        f"md {OWN}",
        f"name {OWN} /dev/md/own",
        "root R",
        "volume vvvvvv-vvvv-vvvv-vvvv-vvvv-vvvv-vvvvvv",
    ]


def test_a_group_may_have_a_name_that_lvm_reserves_for_the_parts_of_a_volume(machine):
    machine.mount(f"/dev/{machine.volume('vg_mlogin01-root', machine.device('sda'))}")
    assert "lv vg_mlogin01/root" in machine.run("list").stdout.splitlines()


def test_a_renamed_snapshot_is_found_by_its_number_and_brings_its_origin_and_an_array_its_container(machine):
    machine.array("md127", OUTER)
    array = machine.array("md126", OWN, detail="MD_CONTAINER=/dev/md127")
    machine.link(
        "sys/dev/block/254:1", f"sys/devices/{machine.volume('vg-new', machine.volume('vg-root-real', array))}"
    )
    machine.mount("/dev/mapper/vg-old", number="254:1")
    assert machine.stacks() == {"lv vg/new", "lv vg/root", f"md {OWN}", f"md {OUTER}"}


@pytest.mark.parametrize("kind", ["zfs", "btrfs"])
@pytest.mark.parametrize(("second", "stacks"), [("sdb", set()), ("md0", {f"md {OWN}"})])
def test_each_member_of_a_pool_or_of_a_btrfs_is_followed(machine, kind, second, stacks):
    machine.device("sda"), machine.device("sdb"), machine.array("md0", OWN)
    if kind == "zfs":
        machine.answers("zpool list -vHPL tank", f"tank\t1G\n\tmirror-0\t1G\n\t/dev/sda\t1G\n\t/dev/{second}\t1G")
    for name in ("sda", second) if kind == "btrfs" else ():
        machine.link(f"sys/fs/btrfs/1/devices/{name}", f"sys/class/block/{name}")
    assert machine.mount("tank/root" if kind == "zfs" else "/dev/sda", kind=kind).stacks() == stacks


@pytest.mark.parametrize(
    ("path", "text", "is_listed"),
    [
        ("etc/fstab", "UUID=X /usr ext4 defaults", True),
        ("etc/fstab", 'UUID="X" /var ext4 ro,x-initrd.mount 0 2\n', True),
        ("etc/fstab", "UUID=X /srv ext4 defaults\n# UUID=X /usr ext4 defaults\n", False),
        ("etc/crypttab", "c UUID=X none luks,initramfs\n", True),
        ("etc/crypttab", "c /dev/mapper/vg-x none x-initrd.attach\n", True),
        ("etc/crypttab", "c UUID=X none luks\n", False),
        ("proc/cmdline", "resume=UUID=X\n", True),
        ("proc/cmdline", "resume=UUID=X resume=UUID=gone\n", False),
        ("proc/cmdline", "rd.lvm.lv=vg/x\n", True),
        ("proc/cmdline", "rd.luks.uuid=luks-X\n", True),
        ("proc/self/mountinfo", "1 1 0:1 / /usr rw - ext4 /dev/dm-0 rw\n", True),
    ],
)
def test_the_list_has_what_an_image_waits_for_and_nothing_else(machine, path, text, is_listed):
    machine.link("dev/vg/x", f"dev/{machine.volume('vg-x', machine.array('md0', OWN), uuid='X')}")
    machine.has({path: text}).mount(f"/dev/{machine.device('sda')}")
    assert machine.stacks() == ({"lv vg/x", f"md {OWN}"} if is_listed else set())


def test_the_list_has_what_a_hook_names_also_if_it_is_stopped(machine):
    machine.mount(f"/dev/{machine.device('sda')}").mount(f"/dev/{machine.volume('vg-dump')}", "/var/crash")
    machine.answers("lvm pvs --readonly --noheadings -o pv_name -S vg_name=all", f"  /dev/{machine.array('md0', OWN)}")
    assert machine.stacks("/var/crash", "rd.lvm.vg=all", f"rd.md.uuid={'B' * 32}", "/dev/vg/stopped", "quiet") == {
        *("lv vg/dump", "lv all", f"md {OWN}", f"md {OTHER}", "lv vg/stopped")
    }


def test_a_disk_that_only_dracut_unlocks_for_a_line_stays_unlocked(machine):
    machine.map("luks-L", "CRYPT-LUKS2-1", machine.device("sdb", uuid="L"))
    machine.mount(f"/dev/{machine.device('sda')}").has({"etc/fstab": "/dev/mapper/luks-L /srv ext4 defaults\n"})
    assert machine.stacks() == {"luks L"}
    assert machine.has({"etc/crypttab": "luks-L UUID=L\n"}).stacks() == set()


def test_where_the_devices_are_unknown_an_image_gets_the_last_list_or_no_hold(machine):
    def install(name):
        done = machine.run("install", machine.root / name)
        return done, {path.name: path.read_text() for path in (machine.root / name).rglob("*") if path.is_file()}

    machine.mount("overlay", kind="overlay")
    done, files = install("first")
    assert machine.run("list").returncode and done.returncode and "no hold" in done.stderr and not files
    machine.mount(f"/dev/{machine.array('md0', OWN)}")
    done, known = install("second")
    assert not done.stderr and known == {"image": SCRIPT.read_text(), "enforcer-system": machine.run("list").stdout}
    shutil.rmtree(machine.root / "answers")  # mdadm fails
    done, files = install("third")
    assert machine.run("list").returncode and not done.returncode and done.stderr and files == known


def volume_list(image):
    """Ask the real LVM, which merges its files."""
    if not (lvm := shutil.which("lvm", path="/usr/sbin:/sbin")):
        pytest.skip("lvm is not installed")
    environment = {"LVM_SYSTEM_DIR": str(image.root / "etc/lvm")}
    said = subprocess.run([lvm, "config", "activation/volume_list"], env=environment, capture_output=True, text=True)
    assert said.stdout.startswith("volume_list=["), said.stderr
    return {*said.stdout.split('"')[1::2]}


@pytest.mark.parametrize(
    ("switches", "volumes"),
    [
        ("root=/dev/sda1 resume=/dev/md/swap", set()),
        ('root=/dev/old/root "root=/dev/mapper/a--b-c--d" mount.usr="/dev/vg/usr"', {"a-b/c-d", "vg/usr"}),
        ("root=/dev/mapper/crypt rd.lvm.lv=vg/swap rd.lvm.vg=all rd.lvm.lv=a\\b", {"vg/swap", "all"}),
    ],
)
def test_lvm_may_start_only_the_systems_volumes_and_those_of_the_command_line(image, switches, volumes):
    of_site = 'activation { volume_list = ["shared"] }'
    image.has({"etc/lvm/lvm.conf": of_site, "etc/lvm/lvmlocal.conf": of_site})
    assert volume_list(image.begin("\n", switches)) == volumes


def test_a_whole_group_gets_no_more_than_the_site_permits(image):
    image.answers("lvm config activation/volume_list", 'volume_list=["all/one","@node"]')
    assert volume_list(image.begin("lv vg/root\n", "rd.lvm.vg=all")) == {"vg/root", "all/one", "@node"}


def test_mdadm_keeps_the_sites_lines_for_the_systems_arrays_and_may_start_no_other(image):
    own = f"ARRAY /dev/md/own\n# remark\n\tuuid={OWN.upper().replace(':', '-')} # UUID={OTHER}\n"
    image.has({"etc/mdadm.conf": f"AUTO +all\nDEVICE /dev/sd*\n{own}arr /dev/md/other\n UUID={OTHER}"})
    image.has({"etc/mdadm.conf.d/more.conf": "ARRAY /dev/md/named name=shared\nHOMEHOST a\nPOLICY auto=yes\n"})
    for _ in range(2):
        image.begin(f"md {OWN}\nmd {OUTER}\nname {OUTER} /dev/md127\nmd {OUTER}\n")
        assert image.read("etc/mdadm/mdadm.conf") == image.read("etc/mdadm.conf")
        assert image.read("etc/mdadm.conf").splitlines() == [
            "AUTO -all",
            "DEVICE /dev/sd*",
            "ARRAY /dev/md/own\tuuid=AAAAAAAA-AAAAAAAA-AAAAAAAA-AAAAAAAA",
            "HOMEHOST a",
            f"ARRAY /dev/md127 UUID={OUTER}",
        ]
    assert not (image.root / "etc/mdadm.conf.d").exists()


@pytest.mark.parametrize(("switches", "types"), [("rd.auto=1", "bcache|crypto_LUKS"), ("rd.luks.uuid=1", "bcache")])
def test_udev_sees_only_the_systems_caches_and_the_luks_disks_that_are_named(image, switches, types):
    rule = image.begin("bcache B\nluks L\n", switches).read("etc/udev/rules.d/64-enforcer-image.rules")
    assert rule.startswith(f'ENV{{ID_FS_TYPE}}=="{types}", ENV{{ID_FS_UUID}}!="none|B|L", ')


def test_the_switch_leaves_everything_as_it_is_and_so_does_a_root_that_is_no_image(image):
    def files():
        return {path: path.read_bytes() for path in image.root.rglob("*") if path.is_file()}

    image.has({"etc/mdadm.conf": "AUTO +all\n", "run/lvm/vgs_online/vg": "", "proc/uptime": "1.0 1.0\n"})
    for more in ({}, {"etc/enforcer-system": "\n", "proc/cmdline": 'ro enforcer.hold="off"\n'}):
        before = image.has(more) and files()
        assert not any(image.run(verb).returncode for verb in ("begin", "activate", "search", "leave"))
        assert files() == before


def test_on_leaving_lvm_forgets_its_groups_and_systemd_the_multipath_maps_that_are_not_in_use(image):
    maps = ["0 mpath-1", "0 part1-mpath-2", "1 mpath-2", "1 part2-mpath-2", "0 LVM-3"]
    command = "dmsetup info -c --noheadings --separator -o major,minor,open,uuid"
    image.answers(command.replace(" -o", "   -o"), "\n".join(f"254 {n} {each}" for n, each in enumerate(maps)))
    image.has({f"run/udev/data/b254:{n}": "" for n in range(len(maps))})
    image.has({"run/lvm/vgs_online/vg": "", "etc/initrd-release": ""}).begin("\n").run("leave")
    assert [image.read(f"run/udev/data/b254:{n}") for n in range(len(maps))] == ["E:SYSTEMD_READY=0\n"] * 2 + [""] * 3
    assert not [*image.root.glob("run/lvm/*/*")]
