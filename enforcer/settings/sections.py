# SPDX-License-Identifier: GPL-2.0-or-later
"""All settings, each as a field with its key, default and help."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TypeVar

from enforcer.model.deadlines import Deadlines
from enforcer.policy.document import Problem
from enforcer.policy.fields import show_duration
from enforcer.settings.disks import DiskSettings
from enforcer.settings.fencing import FencingSettings
from enforcer.settings.lost import LostSettings

T = TypeVar("T")
CONFIRM = "enforcer store confirm"


class StoreKind(StrEnum):
    """Lease stores. sqlite serves one node and denies what other nodes see."""

    SQLITE = "sqlite"
    ETCD = "etcd"
    EXTERNAL = "external"
    SANLOCK = "sanlock"
    KUBERNETES = "kubernetes"


class OnConflict(StrEnum):
    """A node's reaction to its own use of what is leased to another. It is reported in any case."""

    ALERT = "alert"
    CUT = "cut"


class ViewKind(StrEnum):
    """Cluster managers that are consulted in addition to the store."""

    NONE = "none"
    PACEMAKER = "pacemaker"


def _setting(default: T, help_text: str, *, key: str = "", kind: str = "string") -> T:
    """Declare a field of a section.

    ``kind``: string, name, word, path, paths, strings, number, duration, store, conflict.
    """
    return field(default=default, metadata={"help": help_text, "key": key, "kind": kind})


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The settings section [node]."""

    name: str = _setting("", "This node's name in the cluster; the kernel's hostname if empty", kind="name")


@dataclass(frozen=True, slots=True)
class StoreSettings:
    """The settings section [store]."""

    kind: StoreKind = _setting(  # noqa: RUF009, it is a field()
        StoreKind.SQLITE,
        "Where leases are kept: sqlite (one node), etcd, kubernetes, sanlock or external",
        kind="store",
    )
    path: str = _setting("", "Database of the sqlite store; leases.sqlite in state_dir if empty", kind="path")
    cluster: str = _setting("default", "Name that the nodes of one cluster have in common", kind="name")
    endpoints: tuple[str, ...] = _setting(
        (),
        "etcd members or API servers, such as https://192.0.2.1:2379; do not mix https and http",
        kind="strings",
    )
    ca: str = _setting("", "PEM file of the authorities that sign the servers' certificates; for https", kind="path")
    cert: str = _setting("", "PEM file of this node's client certificate, if the server requires one", kind="path")
    key: str = _setting(
        "",
        "PEM file of the certificate's private key, without a passphrase; others must not be able to read it",
        kind="path",
    )
    server_name: str = _setting(
        "", "Name that the servers' certificates must have; if empty, the host of each endpoint", kind="name"
    )
    username: str = _setting("", "User of etcd, if authentication is enabled there; https only", kind="word")
    password_file: str = _setting("", "File of mode 0600 that holds only the password of that etcd user", kind="path")
    command: tuple[str, ...] = _setting((), "Program of the external store, with its arguments", kind="strings")
    socket: str = _setting("", "Unix socket of an external store that runs by itself, instead of command", kind="path")
    device: str = _setting("", "Shared disk of the sanlock store, the same on all nodes", kind="path")
    host_id: int = _setting(
        0, "This node's number in sanlock's lock space, from 1 to 32; each node needs a different one", kind="number"
    )
    io_timeout_s: float = _setting(
        10.0,
        "Time that sanlock allows for one access to its disk; the same on all nodes",
        key="io_timeout",
        kind="duration",
    )
    ttl_s: float = _setting(30.0, "How long this node's session lives without renewal", key="ttl", kind="duration")
    renew_s: float = _setting(5.0, "How often the session is renewed", key="renew", kind="duration")
    schema: int = _setting(
        1, "Version of the external store's protocol: 1, or 2 to give each LVM volume its own lease", kind="number"
    )
    token_file: str = _setting("", "File with a bearer token for the API server, instead of cert", kind="path")
    exec_file: str = _setting("", "JSON file with the exec plug-in of a kubeconfig, instead of cert", kind="path")

    @property
    def knows_extents(self) -> bool:
        """True if the store keeps leases over the same sectors apart."""
        return self.kind is not StoreKind.EXTERNAL or self.schema > 1

    @property
    def renews(self) -> bool:
        """True if the keeper gives the kernel a deadline for this node's leases."""
        return self.kind in (StoreKind.ETCD, StoreKind.SANLOCK, StoreKind.KUBERNETES)

    def deadlines(self) -> Deadlines:
        """Return the deadlines of this node's session.

        etcd grants whole seconds only, and sanlock has its own times.

        sanlock renews every 2 io_timeouts and gives up after 8 (src/timeouts.c); others wait for 60 s more.
        """
        if self.kind is StoreKind.SANLOCK:
            return Deadlines(8 * self.io_timeout_s, 2 * self.io_timeout_s)
        return Deadlines(float(max(1, int(self.ttl_s))) if self.renews else self.ttl_s, self.renew_s)


