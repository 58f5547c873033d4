# SPDX-License-Identifier: GPL-2.0-or-later
"""The facts that nodes publish about their disks, beside the names of the LUNs.

A node publishes a list of LUN names. Nodes of the first version take every entry for a name, and look up their own
disks in the list. A lease store keeps the list as it is, and so does an external program that is one. So everything
else stands in that list too, in entries that no disk is ever called. Every version can read the list, whichever wrote
it.

================================  ====================================================================================
entry                             means
================================  ====================================================================================
``about-names:2``                 this node names disks as this version does; without the entry it is an older one
``about-version:VERSION``         the version of its daemon; without the entry it is 0.1.0
``about-former:NAME``             the entry NAME is only there for nodes that may know a disk of this node by it
``about-disk:BYTES:MODEL:LUN``    size and model of a LUN; the model may be empty
``about-old-map:GROUP/VOLUME``    its map of this logical volume is older than the group
``about-disk:kept:LEASE WHY``     it keeps the lease TOKEN:RESOURCE although it sees no use of it
``about-disk:initiator:NAME``     storage knows it by this name; only if it reserves LUNs
``about-disk:host:NAME``          its host name, unless that is the node's name
``about-disk:system-id:ID``       its LVM system ID, unless that is the node's name
``about-disk:manager:BOOT:NAME/CLUSTER``  the name that the cluster manager gives that boot (``manager_names.py``)
``about-disk:unleased:LUN``       it may use this guarded LUN without a lease, any for ``*``, none for ``-``
``about-disk:use:KIND:RESOURCE``  it can write there without a lease; KIND is ``system`` for its own system, or ``data``
``about-disk:claims:RUNS``        the listed LUNs that it may use without a lease (``disk_claims.py``), from 0.7.0 on
``about-disk:content:FIELDS``     the UUIDs and the content of a disk (``disk_content.py``), from 0.7.0 on
``about-disk:home:KEY:RANK``      it has used that held stack, and the highest rank did last (``daemon/homes/ranks.py``)
``about-disk:home:all``           it names every held stack that it has used last, from 0.7.0 on
``about-disk:left``               it has left this cluster by ``enforcer store confirm``
``about-disk:moved``              beside ``left``, from 0.6.0 on: no other node may get a new lease on its LUNs here
``about-disk:state:JSON``         the state of its gate, and its findings (``node_state.py``)
``about-disk:joined:NUMBER``      on sanlock, the generation of its host in which it has written that state
``about-disk:retired:WHO``        that session of that node is retired; only where the store cannot forget it
================================  ====================================================================================

A node with very many LUNs describes only some of them: the records of all nodes must fit into a megabyte, which is the
size of sanlock's area and of a message to an external program.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from enforcer.model.disks import disk_claims
from enforcer.model.disks.disk_claims import ClaimKind
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Holder
from enforcer.model.versions import is_too_old

NAMING = 2  # goes up whenever a disk may get another name than before
MAX_BYTES = 8192  # of descriptions, from one node
RESERVED_USES_BYTES = 4096  # so much of that space goes to uses without a lease first
MAX_MODEL_CHARS = 40  # characters; NVMe has the longest
_NAMES, _FORMER, _DISK, _VERSION = "about-names:", "about-former:", "about-disk:", "about-version:"
_OLD_MAP, MAX_OLD_MAPS = "about-old-map:", 100
_KEPT = f"{_DISK}kept:"  # version 0.2.0 ignores it as a description without a size; another prefix would be a LUN
_INITIATOR, _RESERVES = f"{_DISK}initiator:", f"{_DISK}reserves"
_HOST, _SYSTEM_ID, _UNLEASED = f"{_DISK}host:", f"{_DISK}system-id:", f"{_DISK}unleased:"
ANY_LUN, _NO_LUN, _MAX_UNLEASED = "*", "-", 20
STATE = f"{_DISK}state:"
USE, LEFT = f"{_DISK}use:", f"{_DISK}left"
HOME = f"{_DISK}home:"
MANAGER_NAME = f"{_DISK}manager:"
CLAIMS = f"{_DISK}claims:"
MOVED = f"{_DISK}moved"
JOINED = f"{_DISK}joined:"
MAX_KEPT, MAX_REASON_CHARS = 20, 200
FIRST_VERSION = "0.1.0"
_MAX_DIGITS, _MAX_VERSION_CHARS = 20, 64


@dataclass(frozen=True, slots=True)
class DiskFacts:
    """Size and model, by which people distinguish disks."""

    size_bytes: int
    model: str = ""  # in the alphabet of LUN names, without a colon; "" if it is not known


class UnleasedUse(NamedTuple):
    """A disk that a node can write to without a lease. ``system``: the node's own system lives there."""

    resource: ResourceId
    system: bool

    def entry(self) -> str:
        return f"{USE}{'system' if self.system else 'data'}:{self.resource}"


