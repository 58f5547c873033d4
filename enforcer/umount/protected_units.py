# SPDX-License-Identifier: GPL-2.0-or-later
"""The units that no plan may stop.

These are process 1, whatever the caller runs in, the cluster manager, the lease store, and our daemons.
"""

from __future__ import annotations

import re
from pathlib import Path

from enforcer.linux.processes import process
from enforcer.umount.users.lookup import read
from enforcer.umount.users.owners import Owner, owner

_CLUSTER = (
    "booth.*|corosync.*|dlm|drbd.*|etcd|glusterd|lvmlockd|lvmlocks|o2cb|pacemaker.*|pcsd.*|sanlock|sbd.*|wdmd|"
    "enforcerd|enforcer-.+"
)
_NODE = (
    "autofs|dbus.*|iscsi.*|lvm2-.+|multipathd|open-iscsi|network.*|NetworkManager.*|polkit|sshd?|systemd-.+|user@[0-9]+"
)
#: With them, containers and virtual machines could stop that have nothing to do with it.
_HOSTS = (
    "libvirt.*|virt.+|pve.+|qemu-kvm|qmeventd|xen(?:domains|stored|consoled|commons|driverdomain|-.+)?|xapi.*|"
    "ganeti.*|(?:openstack-)?nova-compute|opennebula.*|ovirt-.+|vdsmd|vbox(?:autostart.*|drv)|virtualbox|vmware|vz|"
    "containerd.*|cri-docker.*|crio(?:-.+)?|cri-o|docker|incus.*|lxc.*|lxd.*|podman.*|nomad|"
    "k0s.*|k3s.*|kubelet|microshift|rke2.*|snapd.*|"
    r"snap\.(?:docker|incus|k8s|lxd|microk8s|multipass|openstack-hypervisor)\..+"
)
_TYPES = r"(?:@.*)?\.(?:service|socket|timer|path)"
_NEEDED = re.compile(rf"(?:{_CLUSTER}|{_NODE}){_TYPES}|init\.scope")
_HOSTING = re.compile(rf"(?:{_HOSTS}){_TYPES}|(?:machine|qemu|kubepods.*)\.slice|machines\.target")
#: These serve one filesystem (x-systemd.growfs, quotas) or one LogNamespace=, and systemd ends them with it.
_PER_FILESYSTEM = re.compile(
    r"systemd-(?:(?:growfs|pcrfs|quotacheck|validatefs)@.+\.service|journald(?:-varlink)?@.+\.socket)"
)
TAKES_GUESTS = "other virtual machines or containers could stop with it"


def hosts_guests(unit: str) -> bool:
    """Return True if virtual machines or containers could stop with a unit."""
    return _HOSTING.fullmatch(unit) is not None


def protection_reason(unit: str) -> str:
    """Return why a unit is never stopped, as the end of a sentence; "" if it may be."""
    if hosts_guests(unit):
        return TAKES_GUESTS
    return "the node or its cluster needs it" if _NEEDED.fullmatch(unit) and not _PER_FILESYSTEM.fullmatch(unit) else ""


def caller_owners(proc: Path = Path("/proc"), caller: str = "self") -> frozenset[Owner]:
    """The owners of a process, by default of this one, and of all that it descends from."""
    found, pid = set(), caller
    while pid != "0":
        try:
            status = read(f"{proc}/{pid}/status")
            found.add(owner(read(f"{proc}/{pid}/cgroup"), read(f"{proc}/{pid}/comm").removesuffix(b"\n")))
        except OSError:
            break
        pid = process.status_field(status, b"PPid").decode() or "0"
    return frozenset(found)
