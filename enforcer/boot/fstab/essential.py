# SPDX-License-Identifier: GPL-2.0-or-later
"""The services and data that must never wait for a leased disk, since the wait may depend on them."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from enforcer.boot.fstab.tables import EARLY_TARGET

Before = Callable[[str], Iterable[str]]  # the units that systemd starts after a unit

_STORE_SERVICES = r"etcd|k3s|rke2|corosync|sanlock|wdmd"
_JOBS = r"backup|snapshot|defrag|restore|export|notify"
_KUBELET_SERVICES = r"kubelet|containerd|crio|cri-docker|docker"
_OTHER_SERVICES = r"pacemaker|sbd|pcsd|dlm|lvmlockd|enforcerd?|sshd?|dbus|getty|serial-getty|console-getty|polkit|user"
_NETWORK_SERVICES = (
    r"systemd|NetworkManager|networking|iscsid|open-iscsi|multipathd|dnsmasq|named|unbound|nscd|nslcd|sssd"
)
_LOGINS = ("nss-lookup.target", "nss-user-lookup.target", "remote-fs.target", "getty.target")
# A line that waits leaves the first two. The others end a boot, or let it go on after five minutes.
_NOT_FOLLOWED = ("local-fs", "cryptsetup", "remote-fs", "multi-user", "graphical", "shutdown")
_DATA = {
    "etcd": ("/var/lib/etcd", "/var/lib/rancher", "/etc/etcd"),
    "corosync": ("/var/lib/corosync", "/var/log/corosync", "/var/log/cluster", "/etc/corosync"),
    "Pacemaker": ("/var/lib/pacemaker", "/var/log/pacemaker"),
    "the network": ("/var/lib/NetworkManager", "/var/lib/dhcp", "/var/lib/iscsi"),
}
_KUBELET_DATA = {
    "the kubelet": ("/var/lib/kubelet", "/etc/kubernetes", "/var/log/pods", "/opt/cni"),
    "the kubelet's runtime": ("/var/lib/containerd", "/var/lib/containers", "/var/lib/docker"),
}


def has_kubelet(root: Path) -> bool:
    return (root / "var/lib/kubelet").exists()


def data_paths(*, kubelet: bool) -> dict[str, str]:
    """Name the owner of each usual directory that the network or a lease store needs."""
    owners = {**_DATA, **(_KUBELET_DATA if kubelet else {})}
    return {path: owner for owner, paths in owners.items() for path in paths}


def serves_store(unit: str, *, kubelet: bool) -> bool:
    """Return True if a lease store may need a service.

    One such as etcd-backup only shares its name.
    """
    # The installer of k3s appends a name of the site.
    names = rf"({_STORE_SERVICES})(-[^@]*)?" + f"|{_KUBELET_SERVICES}" * kubelet
    return bool(re.fullmatch(rf"({names})(@.*)?\.service", unit)) and not re.search(_JOBS, unit.partition("@")[0])


def is_essential(unit: str, before: Before, *, kubelet: bool = True) -> bool:
    """Return True if the node's basic functions need a service, or one that follows it.

    These are the network, the store, the cluster manager and a login.
    """
    return any(
        EARLY_TARGET.fullmatch(each)
        or each in _LOGINS
        or serves_store(each, kubelet=kubelet)
        or (re.fullmatch(rf"({_OTHER_SERVICES}|{_NETWORK_SERVICES})([-@].*)?\.service", each) and not _comes_last(each))
        for each in with_followers(unit, before)
    )


def with_followers(unit: str, before: Before) -> Iterator[str]:
    """Yield a unit, and all that systemd starts after it, the nearest first."""
    found, queue = {unit}, [unit]
    for each in queue:
        yield each
        if each.removesuffix(".target") not in _NOT_FOLLOWED:
            new = sorted({*before(each)} - found)
            found.update(new)
            queue += new


def _comes_last(unit: str) -> bool:
    """Return True for a unit that follows many services, and precedes nothing that a lease needs."""
    return unit.startswith(("enforcer-drain.", "systemd-update-utmp", "systemd-nspawn@"))
