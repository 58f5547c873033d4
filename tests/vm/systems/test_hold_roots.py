# SPDX-License-Identifier: GPL-2.0-or-later
"""A Debian 13 node boots from each kind of root, beside stacks that another node might use.

Each root is a copy of the first one. Every boot must start the local stacks, and write to no shared disk.
"""

from __future__ import annotations

import io
import json
import tarfile

import pytest

from tools.lab import zfs
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems import real_initramfs
from tools.lab.systems.stack_site import stack_site

WWN = 0x5000C50015EA7500
SHARED = ("thin", "mirror", "cached", "vault", "container", "flat")
LOCAL = ("near", "beside", "cache", "fake", "small")
OF_ROOTS = ("deep", "own", "fresh", "btrfs0", "btrfs1", "pool")
TWO_PATHS = ("flat", "deep")
DISKS = {
    name: SharedDisk(name, (900 if name in OF_ROOTS else 128) << 20, WWN + n, paths=1 + (name in TWO_PATHS))
    for n, name in enumerate((*SHARED, *LOCAL, *OF_ROOTS))
}
AT = {
    name: f"/dev/disk/by-id/{'dm-uuid-mpath-3' if name in TWO_PATHS else 'wwn-0x'}{disk.wwn:x}"
    for name, disk in DISKS.items()
}
ROOT, LUKS, VAULT = (f"{digit * 8}-1111-4111-8111-111111111111" for digit in "abc")
KEY = "only-for-this-test"
FLAT = f"dev-mapper-3{DISKS['flat'].wwn:x}.device"
FILES = {
    "/etc/key": KEY,
    "/etc/multipath.conf": "defaults {\n find_multipaths strict\n}\n",
    "/etc/multipath/wwids": "".join(f"/3{DISKS[name].wwn:x}/\n" for name in TWO_PATHS),
    "/etc/enforcer/policy.d/10-site.toml": f"""
[[rule]]
id = "san"
mode = "enforce"
on = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = {json.dumps([f"wwn-{DISKS[name].wwn:#x}" for name in SHARED])} }}
""",
}
# The shared mirror has a group with the name of the root's. Debian's mdadm.conf lists every array, also shared ones.
CREATE = f"""
array() {{ name=$1; shift; mdadm --create /dev/md/$name --run --force -n 1 "$@"; udevadm wait /dev/md/$name; }}
mirror() {{ array $1 -l 1 --assume-clean --bitmap=internal $2; }}
luks() {{ cryptsetup -q luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --uuid $1 $2 /etc/key; }}
multipathd reconfigure; udevadm wait --settle {AT["flat"]} {AT["deep"]}
vgcreate thin {AT["thin"]}; lvcreate -y -n v -V 48m -L 80m -T thin/pool; vgchange -an thin
mirror mirror {AT["mirror"]}; vgcreate own /dev/md/mirror; lvcreate -y -an -Zn -n root -L 8m own
array container -e ddf {AT["container"]}; array inside -l 0 /dev/md/container
mdadm --detail --scan >> /etc/mdadm/mdadm.conf; udevadm settle; vgchange -an own
for each in mirror inside container; do mdadm --stop /dev/md/$each; udevadm settle; done
make-bcache -B {AT["cached"]} > /dev/null; udevadm wait /dev/bcache0; echo 1 > /sys/block/bcache0/bcache/stop
luks {VAULT} {AT["vault"]}; mkfs.ext4 -q {AT["flat"]}

mirror near {AT["near"]}; vgcreate near /dev/md/near; lvcreate -y -n v -V 48m -L 80m -T near/pool
mirror deep {AT["deep"]}; vgcreate deep /dev/md/deep; lvcreate -y -n root -L 800m deep
luks {LUKS} /dev/deep/root; cryptsetup open -d /etc/key /dev/deep/root luks-{LUKS}
array fake -e ddf {AT["fake"]}; array early -l 0 /dev/md/fake; mkfs.ext4 -q -L early /dev/md/early
mirror beside {AT["beside"]}; vgcreate own {AT["own"]} /dev/md/beside
lvcreate -y -n root -L 600m own {AT["own"]}; lvcreate -y -n v -V 48m -L 80m -T own/pool /dev/md/beside
make-bcache -B {AT["btrfs1"]} -C {AT["cache"]} -b 64k > /dev/null; udevadm settle
mkfs.btrfs -q -L two -d raid0 {AT["btrfs0"]} /dev/bcache[0-9]*
mkfs.ext4 -q -U {ROOT} /dev/own/root; mkfs.ext4 -q /dev/mapper/luks-{LUKS}
vgcreate small {AT["small"]}; lvcreate -y -n v -L 100m small
udevadm trigger -w /dev/md/early; ls /dev/disk/by-label/early  # udev watches no device while it handles its event
"""
COPY = """
rm -rf /usr/share/doc /usr/share/locale /usr/share/man /var/cache/* /var/lib/apt /root/*; cp -ax / /mnt
printf '{fstab}' > /mnt/etc/fstab
unshare -m sh -ec 'for x in dev proc sys; do mount --rbind /$x /mnt/$x; done
mount --bind /dev/null /mnt/proc/cmdline; chroot /mnt {image} list > /run/list'  # that line names the running root
"""
IMAGE = "/usr/lib/enforcer/image"
DRIVERS = "dm_crypt xts ecb aesni_intel raid0 bcache btrfs"
DRACUT = {
    # dracut does not know Debian's names for the rules of multipath, so mdadm would take a bare path.
    "/etc/dracut.conf.d/san.conf": 'install_items+=" $(echo /usr/lib/udev/{kpartx_id,rules.d/*{path,part}*}) "\n',
    "/etc/dracut.conf.d/more.conf": f'drivers+=" {DRIVERS} " install_items+=" /etc/cryptsetup-keys.d/* "\n',
    **{f"/etc/cryptsetup-keys.d/luks-{uuid}.key": KEY for uuid in (LUKS, VAULT)},
}
HOOK = '#!/bin/sh -e\n[ "$1" != prereqs ] || { echo cryptroot; exit; }\ncd "$DESTDIR"\n'
INITRAMFS_TOOLS = {"/usr/share/initramfs-tools/modules.d/more": DRIVERS.replace(" ", "\n") + "\n"}
# Debian's hook finds no disk on the host.
CRYPTTAB = f"{HOOK}printf {KEY} > key; echo luks-{LUKS} UUID={LUKS} /key luks > cryptroot/crypttab\n"
OF_TOOL = {"dracut": DRACUT, "initramfs-tools": INITRAMFS_TOOLS}
LOCAL_STACKS = {"md:near", "near-v", "md:beside", "own-v"}
SHARED_STACKS = f"""
dmsetup ls | grep -E '^(thin-|luks-{VAULT})'
for each in {" ".join(AT[name] for name in SHARED)}; do
    cd /sys/class/block/$(basename $(realpath $each)); ls holders; ls -d bcache 2> /dev/null
done
"""


