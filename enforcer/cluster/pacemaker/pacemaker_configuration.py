# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the devices that Pacemaker's resources use, in the configuration that ``cibadmin`` prints.

A parameter may stand in the resource, in its template, or in a group, clone or bundle around it. A set of parameters,
or a single one, may be a reference to one elsewhere. Sets with a higher score come first, and the first value counts
(get_rsc_attributes and unpack_template in lib/pengine/complex.c of Pacemaker, populate_hash in rules.c there). Whether
a rule lets its set count may change at any time. So every value that may come to count is read.

The form is that of Pacemaker's own schemas (xml/resources-3.*.rng and nvset-3.*.rng there).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from enforcer.cluster.pacemaker.pacemaker_agents import devices_used
from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput, child, parse, required_attribute

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

STORED = "var/lib/pacemaker/cib/cib.xml"
_SETS = "instance_attributes"
_MAPS = ("/dev/mapper/", "/dev/disk/by-id/dm-name-")
_INFINITY = 1_000_000  # as Pacemaker has it


@dataclass(frozen=True, slots=True)
class ManagedResource:
    """A resource that uses block devices, as it is configured."""

    id: str
    devices: tuple[str, ...]  # paths; of all sets of parameters that may come to count
    volume_groups: tuple[str, ...] = ()
    shareable: bool = False  # its clones may be active together
    volumes: tuple[str, ...] = ()  # "group/volume", if it uses nothing else of its groups
    consumed: tuple[str, ...] = field(default=(), compare=False)  # these three are those of ``AgentDevices``
    locked: bool = field(default=False, compare=False)
    kernel_opens: bool = field(default=False, compare=False)
    agent: str = field(default="", compare=False)
    cloned: bool = field(default=False, compare=False)

    @property
    def is_pool(self) -> bool:
        """True for an md array or a ZFS pool, whose members the CIB does not name."""
        return self.agent in ("Raid1", "mdraid", "ZFS")

    def creates(self, path: str) -> bool:
        """Return True if the device exists only while this resource is active."""
        if self.agent in ("Raid1", "mdraid", "crypt"):
            return path in self.devices and path not in self.consumed
        maps = (f"{place}{name.replace('-', '--')}-" for name in self.volume_groups for place in _MAPS)
        return path.startswith((*maps, *(f"/dev/{name}/" for name in self.volume_groups)))

    @property
    def moves_by_volume(self) -> bool:
        """True if lvmlockd lets several nodes have volumes of its group at a time."""
        return self.locked and (self.shareable or bool(self.volumes))


@dataclass(frozen=True, slots=True)
class CibConfiguration:
    """The devices and the fencing options in the CIB."""

    managed: tuple[ManagedResource, ...]
    startup_fencing: bool = True  # nodes that were never seen count as unclean
    cluster: str = ""  # its name, if it has just one


def read_configuration(text: bytes) -> CibConfiguration:
    """Parse the output of ``cibadmin --query --scope configuration``. Raises UnreadableOutput."""
    root = parse(text, "cibadmin")
    if root.tag != "configuration":
        raise UnreadableOutput("cibadmin gave something other than the configuration")
    return _parse_configuration(root)


def read_stored(root: Path) -> tuple[ManagedResource, ...] | None:
    """Read the resources from Pacemaker's own copy on this node, which is there while it does not run."""
    try:
        return _parse_configuration(child(parse((root / STORED).read_bytes(), STORED), "configuration")).managed
    except (OSError, UnreadableOutput):
        return None


def _parse_configuration(root: Element) -> CibConfiguration:
    resources = child(root, "resources")
    reader = _CibReader(root)
    primitives = (found for found in _primitives(resources, ()) if not reader.is_fence_device(found[0]))
    found = (reader.managed(primitive, around) for primitive, around in primitives)
    startup = all(value.lower() in ("true", "yes", "y", "on", "1") for value in reader.option("startup-fencing"))
    names = reader.option("cluster-name")
    cluster = names.pop() if len(names) == 1 else ""
    return CibConfiguration(tuple(each for each in found if each.devices or each.volume_groups), startup, cluster)


def _primitives(parent: Element, around: tuple[Element, ...]) -> Iterator[tuple[Element, tuple[Element, ...]]]:
    """Yield every resource with the elements around it, the nearest first."""
    for each in parent:
        if each.tag == "primitive":
            yield each, around
        elif each.tag != "template":  # a group, a clone, a bundle: each hands its parameters down
            yield from _primitives(each, (each, *around))