@dataclass(frozen=True, slots=True)
class StoreIdentity:
    """The settings that select a set of leases. Those that a store ignores are empty."""

    kind: StoreKind
    cluster: str = ""
    device: str = ""

    @classmethod
    def of(cls, store: StoreSettings) -> StoreIdentity:
        named = store.kind not in (StoreKind.SQLITE, StoreKind.KUBERNETES)
        return cls(store.kind, store.cluster if named else "", store.device if store.kind is StoreKind.SANLOCK else "")

    def __str__(self) -> str:
        if not self.cluster:
            return f"the {self.kind} store"
        return f'the cluster "{self.cluster}" in {self.kind}' + (f" on {self.device}" if self.device else "")


@dataclass(frozen=True, slots=True)
class ClusterChange:
    """An unconfirmed change of the cluster.

    ``obstacle`` is why the node cannot stay where it was; "" if it does.
    """

    named: StoreIdentity
    remembered: StoreIdentity | None
    obstacle: str = ""

    def __str__(self) -> str:
        if not self.obstacle:
            return f"the settings name {self.named}, but this node stays in {self.remembered}"
        return f"the settings name {self.named}, but this node joins no cluster: {self.obstacle}"

    @property
    def remedy(self) -> str:
        if self.obstacle:
            restart = "Correct [store], and restart enforcer-keeper and enforcerd"
            return f"{restart}. Or, if the other nodes have the same [store], run {CONFIRM}"
        return f"Correct [store] in enforcer.toml. If the change is meant, run {CONFIRM}"

    def for_journal(self) -> str:
        return f"{self}. {self.remedy}"


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """The settings section [cluster]."""

    view: ViewKind = _setting(  # noqa: RUF009, it is a field()
        ViewKind.NONE, "The cluster manager to consult in addition to the store: none or pacemaker", kind="view"
    )
    power_agents: tuple[str, ...] = _setting(
        (), "Further fence agents of Pacemaker that switch a node off, such as your own", kind="strings"
    )


@dataclass(frozen=True, slots=True)
class LvmSettings:
    """The settings section [lvm]."""

    programs: tuple[str, ...] = _setting(
        ("/usr/sbin/lvm", "/sbin/lvm"),
        "Programs that are trusted to write only metadata to a group's disks",
        kind="paths",
    )
    whole_groups: tuple[str, ...] = _setting(
        (), "Volume groups that only one node at a time may activate; * and ? are wildcards", kind="groups"
    )


@dataclass(frozen=True, slots=True)
class PathSettings:
    """The settings section [paths]."""

    state_dir: str = _setting("/var/lib/enforcer", "Directory for the state that must survive a reboot", kind="path")
    run_dir: str = _setting(
        "/run/enforcer",
        "Directory for sockets, locks and the FUSE mount through which the kernel asks the daemon",
        kind="path",
    )
    log_dir: str = _setting("/var/log/enforcer", "The audit log", kind="path")
    bpffs: str = _setting("/sys/fs/bpf/enforcer", "Pins of programs, links and maps", kind="path")
    policy_dirs: tuple[str, ...] = _setting(
        ("/usr/lib/enforcer/policy.d", "/etc/enforcer/policy.d"),
        "Directories of policy files; a later one hides files of the same name",
        kind="paths",
    )


@dataclass(frozen=True, slots=True)
class DaemonSettings:
    """The settings section [daemon]."""

    group: str = _setting("enforcer", "Group that may read status and leases from the control socket", kind="name")
    on_conflict: OnConflict = _setting(  # noqa: RUF009, it is a field()
        OnConflict.ALERT,
        "Only alert is accepted: a node raises an alarm if it uses a device that is leased to another",
        kind="conflict",
    )
    protect: bool = _setting(
        True, "Whether root is kept from killing the daemons or removing the gate by mistake", kind="boolean"
    )


@dataclass(frozen=True, slots=True)
class KeeperSettings:
    """The settings section [keeper]."""

    restart: tuple[str, ...] = _setting(
        ("systemctl", "restart", "enforcerd.service"),
        "Command that restarts a daemon which makes no progress",
        kind="strings",
    )
    progress_timeout_s: float = _setting(
        5.0,
        "How long a probe may take before the daemon counts as hung",
        key="progress_timeout",
        kind="duration",
    )


