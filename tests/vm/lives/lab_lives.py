# SPDX-License-Identifier: GPL-2.0-or-later
"""The lives, one for each storage stack. ``lab_life.py`` explains their form."""

from __future__ import annotations

import lab_zfs
from lab_life import Life, Mirror, Step

# Without these options, ext4 would go on writing its tables in the background.
_MKFS = "mkfs.ext4 -qF -b 4096 -E lazy_itable_init=0"

_EXT4 = Life(
    name="ext4",
    create=f"{_MKFS} $A 32M",
    begin="mount $A $M",
    steps=(
        Step("grow", "resize2fs $A"),
        Step("tune", "tune2fs -L books -m 1 $A"),
        Step("snapshot", "fsfreeze -f $M; dd if=$A of=/dev/null bs=1M count=4 iflag=direct; fsfreeze -u $M"),
        Step("mount twice", "mount $A $S; intact $S/data; umount $S"),
        Step("trim", "fstrim $M"),
        Step("remount", "mount -o remount,ro $M; echo read-only; mount -o remount,rw $M"),
    ),
    stop="umount $M",
    check="e2fsck -fn $A",
)

_XFS = Life(
    name="xfs",
    mib=400,
    create="mkfs.xfs -qK -d size=320m $A",
    begin="mount $A $M",
    steps=(
        Step("grow", "xfs_growfs $M"),
        Step("label", "xfs_io -c 'label -s books' $M"),
        Step("snapshot", "cp --reflink=always $M/data $M/copy; intact $M/copy"),
        Step("freeze", "xfs_freeze -f $M; xfs_freeze -u $M"),
        Step("mount twice", "mount $A $S; intact $S/data; umount $S"),
    ),
    stop="umount $M",
    check="xfs_repair -n -m 64 $A",
)

_BTRFS = Life(
    name="btrfs",
    disks=4,
    mib=320,
    on="AB",
    modules="btrfs",
    create="mkfs.btrfs -qK -b 256M -d raid1 -m raid1 $A $B",
    begin="btrfs device scan $DISKS; mount $DISK $M",
    steps=(
        Step("grow", "btrfs filesystem resize 1:max $M"),
        Step("snapshot", "btrfs subvolume snapshot $M $M/monday"),
        Step("mount a subvolume", "mount -o subvol=monday $B $S; test -s $S/data; umount $S"),
        Step("scrub", "btrfs scrub start -B $M"),
        Step("add a disk", "btrfs device add -K $C $M", on="ABC"),
        Step("replace a disk", "btrfs replace start -BK $A $D $M", on="BCD"),
    ),
    stop="umount $M",
    check="btrfs check $DISK",
    mirror=Mirror(
        begin="btrfs device scan --forget; btrfs device scan $DISKS; mount -t btrfs -o degraded $DISK $M",
        again="umount $M; btrfs check $DISK; mount -o degraded $DISK $M",
    ),
)

_MD = Life(
    name="md",
    disks=3,
    mib=32,
    on="AB",
    modules="raid1",
    names="export MDADM_NO_UDEV=1; MD=/dev/md7",
    create=f"""mdadm --create $MD --run -l1 -n2 --size 16M --bitmap internal --homehost any --assume-clean $A $B
        {_MKFS} $MD; mdadm --stop $MD""",
    begin="mdadm --assemble $MD $DISKS; mount $MD $M",
    steps=(
        Step("grow", "mdadm --grow $MD --size max --assume-clean; resize2fs $MD"),
        Step("scrub", "mdadm --action check $MD; mdadm --wait $MD || true"),  # it fails if the check is over already
        Step("add a disk", "mdadm $MD --add $C", on="ABC"),
        Step("replace a disk", "mdadm $MD --replace $A; until grep -q '(F)' /proc/mdstat; do sleep 0.2; done"),
        Step("remove a disk", "mdadm $MD --remove $A", on="BC"),
    ),
    stop="umount $M; mdadm --stop $MD",
    check="mdadm --examine $DISKS",
    destroy="mdadm --zero-superblock $DISKS",
    mirror=Mirror(
        begin="mdadm --assemble --run $MD $DISKS; mount $MD $M",
        again="umount $M; e2fsck -fp $MD; mount $MD $M",
        fail="mdadm $MD --fail $B",
    ),
)

# A node learns of partitions that the other has made only when it is told to look. ZFS makes none on a multipath map.
_ZPOOL_IMPORT = """for disk in $DISKS; do [ -L $disk ] || [ -e ${disk}1 ] || partx -a $disk || true; done
    udevadm settle; zpool import -f $(printf -- '-d %s ' $(vdevs)) life"""