class _Parameter(NamedTuple):
    """One parameter of one set."""

    name: str
    value: str
    always: bool  # no rule can take it out of account


class _CibReader:
    """Reads parameters from the CIB, and resolves its references."""

    def __init__(self, root: Element) -> None:
        self._named = {(each.tag, each.get("id")): each for each in root.iter() if each.get("id")}
        self._options = root.findall("crm_config")

    def option(self, name: str) -> set[str]:
        """Return every value that a cluster option has in any set, whichever of them counts now."""
        return {pair.value for each in self._options for pair in self._pairs(each) if pair.name == name}

    def is_fence_device(self, primitive: Element) -> bool:
        """Return True for a fence device.

        What it names is the disk through which it fences, and other resources use that.
        """
        return any(each.get("class") == "stonith" for each in self._with_template(primitive))

    def _with_template(self, primitive: Element) -> tuple[Element, ...]:
        """Return the resource, and its template if it has one."""
        template = self._named.get(("template", primitive.get("template")))
        return (primitive,) if template is None else (primitive, template)

    def managed(self, primitive: Element, around: tuple[Element, ...]) -> ManagedResource:
        own = self._with_template(primitive)
        agent = next((each.get("type") for each in own if each.get("type")), None) or ""
        found = devices_used(agent, self._values(own, around))
        cloned = any(each.tag == "clone" for each in around)
        return ManagedResource(required_attribute(primitive, "id"), agent=agent, cloned=cloned, **asdict(found))

    def _values(self, own: tuple[Element, ...], around: tuple[Element, ...]) -> dict[str, set[str]]:
        """Return every value that each parameter may come to have.

        One that always counts hides those that come after it.
        """
        values: dict[str, set[str]] = {}
        hidden = set[str]()
        for _, equals in itertools.groupby(self._sets(own, around), key=lambda found: found[0]):
            pairs = [pair for _, attributes in equals for pair in self._pairs(attributes)]
            taken_back = {pair.name for pair in pairs if pair.value.lower() == "#default"}
            hidden -= taken_back
            for pair in pairs:
                if pair.name not in hidden and pair.value.lower() != "#default":
                    values.setdefault(pair.name, set()).add(pair.value)
            hidden |= {pair.name for pair in pairs if pair.always} - taken_back
        for operation in (each for owner in own for each in self._operations(owner)):
            for attributes in operation.findall(_SETS):
                for pair in self._pairs(self._resolve(attributes)):
                    values.setdefault(pair.name, set()).add(pair.value)
        return values

    def _sets(
        self, own: tuple[Element, ...], around: tuple[Element, ...]
    ) -> Iterator[tuple[tuple[int, int, int], Element]]:
        """Return the sets of parameters in order of precedence, each with its rank.

        Of equals, any may be first.
        """
        found = []
        for distance, owners in enumerate((own, *((each,) for each in around))):
            for index, owner in enumerate(owners):
                for attributes in map(self._resolve, owner.findall(_SETS)):
                    found.append(((distance, -(_score(attributes) or 0), index), attributes))
        return iter(sorted(found, key=lambda each: each[0]))

    def _operations(self, owner: Element) -> Iterator[Element]:
        for operations in map(self._resolve, owner.findall("operations")):
            yield from operations.findall("op")

    def _pairs(self, attributes: Element) -> Iterator[_Parameter]:
        """Yield the parameters of a set.

        A reference to a parameter may give it another name. Not every release heeds that, so it has both.
        """
        always = attributes.find("rule") is None and _score(attributes) is not None
        for pair in attributes.iter("nvpair"):
            target = self._resolve(pair)
            value = pair.get("value", target.get("value"))
            names = {name for name in (pair.get("name"), target.get("name")) if name}
            if value is not None:
                yield from (_Parameter(name, value, always and len(names) == 1) for name in names)

    def _resolve(self, element: Element) -> Element:
        """Return the element that this one refers to, or itself."""
        return self._named.get((element.tag, element.get("id-ref")), element)


def _score(attributes: Element) -> int | None:
    """Return the score of a set; None if it cannot be parsed."""
    text = attributes.get("score") or "0"
    if text.lstrip("+-") == "INFINITY":
        return -_INFINITY if text.startswith("-") else _INFINITY
    try:
        return max(-_INFINITY, min(_INFINITY, int(text)))
    except ValueError:
        return None