@dataclass(frozen=True, slots=True)
class FindingSettings:
    """The settings section [findings]."""

    accept: tuple[str, ...] = _setting(
        (),
        "Findings that need no attention here, each as CODE or CODE:SUBJECT; * and ? are wildcards in a subject",
        kind="codes",
    )


@dataclass(frozen=True, slots=True)
class Settings:
    """All sections. ``settings.store.ttl_s`` is in seconds, as every name that ends in ``_s``."""

    node: NodeSettings = field(default_factory=NodeSettings)
    store: StoreSettings = field(default_factory=StoreSettings)
    cluster: ClusterSettings = field(default_factory=ClusterSettings)
    paths: PathSettings = field(default_factory=PathSettings)
    daemon: DaemonSettings = field(default_factory=DaemonSettings)
    keeper: KeeperSettings = field(default_factory=KeeperSettings)
    lost: LostSettings = field(default_factory=LostSettings)
    fencing: FencingSettings = field(default_factory=FencingSettings)
    file: str = ""  # where they came from; empty for the defaults
    disks: DiskSettings = field(default_factory=DiskSettings)
    lvm: LvmSettings = field(default_factory=LvmSettings)
    warnings: tuple[Problem, ...] = field(default=(), compare=False)  # of keys in the file that have no effect
    findings: FindingSettings = field(default_factory=FindingSettings)
    change: ClusterChange | None = field(default=None, compare=False)  # the file names another cluster than these
    wanted: Settings | None = field(default=None, compare=False)  # if the terms of this boot hold some of them back

    def deadlines(self) -> Deadlines:
        """Return the deadlines of this node's session, with time for all that [lost] wants done."""
        store, tiers = self.store, self.lost.max_tiers
        if store.kind is not StoreKind.ETCD:  # no session, so nothing ends
            return store.deadlines()
        return dataclasses.replace(store.deadlines(), cut_s=tiers.cut_s, watchdog_s=tiers.watchdog_s)

    def as_dict(self) -> dict[str, dict[str, object]]:
        """Return the settings for JSON: section -> key -> value as it would be written in the file."""
        result: dict[str, dict[str, object]] = {}
        for setting in SETTINGS:
            value = getattr(getattr(self, setting.section), setting.attribute)
            result.setdefault(setting.section, {})[setting.key] = _file_value(setting.kind, value)
        return {**result, "disks": self.disks.as_dict()} if self.disks.names else result


@dataclass(frozen=True, slots=True)
class Setting:
    """The description of one setting: section, key, kind, default and help."""

    section: str
    key: str
    attribute: str
    kind: str
    default: object  # as it would stand in the file
    help: str


def _file_value(kind: str, value: object) -> object:
    if kind in ("duration", "budget") and isinstance(value, float):
        return show_duration(value)
    return list(value) if isinstance(value, tuple) else value


SECTIONS: dict[str, type] = {
    "node": NodeSettings,
    "store": StoreSettings,
    "cluster": ClusterSettings,
    "lvm": LvmSettings,
    "paths": PathSettings,
    "daemon": DaemonSettings,
    "keeper": KeeperSettings,
    "findings": FindingSettings,
    "lost": LostSettings,
    "fencing": FencingSettings,
    "disks": DiskSettings,
}
EXAMPLES = {  # for the listing, of sections whose keys are names
    "disks": (
        "Names for disks whose hardware has none that all nodes know, or that you like better. The same on every node.",
        'oradata = "fs-uuid:3f0c8a52-6a3e-4c1b-9d54-0e6f1f7a2b90"',
    ),
}
SETTINGS: tuple[Setting, ...] = tuple(
    Setting(
        section,
        item.metadata["key"] or item.name,
        item.name,
        item.metadata["kind"],
        _file_value(item.metadata["kind"], item.default),
        item.metadata["help"],
    )
    for section, owner in SECTIONS.items()
    for item in dataclasses.fields(owner)
    if item.metadata
)


def listing() -> str:
    """Return every setting with its default, as a configuration file that changes nothing."""
    import json  # JSON strings and lists of them are TOML as well

    lines: list[str] = []
    for section in SECTIONS:
        lines += ["", f"[{section}]"]
        for setting in SETTINGS:
            if setting.section == section:
                lines += [f"# {setting.help}.", f"# {setting.key} = {json.dumps(setting.default)}"]
        lines += [f"# {line}" for line in EXAMPLES.get(section, ())]
    return "\n".join(lines).lstrip() + "\n"