@pytest.fixture(scope="module")
def site(request):
    more = ("btrfs-progs", "cryptsetup-initramfs")
    with stack_site(request.config.getoption("--kernel"), [*DISKS.values()], 1, more=more) as made:
        (node,) = made.nodes
        for path, text in FILES.items():
            node.put(path, text)
        made.sh(node, CREATE)
        store = f'[store]\nkind = "etcd"\ncluster = "lab"\nendpoints = {json.dumps(made.lab.etcd_urls)}\n'
        node.put("/etc/enforcer/enforcer.toml", store)
        made.sh(node, "systemctl enable --now enforcerd; until test -e /etc/udev/enforcer-hold.conf; do sleep 1; done")
        yield made


@pytest.fixture(autouse=True)
def diagnosis(request, site):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        print(site.diagnosis())


def copy_root(site, mount, fstab=""):
    """Copy the running root. Returns the stacks that a chroot finds below the copy, as a file for the hooks."""
    (node,) = site.nodes
    site.sh(node, f"{mount}\n{COPY.format(fstab=fstab, image=IMAGE)}umount /mnt; cat /run/list")
    return {real_initramfs.LAST_LIST: node.get("/run/list").decode()}


def kinds(files):
    """Summarize a list of stacks: the volumes by their names, and of the others their kinds."""
    lines = [line.split() for line in files[real_initramfs.LAST_LIST].splitlines()]
    return [words[words[0] == "lv"] for words in lines if words and words[0] in ("lv", "md", "bcache", "luks")]


def boot(site, root, switches="", state="running"):
    """Boot, and check the stacks. Returns what the initramfs has started."""
    (node,) = site.nodes
    site.switch_off(node)
    with site.writes_of(node) as written:
        assert site.boot(node, switches, root).splitlines()[0] == state
    assert not written.keys() & {*SHARED}
    assert not site.sh(node, SHARED_STACKS, check=False)
    assert site.stacks(node) >= LOCAL_STACKS
    early = site.sh(node, "cat /run/lab/at-switch-root; findmnt /")
    assert "near-" not in early and "own-pool" not in early
    return early


