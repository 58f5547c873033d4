# SPDX-License-Identifier: GPL-2.0-or-later
"""The clusters: how each is built, and what its CIB has. None of them knows of mount-enforcer."""

from __future__ import annotations

from dataclasses import dataclass

from tools.lab.ha.cib import clone, group, on_top, resource
from tools.lab.san.array import Volume
from tools.lab.san.fabric import ISCSI

HERE = "/srv/db"
SERVICE = "db"  # the resource that moves
LUNS = (Volume("first", ISCSI, 0), Volume("second", ISCSI, 1))
FIRST, SECOND = (f"/dev/disk/by-id/{each.lun}" for each in LUNS)
VOLUME = "/dev/shared/db"
TARGET = "iqn.2026-11.example.lab:service"
PORT = 3261  # the agent creates no portal on the default one
NVMET_ENABLED = "/sys/kernel/config/nvmet/subsystems/db/namespaces/1/enable"  # its agent reports no failure
LOCAL_WWN = 0x5000C500_15EA7100  # plus the node's number: its own disk


@dataclass(frozen=True, slots=True)
class Guide:
    """``prepare`` runs on both nodes. ``create`` runs on the first, after Pacemaker has started ``base``."""

    resources: str
    create: str
    by_hand: str  # brings the data into use without Pacemaker
    prepare: str = ""
    base: str = ""
    constraints: str = ""
    store: str = "sqlite"  # as docs/choosing.md recommends
    export: str = ""  # "nfs" or "iscsi": another machine is the client
    on_array: bool = True
    on_both: bool = False
    check: str = ""  # must succeed on the active node
    autostart: str = ""  # runs on each node, and lets udev start the storage, against the vendor's advice
    refusal: str = ""  # words of the refusal on the standby, if it does not name the active node


def _filesystem(device: str, fstype: str = "xfs") -> str:
    return resource("fs", "Filesystem", device=device, directory=HERE, fstype=fstype)


def _volume_group(mode: str, **more: str) -> str:
    return resource("vg", "LVM-activate", vgname="shared", vg_access_mode=mode, **more)


def _crypt(device: str) -> str:
    return resource("luks", "crypt", encrypted_dev=device, crypt_dev="plain", key_file="/etc/key", crypt_type="luks2")


def _lvm_conf(text: str) -> str:
    return f"echo '{text}' > /etc/lvm/lvmlocal.conf"


def _in_volume(mkfs: str, options: str = "") -> str:
    return f"""
        vgcreate --setautoactivation n shared {FIRST}
        lvcreate -y -L 320M -n db shared {options}
        {mkfs} {VOLUME}
        vgchange -an shared
    """


def _in_luks(device: str, mkfs: str) -> str:
    return f"""
        cryptsetup -q luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --offset 4096 {device} /etc/key
        cryptsetup open -d /etc/key {device} plain
        {mkfs} {_PLAIN}
        udevadm settle; cryptsetup close plain
    """


def _unit(lun: int, device: str) -> str:
    return resource(
        f"unit{lun}", "iSCSILogicalUnit", target_iqn=TARGET, lun=str(lun), path=device, implementation="lio-t"
    )


def _namespace(device: str) -> tuple[str, str]:
    return (
        resource("subsystem", "nvmet-subsystem", nqn="db"),
        resource("namespace", "nvmet-namespace", nqn="db", namespace_id="1", backing_path=device),
    )


def _gfs2(create: str, by_hand: str, *above: str) -> Guide:
    volume = _volume_group("lvmlockd", lvname="db", activation_mode="shared")
    return Guide(
        clone(SERVICE, group("stack", volume, *above)),
        f"vgcreate --shared shared {FIRST}; lvcreate -y -asy -L 128M -n db shared\n{create}\nlvchange -an shared",
        f"vgchange --lockstart shared && lvchange -asy shared && {by_hand}",
        f"{_KEY}; {_DLM_STONITH}; {_lvm_conf('global { use_lvmlockd = 1 }')}",
        clone("locking", group("locks", resource("dlm", "controld"), resource("lvmlockd", "lvmlockd"))),
        on_top(SERVICE, "locking"),
        on_both=True,
        refusal="own agent",
    )