_ZFS = {
    "needs": lab_zfs.furnish,
    "mib": 96,
    "names": """vdevs() { for disk in $DISKS; do [ -e ${disk}1 ] && echo ${disk}1 || echo $disk; done; }
        healthy() { zpool status life > $S/said; ! grep -E 'DEGRADED|UNAVAIL|FAULTED|SUSPENDED' $S/said; }""",
    "begin": f"{_ZPOOL_IMPORT}; healthy",
    "stop": "zpool export life",
    "check": "for vdev in $(vdevs); do zdb -lq $vdev; done",
    "destroy": "for vdev in $(vdevs); do zpool labelclear -f $vdev; done",
}
_ZPOOL_CREATE = "zpool create -o cachefile=none -O mountpoint=$M -O compression=off life"
_SCRUB = Step("scrub", "zpool scrub -w life; healthy")

_ZFS_MIRROR = Life(
    name="zfs-mirror",
    disks=3,
    on="AB",
    create=f"{_ZPOOL_CREATE} mirror $A $B; zpool export life",
    steps=(
        _SCRUB,
        Step("take a disk offline", "zpool offline life $B"),
        Step("bring it back", "zpool online life $B; zpool wait -t resilver life; healthy"),
        Step("add a disk", "zpool attach -w life $A $C; healthy", on="ABC"),
        Step("remove a disk", "zpool detach life $A; healthy", on="BC"),
    ),
    mirror=Mirror(
        begin=_ZPOOL_IMPORT,
        again="zfs unmount life; zpool scrub -w life; zfs mount life",
        fail="zpool offline life $B",
    ),
    **_ZFS,
)

_ZFS_RAIDZ = Life(
    name="zfs-raidz",
    disks=6,
    on="ABCDEF",
    create=f"{_ZPOOL_CREATE} raidz $A $B $C log $D cache $E spare $F; zpool export life",
    steps=(
        _SCRUB,
        Step("use the spare", "zpool replace -w life $A $F; healthy"),
        Step("put the spare back", "zpool detach life $F; healthy"),
    ),
    **_ZFS,
)

# The guests have no udev and no daemons of LVM.
_LVM_NAMES = "export LVM_SYSTEM_DIR=/run/life LVM_SUPPRESS_FD_WARNINGS=1; LV=/dev/life/books"
_LVM_SETTINGS = """cat > /run/life/lvm.conf <<END
devices { obtain_device_list_from_udev=0 use_devicesfile=0 filter=["a|^($A|$B|${C-$B})$|", "r|.*|"] }
activation { udev_sync=0 udev_rules=0 verify_udev_operations=1 monitoring=0 polling_interval=1 }
global { use_lvmpolld=0 event_activation=0 }
backup { backup=0 archive=0 }
END"""
_LVM = {
    "names": _LVM_NAMES,
    "prepare": _LVM_SETTINGS,
    "begin": "vgchange -ay life; mount $LV $M",
    "stop": "umount $M; vgchange -an life",
    "check": "vgck life",
    "destroy": "vgremove -f life; pvremove $DISKS",
}

_LVM_PLAIN = Life(
    name="lvm",
    disks=2,
    modules="dm_snapshot dm_mirror",
    create=f"vgcreate life $A; lvcreate -y -L 16M -n books life; {_MKFS} $LV; vgchange -an life",
    steps=(
        Step("grow", "lvextend -L +8M life/books; resize2fs $LV"),
        Step("snapshot", "lvcreate -s -L 8M -n monday life/books; mount /dev/life/monday $S; intact $S/data"),
        Step("drop the snapshot", "umount -q $S || true; lvremove -y life/monday"),
        Step("replace a disk", "vgextend life $B; pvmove $A $B; vgreduce life $A", on="B"),
    ),
    **_LVM,
)

_LVM_RAID = Life(
    name="lvm-raid",
    disks=3,
    on="AB",
    modules="dm_raid raid1",
    create=f"""vgcreate life $A $B; lvcreate -y --type raid1 -L 16M -n books life
        {_MKFS} $LV; synced; vgchange -an life""",
    steps=(
        Step("grow", "lvextend -L +8M life/books; resize2fs $LV; synced"),
        Step("scrub", "lvchange --syncaction check life/books; synced"),
        Step(
            "replace a disk",
            "vgextend life $C; lvconvert -y --replace $A life/books $C; synced; vgreduce life $A",
            on="BC",
        ),
    ),
    mirror=Mirror(begin=_LVM["begin"], again="umount $M; e2fsck -fp $LV; mount $LV $M"),
    **_LVM | {"names": _LVM_NAMES + "; synced() { until dmsetup status life-books | grep ' AA .* idle'; do :; done; }"},
)

