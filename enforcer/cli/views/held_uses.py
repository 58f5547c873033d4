# SPDX-License-Identifier: GPL-2.0-or-later
"""Group the leases in the answer of ``who`` into uses, and name each as an administrator does."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from enforcer.audit.read.view import parse_time
from enforcer.cli.views.disk_names import DiskNames, visible_volume
from enforcer.cli.views.leased_pools import pools_of
from enforcer.cli.views.liveness import liveness
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Mode, ResourceId, ResourceSet, UseKind
from enforcer.model.disks.volumes import is_change, is_volume
from enforcer.model.lease import CLAIM, POD, SET, UNREADABLE
from enforcer.model.lease_names import is_name, name_of
from enforcer.util.escape import PATH_LIMIT, for_terminal
from enforcer.util.json_fields import mapping, mappings, number, text

Answer = Mapping[str, object]
STATES: Final = ("conflict", "damaged", "stranded", "evictable", "expired", "fenced", "rebooted", "held")  # worst first
_MOUNTED: Final = "mounted at "
_STATE_WORDS: Final = {"live": "held", "preemptible": "evictable"}
_MODE_WORDS: Final = {Mode.CW.value: "shared", Mode.PR.value: "read-only"}


@dataclass(frozen=True, slots=True)
class HeldUse:
    """What one holder has taken together. All texts are escaped."""

    name: str
    node: str
    state: str  # one of STATES, or a word of a later version
    purpose: str
    since: datetime | None
    leases: tuple[Answer, ...]
    qualifier: str = ""  # tells it from another thing of the same name

    @property
    def label(self) -> str:
        return f"{self.name} ({self.qualifier})" if self.qualifier else self.name

    @property
    def resources(self) -> list[ResourceId]:
        return sorted(map(_resource, self.leases))


def held_uses(who: Answer) -> list[HeldUse]:
    """List the uses of all nodes. Those that need attention come first."""
    names = DiskNames(who)
    conflicts = ResourceSet(map(_resource, mappings(who, "conflicts")))
    uses = [_describe(group, names, conflicts) for group in _group(mappings(who, "leases"), names)]
    return sorted(_qualified(uses), key=lambda use: (_urgency(use.state), use.label, use.node))


def _urgency(state: str) -> int:
    return STATES.index(state) if state in STATES else 0


def _resource(lease: Answer) -> ResourceId:
    return ResourceId.parse(text(lease, "resource", PATH_LIMIT))


def _group(leases: Sequence[Answer], names: DiskNames) -> list[list[Answer]]:
    """Group the leases of one boot that have a key in common, directly or through others."""
    leaders = list(range(len(leases)))

    def leader(at: int) -> int:
        while leaders[at] != at:
            leaders[at] = leaders[leaders[at]]
            at = leaders[at]
        return at

    first: dict[Hashable, int] = {}
    for at, lease in enumerate(leases):
        holder = mapping(lease, "holder")
        boot = text(holder, "node"), text(holder, "boot_id")
        for key in _keys(lease, names):
            leaders[leader(at)] = leader(first.setdefault((boot, key), at))
    groups = defaultdict[int, list[Answer]](list)
    for at, lease in enumerate(leases):
        groups[leader(at)].append(lease)
    return [*groups.values()]


def _keys(lease: Answer, names: DiskNames) -> Iterator[Hashable]:
    """Yield what a lease has in common with the others of its use."""
    resource, facts = _resource(lease), mapping(lease, "facts")
    volume, target = text(facts, "volume"), text(facts, "target", PATH_LIMIT)
    if is_change(resource):
        yield "change", names.of(resource)
        return
    yield "name", names.preferred(resource)
    yield from pools_of(lease)  # members are leased one by one
    if is_volume(resource):
        yield "uuid", resource.path[-1]
    if named := visible_volume(volume) or names.volume(resource):
        yield "volume", named
    if target and text(facts, "fstype") == "btrfs" and not pools_of(lease):  # containers may have the same target
        yield "btrfs", target
    # Uses share their token if they were granted in one step, or put into a rebuilt store. So it only counts where the
    # facts tell them apart.
    if target or text(facts, "use").startswith(_MOUNTED) or text(facts, "kind") == UseKind.DM_LOAD:
        yield number(lease, "token"), volume, target, text(facts, SET), text(facts, "use"), liveness(lease)


def _describe(leases: Sequence[Answer], names: DiskNames, conflicts: ResourceSet) -> HeldUse:
    facts = {key: fact for lease in reversed(leases) for key, fact in mapping(lease, "facts").items() if fact}
    name, kind = _name(leases, facts, names)
    modes = {text(lease, "mode") for lease in leases}
    heir = next(filter(None, (text(mapping(lease, "handover"), "node") for lease in leases)), "")
    node = text(mapping(leases[0], "holder"), "node")
    notes = (
        _purpose(facts) or kind,
        kind,
        _MODE_WORDS.get(modes.pop(), "") if len(modes) == 1 else "",
        heir and ("arriving" if heir == node else "being handed over"),
    )
    return HeldUse(
        name,
        node,
        min((_state(lease, conflicts) for lease in leases), key=_urgency),
        ", ".join(dict.fromkeys(filter(None, notes))),
        min(filter(None, (parse_time(text(lease, "since")) for lease in leases)), default=None),
        tuple(leases),
    )


def _name(leases: Sequence[Answer], facts: Answer, names: DiskNames) -> tuple[str, str]:
    """Return the name of a use, and what kind of thing it is where the name does not show that."""
    resources = sorted(map(_resource, leases))
    if is_change(resources[0]):
        return names.of(resources[0]), "changing the group"
    if (given := name_of(resources[0])) is not None:
        return for_terminal(given), "named lease"
    if claim := text(facts, CLAIM):
        return claim, ""
    pools = sorted(pool for lease in leases for pool in pools_of(lease))
    disks = [each for each in resources if not is_pool(each.lun)] or resources
    if pool := next((each for each in pools if each.name or is_pool(disks[0].lun)), None):
        return for_terminal(pool.name or pool.id), pool.kind_name
    kind = pools[0].kind_name if pools else ""
    if volume := visible_volume(text(facts, "volume")) or next(filter(None, map(names.volume, resources)), ""):
        return volume, kind
    first, *others = dict.fromkeys(map(names.of, disks))
    return first, f"{kind and f'{kind} on '}{1 + len(others)} disks" if others else kind


def _purpose(facts: Answer) -> str:
    if pod := text(facts, POD):
        return f"pod {pod}"  # its mount point is a long path of the kubelet
    if target := text(facts, "target", PATH_LIMIT):
        return target
    if found := text(facts, "use", PATH_LIMIT):  # it began before its lease
        return found.removeprefix(_MOUNTED)
    if text(facts, "kind") == UseKind.SWAP:
        return "swap"
    if text(facts, "kind") == UseKind.MOUNT:
        return f"{text(facts, 'fstype')} mount".lstrip()
    return text(facts, "comm")


def _state(lease: Answer, conflicts: ResourceSet) -> str:
    if conflicts.overlaps(_resource(lease)):
        return "conflict"
    if text(mapping(lease, "holder"), "boot_id") == UNREADABLE:
        return "damaged"
    return _STATE_WORDS.get(liveness(lease), liveness(lease))


def _qualified(uses: Sequence[HeldUse]) -> Iterator[HeldUse]:
    """Tell different things of one name apart: by their disks, or else by their leases."""

    def identity(use: HeldUse) -> ResourceId:
        return min(use.resources, key=lambda each: is_name(each.lun))

    things = defaultdict[str, set[ResourceId]](set)
    for use in uses:
        things[use.name].add(identity(use))
    disks_differ = {name: len({each.lun for each in found}) == len(found) for name, found in things.items()}
    for use in uses:
        if len(things[use.name]) == 1:
            yield use
        else:
            yield replace(use, qualifier=identity(use).lun if disks_differ[use.name] else str(identity(use)))