def uses_in(entries: Iterable[str]) -> frozenset[UnleasedUse]:
    """Read only the uses without a lease."""
    parts = [entry.removeprefix(USE).partition(":") for entry in entries if entry.startswith(USE)]
    return frozenset([UnleasedUse(ResourceId.parse(name), kind == "system") for kind, _, name in parts if name])


def too_old_version(entries: Collection[str]) -> str:
    """Return the version of the node that has published these entries if it is from before 0.6.0, or else ""."""
    version = next((entry.removeprefix(_VERSION) for entry in entries if entry.startswith(_VERSION)), "")
    if entries and not any(entry.startswith((_NAMES, _VERSION, _DISK)) for entry in entries):
        version = FIRST_VERSION  # it lists only names
    return version[:_MAX_VERSION_CHARS] if is_too_old(version) else ""


def has_boot_claims(entries: Iterable[str]) -> bool:
    """Return True if a fencing would end one of the claims on LUNs."""
    return any(ClaimKind.OF_BOOT in entry.removeprefix(CLAIMS) for entry in entries if entry.startswith(CLAIMS))


def claims_in(entries: Collection[str]) -> frozenset[str]:
    """Read only the claimed LUNs. Most records have none, and are not parsed."""
    runs = next((entry.removeprefix(CLAIMS) for entry in entries if entry.startswith(CLAIMS)), "")
    return frozenset(read(entries).claims or () if any(kind in runs for kind in ClaimKind) else ())


@dataclass(frozen=True, slots=True)
class PublishedFacts:
    """The facts that one node has published."""

    luns: frozenset[str]  # for an older node: all names that it may use
    former: frozenset[str] = frozenset()  # by which other nodes may know disks of this one
    disks: Mapping[str, DiskFacts] = field(default_factory=dict)  # LUN -> what is known of it
    naming: int = NAMING  # 1: the first version, which does not say
    version: str = ""  # of its daemon, if it says
    old_maps: frozenset[str] = field(default=frozenset(), compare=False)  # only for people
    kept: Mapping[str, str] = field(default_factory=dict, compare=False)  # the same: TOKEN:RESOURCE -> why
    initiators: frozenset[str] = frozenset()
    reserves: bool = False  # it keeps rosters, and its settings name LUNs to reserve
    state: str = field(default="", compare=False)  # it changes no guard
    host: str = ""
    system_id: str = ""
    unleased: frozenset[str] | None = None  # None: it does not say, as before 0.5.0
    uses: frozenset[UnleasedUse] = frozenset()
    homes: frozenset[str] = frozenset()  # whole entries, which ``read`` leaves out
    claims: Mapping[str, ClaimKind] | None = None  # None: it does not say
    contents: frozenset[str] = frozenset()  # whole entries too
    manager_name: str = ""  # a whole entry too

    @property
    def has_older_naming(self) -> bool:
        """True if the node may know a disk of ours by another name than we do."""
        return self.naming < NAMING

    def entries(self) -> frozenset[str]:
        """Return the list to publish."""
        former = self.former - self.luns
        extra = [f"{_NAMES}{self.naming}", *(f"{_FORMER}{name}" for name in former)]
        extra += [f"{_VERSION}{self.version}"] if self.version else []
        extra += [_OLD_MAP + name for name in sorted(self.old_maps)[:MAX_OLD_MAPS]]
        extra += [f"{_KEPT}{lease} {_one_line(why)}" for lease, why in sorted(self.kept.items())[:MAX_KEPT]]
        extra += [_INITIATOR + name for name in self.initiators] + [_RESERVES] * self.reserves
        extra += [prefix + name for prefix, name in ((_HOST, self.host), (_SYSTEM_ID, self.system_id)) if name]
        if self.unleased is not None:
            unleased = self.unleased if len(self.unleased) <= _MAX_UNLEASED else [ANY_LUN]
            extra += [_UNLEASED + lun for lun in unleased or [_NO_LUN]]
        extra += [] if self.claims is None else [CLAIMS + disk_claims.write(self.claims, self.luns)]
        extra += [self.manager_name] if self.manager_name else []
        extra += [STATE + self.state] if self.state else []
        uses = [use.entry() for use in self.uses]
        space = MAX_BYTES - min(sum(map(len, uses)), RESERVED_USES_BYTES) - sum(map(len, self.contents))
        return frozenset((*self.luns, *former, *extra, *uses, *self.homes, *self.contents, *self._descriptions(space)))

    def _descriptions(self, left: int) -> Iterable[str]:
        for lun, disk in sorted(self.disks.items()):
            if disk == DiskFacts(0):
                continue
            entry = f"{_DISK}{disk.size_bytes}:{disk.model}:{lun}"
            left -= len(entry)
            if left < 0:
                return
            yield entry