def test_luks_on_lvm_on_md_on_multipath_and_an_early_line_on_a_container(site):
    (node,) = site.nodes
    early_line = r"LABEL=early /srv ext4 x-initrd.mount\n"
    listed = copy_root(site, f"mount /dev/mapper/luks-{LUKS} /mnt", early_line)
    assert kinds(listed) == ["luks", "deep/root", "md", "md", "md"]
    assert "/dev/md/deep" in listed[real_initramfs.LAST_LIST]  # a line of fstab may need that name
    site.rebuild(node, "dracut", DRACUT | listed)
    boot(site, f"/dev/mapper/luks-{LUKS}", "rd.auto=1")
    show = "systemctl show --value -p"
    site.sh(node, f"mountpoint /srv; udevadm info -q property {AT['flat']}; {show} ActiveState {FLAT}")
    times = f"{show} ActiveEnterTimestampMonotonic {FLAT}; {show} ExecMainStartTimestampMonotonic enforcerd"
    seen_us, daemon_us = map(int, site.sh(node, times).split())
    site.rebuild(node, "initramfs-tools", INITRAMFS_TOOLS | {"/usr/share/initramfs-tools/hooks/lab": CRYPTTAB})
    boot(site, f"/dev/mapper/luks-{LUKS}")
    assert seen_us > daemon_us, "systemd could have mounted the held map that dracut has made, before the gate"


def test_a_btrfs_of_two_disks_of_which_one_has_a_cache(site):
    (node,) = site.nodes
    listed = copy_root(site, "mount LABEL=two /mnt")
    assert kinds(listed) == ["bcache", "bcache"]
    for tool, switches in (("initramfs-tools", ""), ("dracut", "rd.auto=1")):
        site.rebuild(node, tool, OF_TOOL[tool] | listed)
        assert "btrfs" in boot(site, "LABEL=two", switches)


def test_a_volume_whose_group_lacks_an_array_boots_without_bpf_lsm_and_after_a_move_onto_a_new_array(site):
    (node,) = site.nodes
    listed = copy_root(site, "mount /dev/own/root /mnt")
    assert kinds(listed) == ["own/root"]
    images = {}
    for tool in ("dracut", "initramfs-tools"):
        site.rebuild(node, tool, OF_TOOL[tool] | listed)
        images[tool] = node.initramfs.read_bytes()
    assert "active" not in boot(site, "/dev/mapper/own-root", "lsm=capability", "degraded")
    new_array = f"mdadm -q --create /dev/md/fresh --run --force -n 1 -l 1 {AT['fresh']}; udevadm wait /dev/md/fresh"
    site.sh(node, f"{new_array}; vgextend own /dev/md/fresh")
    site.sh(node, f"pvmove -q -i 1 {AT['own']} /dev/md/fresh; vgreduce own {AT['own']}; pvremove {AT['own']}")
    node.initramfs.write_bytes(images["initramfs-tools"])
    assert "own-root" in boot(site, "/dev/own/root")
    site.sh(node, "lvrename own root renamed")
    node.initramfs.write_bytes(images["dracut"])
    assert "own-renamed" in boot(site, f"UUID={ROOT}", "rd.auto=1")


def test_zfs_on_a_disk_gets_the_hold_with_an_empty_list(site):
    (node,) = site.nodes
    tree, modules = real_initramfs.zfs_initramfs(), zfs.built(site.lab.kernel.version)
    programs = ("usr/sbin/zpool", "usr/sbin/zfs", "usr/sbin/mount.zfs", "usr/lib/x86_64-linux-gnu/*.so.?")
    scripts = ("usr/share/initramfs-tools/*/zfs", "usr/share/initramfs-tools/scripts/*/zfs", "etc/zfs/zfs-functions")
    files = {
        f"/{path.relative_to(tree)}": path.read_bytes()
        for pattern in (*programs, *scripts, "etc/default/zfs", "usr/lib/udev/*_id", "usr/lib/udev/rules.d/6*")
        for path in tree.glob(pattern)
    } | {f"/opt/{name}": (modules / name).read_bytes() for name in zfs.MODULES}
    node.put("/run/zfs.tar.gz", packed(files))
    load = "insmod /opt/spl.ko; insmod /opt/zfs.ko"
    site.sh(node, f"tar -xf /run/zfs.tar.gz -C /; {load}; zpool create -m /media small /dev/small/v")
    assert "lv small/v" in site.sh(node, f"{IMAGE} list /media; zpool destroy small")
    options = "-O mountpoint=legacy -O compression=off -O acltype=posix -O xattr=sa"
    create = f"zpool create {options} tank {AT['pool']}; zfs create tank/root"
    listed = copy_root(site, f"{create}; mount -t zfs tank/root /mnt")
    assert kinds(listed) == []
    site.sh(node, "zpool export tank")
    files["/etc/initramfs-tools/hooks/modules"] = f"{HOOK}mkdir opt; cp /opt/*.ko opt\n"
    files["/etc/initramfs-tools/scripts/init-top/modules"] = f'#!/bin/sh\n[ "$1" = prereqs ] || {{ {load}; }}\n'
    site.rebuild(node, "initramfs-tools", files | listed)
    assert "tank/root" in boot(site, "ZFS=tank/root")


def packed(files):
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w:gz") as tar:
        for path, content in files.items():
            entry = tarfile.TarInfo(path[1:])
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return archive.getvalue()
