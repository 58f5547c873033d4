# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the devices that a resource agent uses, by its parameters.

Any parameter of any agent may name a device by its path. Some agents have ways of their own: filesystems are named as
mount(8) takes them, LVM by the volume group. Read in resource-agents 4.12 and 4.16, in agents/ocf of Pacemaker 2.1, and
in mount(8) of util-linux 2.38.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

CLUSTER_FILESYSTEMS = frozenset({"gfs2", "ocfs2"})

#: They check disks or reserve them, mostly in a clone on every node. What they name is in use by others, if at all.
OBSERVERS = frozenset({"HealthSMART", "SysInfo", "mpathpersist", "sg_persist", "storage-mon"})

_CONSUMERS = frozenset({"Filesystem", "crypt", "iSCSILogicalUnit", "nvmet-namespace"})
_SHARED_MODES = frozenset({"lvmlockd", "clvmd"})  # in all others LVM-activate takes the group for one node
_VOLUME_GROUPS = ("vgname", "volgrpname")  # of LVM-activate and LVM
_SOURCES = ("backing_path", "device", "path")  # one device, perhaps by a link outside /dev
_WITHOUT_DISK = frozenset({"none", "tmpfs", "overlay", "overlayfs"})  # their source is a directory or a word
_BY_AGENT = {
    ("ZFS", "pool"): "/dev/disk/by-label/",  # udev's link for one disk of the pool
    ("crypt", "crypt_dev"): "/dev/mapper/",
    ("crypt", "encrypted_dev"): "/dev/disk/by-uuid/",
}
_BY_TAG = {
    "ID": "/dev/disk/by-id/",
    "LABEL": "/dev/disk/by-label/",
    "PARTLABEL": "/dev/disk/by-partlabel/",
    "PARTUUID": "/dev/disk/by-partuuid/",
    "UUID": "/dev/disk/by-uuid/",
}
_BY_OPTION = {"-L": "LABEL", "--label": "LABEL", "-U": "UUID", "--uuid": "UUID"}
_OPTION = re.compile(r"(--label|--uuid)(?:[ \t]*=|[ \t]+)(.+)|(-L|-U)[ \t]*(.+)", re.DOTALL)
_TAG = re.compile(r"([A-Z]+)=(.+)", re.DOTALL)
_WORD = re.compile(r"""(?:"[^"]*"|'[^']*'|[^\s,])+""")
_QUOTED = re.compile(r"""(["'])(.*?)\1""", re.DOTALL)


@dataclass(frozen=True, slots=True)
class AgentDevices:
    """The devices and volumes that the parameters of one resource name."""

    devices: tuple[str, ...]  # paths
    volume_groups: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()  # "group/volume": it uses nothing else of its groups
    shareable: bool = False  # a cluster filesystem, a volume group that is activated shared, or a mapping of LUKS
    consumed: tuple[str, ...] = field(
        default=(), compare=False
    )  # of ``devices``, those that it mounts, unlocks or exports
    locked: bool = field(default=False, compare=False)  # a lock manager orders the changes of its groups
    kernel_opens: bool = field(default=False, compare=False)  # and no program has asked for the lease before


def devices_used(agent: str, values: Mapping[str, Collection[str]]) -> AgentDevices:
    """Return the devices that an agent's parameters name.

    ``agent``: its type, as "Filesystem". ``values``: all that each parameter may have.
    """
    if agent in OBSERVERS:
        return AgentDevices(())
    devices = {path for name, each in values.items() for value in each for path in _devices(agent, name, value)}
    kinds = set(values.get("fstype", ()))
    if not kinds & _WITHOUT_DISK:
        devices |= {value for name in _SOURCES for value in values.get(name, ()) if value.startswith("/")}
    groups = {value for name in _VOLUME_GROUPS for value in values.get(name, ()) if value}
    volumes = {f"{group}/{value}" for group in groups for value in values.get("lvname", ()) if value}
    clustered = bool(kinds) and kinds <= CLUSTER_FILESYSTEMS
    shared = set(values.get("activation_mode", ())) == {"shared"}
    modes = set(values.get("vg_access_mode", ()))
    made = {path for value in values.get("crypt_dev", ()) for path in _devices(agent, "crypt_dev", value)}
    return AgentDevices(
        tuple(sorted(devices)),
        tuple(sorted(groups)),
        tuple(sorted(volumes)),
        shareable=clustered or (shared and modes <= _SHARED_MODES) or agent == "crypt",
        consumed=tuple(sorted(devices - made)) if agent in _CONSUMERS else (),
        locked=set() < modes <= _SHARED_MODES,
        kernel_opens=agent == "nvmet-namespace" or (agent == "iSCSILogicalUnit" and _target_opens_in_kernel(values)),
    )


def _target_opens_in_kernel(values: Mapping[str, Collection[str]]) -> bool:
    """Return True for an iSCSI target whose disk the kernel opens before any program has.

    Before LIO opens a disk, targetcli does, which takes the lease. The tools of these targets do not.
    """
    return not {"scst", "lio"}.isdisjoint(values.get("implementation", ()))


def link_name(text: str) -> str:
    r"""A label as udev writes it into the name of a link: ``My Data`` is ``My\x20Data`` (blkid_encode_string)."""
    return re.sub(r"[^#+\-.:=@_0-9A-Za-z\x80-\U0010ffff]", lambda found: f"\\x{ord(found[0]):02x}", text)


def _devices(agent: str, name: str, value: str) -> Iterator[str]:
    """Yield the device paths in one value."""
    value = value.strip()
    prefix = _BY_AGENT.get((agent, name))
    if prefix is not None and value and "/" not in value:
        yield prefix + link_name(value)
    whole = list(_source(value)) if name == "device" else []
    yield from whole or _devices_in_list(value)


def _source(text: str) -> Iterator[str]:
    """Yield the links for a label or UUID as mount(8) takes it; nothing for a path.

    Examples are ``-L My Data``, ``--uuid=1234`` and ``LABEL="My Data"``.
    """
    option, tag = _OPTION.fullmatch(text), _TAG.fullmatch(text)
    if option is not None:
        yield from _links(_BY_OPTION[option[1] or option[3]], option[2] or option[4])
    elif tag is not None and tag[1] in _BY_TAG:
        yield from _links(tag[1], tag[2])


def _links(tag: str, value: str) -> Iterator[str]:
    """Yield udev's links for one tag, as written and as the agent's shell or a person may have changed it."""
    plain = _QUOTED.sub(r"\2", value)
    for each in dict.fromkeys((plain, " ".join(plain.split()), *([plain.lower()] if tag.endswith("UUID") else []))):
        if each:
            yield _BY_TAG[tag] + link_name(each)


def _devices_in_list(text: str) -> Iterator[str]:
    """Yield the devices among other words.

    Examples are ``/dev/sda /dev/sdb``, ``noatime,logdev=/dev/sdc`` and ``--device=/dev/sdd:/dev/sde``.
    """
    before = ""
    for word in _WORD.findall(text):
        source = f"{before} {word}" if before in _BY_OPTION else word
        before = word
        found = list(_source(source))
        yield from found
        plain = _QUOTED.sub(r"\2", word)
        path = plain if plain.startswith("/") else plain.partition("=")[2]
        if not found and path.startswith("/dev/"):
            yield path.partition(":/")[0]