def retired_entry(holder: Holder) -> str:
    """Return the entry that marks a node as retired."""
    return f"{_DISK}retired:{holder.session}:{holder.boot_id}:{holder.node}"


def _one_line(why: str) -> str:
    return "".join(char if char.isprintable() else " " for char in why[:MAX_REASON_CHARS])


def read(entries: Collection[str]) -> PublishedFacts:
    """Parse what a node of any version has published. An entry that cannot be read is ignored."""
    naming, former, disks = 1, set[str](), dict[str, DiskFacts]()
    names = {entry for entry in entries if not entry.startswith((_NAMES, _FORMER, _DISK, _VERSION, _OLD_MAP))}
    kept = dict(entry.removeprefix(_KEPT).partition(" ")[::2] for entry in entries if entry.startswith(_KEPT))
    old = frozenset(entry.removeprefix(_OLD_MAP) for entry in entries if entry.startswith(_OLD_MAP))
    initiators = frozenset(entry.removeprefix(_INITIATOR) for entry in entries if entry.startswith(_INITIATOR))
    version = next((entry.removeprefix(_VERSION) for entry in entries if entry.startswith(_VERSION)), "")
    for entry in entries:
        value = entry.partition(":")[2]
        if entry.startswith(_NAMES) and value.isdecimal() and len(value) <= _MAX_DIGITS:
            naming = int(value)
        elif entry.startswith(_FORMER):
            former.add(value)
        elif entry.startswith(_DISK) and entry.count(":") >= 3:
            size, model, lun = value.split(":", 2)
            if size.isdecimal() and len(size) <= _MAX_DIGITS:
                disks[lun] = DiskFacts(int(size), model)
    luns, reserves = frozenset(names - former), _RESERVES in entries
    state = next((entry.removeprefix(STATE) for entry in entries if entry.startswith(STATE)), "")
    host = next((entry.removeprefix(_HOST) for entry in entries if entry.startswith(_HOST)), "")
    system_id = next((entry.removeprefix(_SYSTEM_ID) for entry in entries if entry.startswith(_SYSTEM_ID)), "")
    unleased = frozenset(entry.removeprefix(_UNLEASED) for entry in entries if entry.startswith(_UNLEASED))
    claims = next((entry.removeprefix(CLAIMS) for entry in entries if entry.startswith(CLAIMS)), None)
    return PublishedFacts(
        luns,
        frozenset(former),
        disks,
        naming,
        version[:_MAX_VERSION_CHARS],
        old,
        kept,
        initiators,
        reserves,
        state,
        host,
        system_id,
        unleased - {_NO_LUN} if unleased else None,
        uses_in(entries),
        claims=None if claims is None else disk_claims.read(claims, luns),
    )