_XFS = "mkfs.xfs -qfK"
_EXT4 = "mkfs.ext4 -qF -E nodiscard"
_GFS2 = "mkfs.gfs2 -qKO -p lock_dlm -t lab:db -j 2 -J 8"
_PLAIN = "/dev/mapper/plain"
_KEY = "echo only-for-this-test > /etc/key"
# dlm_stonith of Debian 13 loads a library of Pacemaker 2. Without it, GFS2 hangs after a fencing, gate or not.
_DLM_STONITH = "ln -sf libstonithd.so.56 /usr/lib/x86_64-linux-gnu/libstonithd.so.26"
_NVMET = "echo nvmet > /etc/modules-load.d/nvmet.conf; modprobe nvmet"
_BY_NAME = _lvm_conf('global { system_id_source = "uname" }')
ANY_GROUP = """--config 'activation/volume_list=["shared"] local/extra_system_ids=["node-1","node-2"]'"""
_MOUNT_VOLUME = f"lvchange -ay shared {ANY_GROUP} && mount {VOLUME} /mnt"
_TAKE_VOLUME = f"vgchange -y --systemid $HOSTNAME shared {ANY_GROUP}; {_MOUNT_VOLUME}"
_ALONE = "mount -o lockproto=lock_nolock"
_NFS = (
    resource("nfs", "nfsserver", nfs_shared_infodir=f"{HERE}/nfsinfo", nfs_no_notify="true"),
    resource("export", "exportfs", clientspec="*", options="rw,sync,no_root_squash", directory=HERE, fsid="1"),
)
# With Debian's init script, the agent leaves nfsdcld running, and its stop fails, also without the gate.
_NFS_BY_SYSTEMD = "rm -f /etc/init.d/nfs-kernel-server; systemctl -q enable --now rpcbind.socket"
_MD_UUID = "5a4d45c1:7e024b63:9d180000:00000001"
_DRBD_HOSTS = " ".join(
    f"on node-{n} {{ disk /dev/disk/by-id/wwn-{LOCAL_WWN + n:#x}; address 192.0.2.{n}:7789; }}" for n in (1, 2)
)
_DRBD = f"""
    echo 'global {{ usage-count no; }}
    resource db {{ device /dev/drbd0; meta-disk internal; net {{ ping-timeout 50; }} {_DRBD_HOSTS} }}' > /etc/drbd.conf
    modprobe drbd; drbdadm create-md db; drbdadm up db; drbdadm wait-connect db
"""

GUIDES = {
    "system_id": Guide(
        group(SERVICE, _volume_group("system_id"), _filesystem(VOLUME)),
        _in_volume(_XFS),
        _TAKE_VOLUME,
        _BY_NAME,
        autostart=f"[ ! -e {VOLUME} ] || vgchange --setautoactivation y shared",
    ),
    "tagging": Guide(
        group(SERVICE, _volume_group("tagging"), _filesystem(VOLUME, "ext4")),
        _in_volume(_EXT4, ANY_GROUP),
        _MOUNT_VOLUME,
        _lvm_conf("activation { volume_list = [] }"),
    ),
    "nfs": Guide(
        group(SERVICE, _volume_group("system_id"), _filesystem(VOLUME), *_NFS),
        _in_volume(_XFS),
        _TAKE_VOLUME,
        f"{_BY_NAME}; {_NFS_BY_SYSTEMD}",
        export="nfs",
    ),
    "crypt": Guide(
        group(SERVICE, _crypt(FIRST), _filesystem(_PLAIN, "ext4")),
        _in_luks(FIRST, _EXT4),
        f"cryptsetup open -d /etc/key {FIRST} plain && mount {_PLAIN} /mnt",
        _KEY,
    ),
    "md": Guide(
        group(
            SERVICE,
            resource("md", "mdraid", mdadm_conf="/etc/db.conf", md_dev="/dev/md0"),
            _filesystem("/dev/md0", "ext4"),
        ),
        f"""
        mdadm -CR /dev/md0 -l1 -n2 -z 64M -b internal --assume-clean -u {_MD_UUID} {FIRST} {SECOND}
        {_EXT4} /dev/md0; udevadm settle; mdadm -S /dev/md0
        """,
        "mdadm -A /dev/md0 -c /etc/db.conf && mount /dev/md0 /mnt",
        f"echo 'AUTO -all' > /etc/mdadm/mdadm.conf; echo 'ARRAY /dev/md0 UUID={_MD_UUID}' > /etc/db.conf",
        store="etcd",
        autostart="cp /etc/db.conf /etc/mdadm/mdadm.conf",
    ),
    "iscsi": Guide(
        group(
            SERVICE,
            _volume_group("system_id"),
            *_namespace("/dev/shared/more"),
            resource("target", "iSCSITarget", iqn=TARGET, implementation="lio-t", portals=f"0.0.0.0:{PORT}"),
            _unit(1, VOLUME),
            _unit(2, SECOND),
        ),
        _in_volume(f"lvcreate -y -L 8M -n more shared; {_EXT4}"),
        _TAKE_VOLUME,
        f"{_BY_NAME}; {_NVMET}",
        export="iscsi",
        check=f"grep -qx 1 {NVMET_ENABLED}",
    ),
    "drbd": Guide(
        clone("mirror", resource("drbd", "drbd", drbd_resource="db"), promotable="true", notify="true")
        + group(SERVICE, _filesystem("/dev/drbd0", "ext4")),
        f"""
        drbdadm new-current-uuid --clear-bitmap db; drbdadm primary db
        {_EXT4} /dev/drbd0; udevadm settle; drbdadm secondary db
        """,
        "mount -t ext4 /dev/drbd0 /mnt",
        _DRBD,
        constraints=on_top(SERVICE, "mirror", promoted=True),
        on_array=False,
        refusal="Wrong medium type",  # DRBD lets nobody read the superblock of a secondary
    ),
    "gfs2": _gfs2(f"{_GFS2} {VOLUME}", f"{_ALONE} {VOLUME} /mnt", _filesystem(VOLUME, "gfs2")),
    "gfs2-luks": _gfs2(
        _in_luks(VOLUME, _GFS2),
        f"cryptsetup open -d /etc/key {VOLUME} plain && {_ALONE} {_PLAIN} /mnt",
        _crypt(VOLUME),
        _filesystem(_PLAIN, "gfs2"),
    ),
}
#: It works only without the gate. The cluster "iscsi" has its way out.
NVMET_ON_LUN = Guide(group(SERVICE, *_namespace(FIRST)), "", "", _NVMET)