_LVM_THIN = Life(
    name="lvm-thin",
    disks=2,
    modules="dm_thin_pool",
    create=f"vgcreate life $A; lvcreate -y -T life/pool -L 24M -V 16M -n books; {_MKFS} $LV; vgchange -an life",
    steps=(
        Step("trim", "fstrim $M"),
        Step("grow", "lvextend -L +8M life/books; resize2fs $LV"),
        Step("snapshot", "lvcreate -s -kn -n monday life/books; mount /dev/life/monday $S; intact $S/data; umount $S"),
        Step("add a disk", "vgextend life $B; lvextend -L +16M life/pool $B", on="AB"),
    ),
    **_LVM,
)

_LUKS = Life(
    name="luks",
    modules="dm_crypt xts aesni_intel",
    names="""export DM_DISABLE_UDEV=1; PLAIN=/dev/mapper/books; KEY='--key-file /run/life/key'
        CHEAP='--pbkdf pbkdf2 --pbkdf-force-iterations 1000'""",
    prepare="echo first > /run/life/key; echo second > /run/life/key2; mkdir -p /run/cryptsetup",
    create=f"""cryptsetup luksFormat -q $KEY $CHEAP --luks2-keyslots-size 1M --offset 4096 $A
        cryptsetup open $KEY $A books; {_MKFS} $PLAIN 16M; cryptsetup close books""",
    begin="cryptsetup open $KEY $A books; mount $PLAIN $M",
    steps=(
        Step("grow", "cryptsetup resize $KEY books; resize2fs $PLAIN"),
        Step("add a key", "cryptsetup luksAddKey $KEY $CHEAP $A /run/life/key2"),
        Step("save the header", "cryptsetup luksHeaderBackup $A --header-backup-file /run/life/header"),
        Step("refresh", "cryptsetup refresh $KEY --allow-discards books"),
        Step("suspend", "cryptsetup luksSuspend books; cryptsetup luksResume --key-file /run/life/key2 books"),
    ),
    stop="umount $M; cryptsetup close books",
    check="cryptsetup open --test-passphrase --key-file /run/life/key2 $A",
    destroy="cryptsetup erase -q $A; wipefs -qa $A",
)

_BCACHE = Life(
    name="bcache",
    disks=3,
    on="AB",
    modules="bcache",
    names="""SYS=/sys/block/bcache0/bcache
        register() { for disk; do echo $disk > /sys/fs/bcache/register; done; }
        gone() { while compgen -G "$1"; do sleep 0.1; done; }""",
    create=f"make-bcache --bucket 64k -B $A -C $B; {_MKFS},offset=8192,nodiscard $A 32M",  # behind its superblock
    begin="register $DISKS; until test -b /dev/bcache0; do sleep 0.1; done; mount /dev/bcache0 $M",
    steps=(
        Step("write back", "echo writeback > $SYS/cache_mode; echo 0 > $SYS/writeback_delay"),
        Step("drop the cache", "echo 1 > $SYS/cache/unregister; gone '/sys/fs/bcache/*-*'", on="A"),
        Step("mount again", "umount -q $M || true; mount /dev/bcache0 $M"),
        Step("make a cache", "make-bcache --bucket 64k -C $C"),
        Step("add a disk", "register $C; basename /sys/fs/bcache/*-* > $SYS/attach", on="AC"),
    ),
    stop="""umount $M
        for stop in /sys/block/*/bcache/stop /sys/fs/bcache/*-*/stop; do echo 1 > $stop || true; done
        gone '/sys/block/*/bcache'""",
    check="for disk in $DISKS; do bcache-super-show $disk; done",
)

# The disk is shared, so there is no second copy: the node that runs the resource has no peer.
_DRBD = Life(
    name="drbd",
    modules="drbd",
    guarded="drbd-books_0",
    prepare="""mkdir -p /var/lib/drbd; cat > /etc/drbd.conf <<END
global { usage-count no; }
resource books {
  device /dev/drbd0; disk $A; meta-disk internal;
  on $HOSTNAME { address 127.0.0.1:7788; }
  on nobody { address 127.0.0.1:7789; }
}
END""",
    create=f"""drbdadm create-md --force books; drbdadm up books; drbdadm primary --force books
        {_MKFS} /dev/drbd0 16M; drbdadm down books""",
    begin="drbdadm up books; drbdadm primary books; mount /dev/drbd0 $M",
    steps=(
        Step("grow", "drbdadm resize books; resize2fs /dev/drbd0"),
        Step("adjust", "drbdadm disconnect books; drbdadm adjust books"),
        Step(
            "change the role", "umount $M || true; drbdadm secondary books; drbdadm primary books; mount /dev/drbd0 $M"
        ),
    ),
    stop="umount $M; drbdadm down books",
    check="drbdadm get-gi books",
    destroy="drbdadm -- --force wipe-md books",
)

_CONFIGFS = "mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config"

# The client of an export is the node itself. No rule names the disk that it sees.
_LIO = Life(
    name="lio",
    modules="target_core_iblock tcm_loop",
    names="""STORE=/sys/kernel/config/target/core/iblock_0/books
        PORT=/sys/kernel/config/target/loopback/naa.6acde48000000001/tpgt_1
        client() { echo /dev/$(ls /sys/bus/tcm_loop_bus/devices/*/host*/target*/*/block); }""",
    prepare=_CONFIGFS,
    begin="""mkdir -p $STORE; echo udev_path=$A > $STORE/control; echo 1 > $STORE/enable
        echo 0xacde48 > $STORE/wwn/company_id; echo $RANDOM > $STORE/wwn/vpd_unit_serial
        mkdir -p $PORT; echo naa.6acde48000000002 > $PORT/nexus; mkdir $PORT/lun/lun_0; ln -s $STORE $PORT/lun/lun_0
        until test -b $(client); do sleep 0.1; done""",
    data="$(client)",
    steps=(
        Step("snapshot", "intact $A"),
        Step("rescan", "blockdev --rereadpt $(client)"),
        Step("map anew", "rm $PORT/lun/lun_0/books; ln -s $STORE $PORT/lun/lun_0; until test -b $(client); do :; done"),
    ),
    stop="rm -f $PORT/lun/lun_0/books; rmdir $PORT/lun/lun_0 $PORT ${PORT%/*} $STORE ${STORE%/*}",
    check="intact $A",
)

_NVMET = Life(
    name="nvmet",
    modules="nvmet nvme_loop",
    names="""NQN=nqn.2026-01.test:books; SYSTEM=/sys/kernel/config/nvmet/subsystems/$NQN; SPACE=$SYSTEM/namespaces/1
        PORT=/sys/kernel/config/nvmet/ports/1
        client() { echo /dev/nvme?n?; }
        log_in() { nvme connect -t loop -n $NQN; until test -b $(client); do sleep 0.1; done; }""",
    prepare=_CONFIGFS,
    begin="""mkdir -p $SPACE; echo -n $A > $SPACE/device_path; echo 1 > $SPACE/enable
        echo 1 > $SYSTEM/attr_allow_any_host; mkdir $PORT; echo loop > $PORT/addr_trtype; ln -s $SYSTEM $PORT/subsystems
        log_in""",
    data="$(client)",
    steps=(
        Step("snapshot", "intact $A"),
        Step("grow", "echo 1 > $SPACE/revalidate_size"),
        Step("log in anew", "nvme disconnect -n $NQN; log_in"),
    ),
    stop="nvme disconnect -n $NQN; rm -f $PORT/subsystems/$NQN; rmdir $PORT $SPACE $SYSTEM",
    check="intact $A",
)

# The server only holds its disk. Each connection is a process that opens the disk again, and so is each write of data.
_DATABASE = Life(
    name="database",
    names="connect() { dd if=/dev/urandom of=$A bs=8k count=4 seek=$1 oflag=direct,dsync conv=notrunc; }",
    create="dd if=/dev/zero of=$A bs=1M count=1 conv=fsync",
    begin="exec 3<>$A; setsid flock /run/life/server sleep infinity &>/dev/null & echo $! > /run/life/pid",
    data="$A",
    steps=(
        Step("connect", "connect 1000"),
        Step("connect twice at once", "connect 2000 & connect 3000; wait $!"),
        Step("back up", "dd if=$A of=/run/life/backup bs=1M count=1 iflag=direct; intact /run/life/backup"),
        Step("free space", "blkdiscard -f -o 32M -l 1M $A"),
    ),
    stop="kill -- -$(cat /run/life/pid); rm /run/life/pid; flock /run/life/server true",
    check="intact $A",
    destroy="blkdiscard $A",
)

LIVES = {
    life.name: life
    for life in (
        *(_EXT4, _XFS, _BTRFS, _MD, _LVM_PLAIN, _LVM_RAID, _LVM_THIN, _ZFS_MIRROR, _ZFS_RAIDZ),
        *(_LUKS, _BCACHE, _DRBD, _LIO, _NVMET, _DATABASE),
    )
}
