# SPDX-License-Identifier: GPL-2.0-or-later
"""Has Pacemaker stop its own resources, or run them on another node.

What will come of it says Pacemaker itself: the very commands are first tried on a copy of its configuration and state
(CIB), and ``crm_simulate`` says what the cluster would do (xml/api/crm_simulate-*.rng in Pacemaker's tree).
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path
from xml.etree.ElementTree import Element
from xml.sax.saxutils import quoteattr

from enforcer.cluster.pacemaker.pacemaker_xml import Unreadable, child, parse, word
from enforcer.umount.guests import Guest
from enforcer.umount.plan import Command, Resource, Step, Stop
from enforcer.umount.users import managers
from enforcer.umount.users.owners import Kind
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

_WITHIN_S = 30.0  # for each question; a plan may take longer than a mere look


class Pacemaker:
    """The cluster as it is now."""

    def __init__(self) -> None:
        """Raises EnforcerError."""
        self._name = _output(("crm_node", "--name")).decode("utf-8", "surrogateescape").strip()
        self._cib = _output(("cibadmin", "--query"))
        self._now = _simulated(self._cib, ())
        self.all = tuple(_resources(self._now, "cluster_status"))
        self.here = tuple(each for each in self.all if self._name in each.nodes)

    def directory(self, resource: Resource) -> str:
        """Where a resource mounts its filesystem. Raises EnforcerError."""
        return self._parameter(resource, "directory")

    def running(self, guest: Guest) -> Resource | None:
        """The resource that is this guest, found as its agent finds it (resource-agents). Raises EnforcerError."""
        for each in self.here:
            agent = each.agent.rpartition(":")[2]
            if guest.kind is Kind.VIRTUAL_MACHINE and agent == "VirtualDomain" and self._domain(each) == guest.name:
                return each
            if guest.kind is Kind.CONTAINER and agent == "podman":
                name = self._parameter(each, "name") if self._may_have(each, "name") else ""
                if guest.name in ({name} if name else self._instances(each)):
                    return each
        return None

    def _instances(self, resource: Resource) -> set[str]:
        """The default names of its containers. Only those of a globally unique clone have a number."""
        ids = (each.get("id", "") for each in self._now.iterfind("cluster_status/resources//resource"))
        return {each.replace(":", "-") for each in ids if each.partition(":")[0] == resource.id}

    def _configured(self, resource: Resource) -> str:
        """The id that commands take. The container of a bundle has no entry of its own in the configuration."""
        for bundle in self._now.iterfind("cluster_status/resources/bundle"):
            if any(each.get("id") == resource.id for each in bundle.iter("resource")):
                return bundle.get("id", resource.id)
        return resource.id

    def _domain(self, resource: Resource) -> str:
        """Raises EnforcerError."""
        file = self._parameter(resource, "config")
        try:
            return child(parse(Path(file).read_bytes(), "VirtualDomain"), "name").text or ""
        except (OSError, Unreadable):
            what = f"{for_terminal(file)} does not report which machine cluster resource {for_terminal(resource.id)} is"
            raise EnforcerError(what) from None

    def _may_have(self, resource: Resource, name: str) -> bool:
        """False if nothing sets the parameter: then some versions of crm_resource fail, and others print nothing."""
        for top in parse(self._cib, "cibadmin").iterfind("configuration/resources/*"):
            for found in (each for each in top.iter("primitive") if each.get("id") == resource.id):
                around = [each for each in top.iter() if found in each.iter("primitive")]
                pairs = [
                    pair for each in around for part in each.iterfind("instance_attributes") for pair in part.iter()
                ]
                return "template" in found.attrib or any(p.get("name") == name or p.get("id-ref") for p in pairs)
        return False  # the container of a bundle

    def _parameter(self, resource: Resource, name: str) -> str:
        with _copy(self._cib) as copy:
            said = _output(("crm_resource", f"--resource={resource.id}", f"--get-parameter={name}"), CIB_file=copy)
        return said.decode("utf-8", "surrogateescape").removesuffix("\n")

    def stop_in_turn(
        self, users: Collection[Resource], mounts: Collection[Resource], within_s: float, *, migrate: bool
    ) -> Stop:
        """Users that no constraint takes along are gone before the mounts stop, and start again after them.

        Else the agent of the filesystem would kill them. Raises EnforcerError.
        """
        stop = self.stop(mounts, within_s, migrate=migrate)
        more = [each for each in users if each not in stop.left]
        if not more:
            return stop
        first = self.stop(more, within_s, migrate=migrate)
        if not mounts:
            return first
        both = self.stop([*more, *mounts], within_s, migrate=migrate)
        *changes, wait = first.steps
        # A mount that leaves with them cannot end while a caller of umount(2) waits.
        wait = replace(wait, affects=(), waits=not first.left.isdisjoint(mounts))
        return replace(both, steps=(*changes, wait, *both.steps[len(changes) :]))

    def stop(self, resources: Collection[Resource], within_s: float, *, migrate: bool) -> Stop:
        """Raises EnforcerError if Pacemaker would not do it, or would stop something on another node."""
        if not resources:
            return Stop()
        ids = dict.fromkeys(map(self._configured, resources))
        changes = [self._banned(each) if migrate else self._stopped(each) for each in ids]
        result = _simulated(self._cib, [step.command for step in changes])
        after = {each.id: each.nodes for each in _resources(result, "revised_cluster_status")}
        left = frozenset(each for each in self.here if self._name not in after.get(each.id, ()))
        for each in resources:
            if each not in left:
                raise EnforcerError(f"cluster resource {for_terminal(each.id)} would stay here, says Pacemaker")
        for each in self.all:
            if elsewhere := each.nodes - {self._name} - after.get(each.id, frozenset()):
                name, where = for_terminal(each.id), for_terminal(", ".join(sorted(elsewhere)))
                hint = "" if migrate else "--migrate touches only this node"
                raise EnforcerError(f"Pacemaker would also stop {name} on {where}", hint=hint)
        _simulated(self._cib, [*(step.command for step in changes), *(step.undo[0] for step in changes)])
        wait: Command = ("crm_resource", "--wait", f"--timeout={within_s:.0f}")
        steps = [replace(step, within_s=within_s, undo=(*step.undo, wait)) for step in changes]
        return Stop((*steps, Step(wait, within_s + 5, tuple(_told(result)), waits=True)), left)

    def _stopped(self, resource: str) -> Step:
        change = ("crm_resource", f"--resource={resource}", "--meta")
        before = self._role(resource)
        undo = ("--set-parameter=target-role", f"--parameter-value={before}") if before else _NO_ROLE
        return Step((*change, "--set-parameter=target-role", "--parameter-value=Stopped"), 0, (), ((*change, *undo),))

    def _banned(self, resource: str) -> Step:
        """``--clear`` would also take away what somebody else has set with ``--move``."""
        name = f"cli-ban-{resource}-on-{self._name}"  # cli_resource_ban in tools/crm_resource_ban.c
        back = ("cibadmin", "--delete", "--scope=constraints", f"--xml-text=<rsc_location id={quoteattr(name)}/>")
        return Step(("crm_resource", f"--resource={resource}", "--ban", f"--node={self._name}"), 0, (), (back,))

    def _role(self, name: str) -> str:
        for resource in parse(self._cib, "cibadmin").iterfind("configuration/resources//*"):
            if resource.tag in ("primitive", "bundle") and resource.get("id") == name:
                pairs = resource.iterfind("meta_attributes/nvpair")
                return next((pair.get("value") or "" for pair in pairs if pair.get("name") == "target-role"), "")
        return ""


_NO_ROLE = ("--delete-parameter=target-role",)


class _copy:
    """A file with the CIB, which Pacemaker's tools take in the place of the cluster's (``CIB_file``)."""

    def __init__(self, cib: bytes) -> None:
        self._cib, self._place = cib, tempfile.TemporaryDirectory()

    def __enter__(self) -> str:
        copy = Path(self._place.name) / "cib.xml"
        copy.write_bytes(self._cib)
        return str(copy)

    def __exit__(self, *_: object) -> None:
        self._place.cleanup()


def _output(words: Command, **variables: str) -> bytes:
    """Raises EnforcerError."""
    return managers.output(words, _WITHIN_S, **variables)


def _simulated(cib: bytes, commands: Collection[Command]) -> Element:
    """What the cluster would do after these commands. Raises EnforcerError."""
    with _copy(cib) as copy:
        for command in commands:
            _output(command, CIB_file=copy)
        said = _output(("crm_simulate", f"--xml-file={copy}", "--simulate", "--output-as=xml"))
    try:
        return parse(said, "crm_simulate")
    except Unreadable as error:
        raise EnforcerError(str(error)) from None


def _resources(result: Element, status: str) -> Iterator[Resource]:
    """Of a clone, each instance is listed. Together they are one resource here."""
    found: dict[str, Resource] = {}
    try:
        for each in child(child(result, status), "resources").iter("resource"):
            name, nodes = word(each, "id").partition(":")[0], {node.get("name") or "" for node in each.iterfind("node")}
            before = found[name].nodes if name in found else frozenset()
            found[name] = Resource(name, word(each, "resource_agent"), before | nodes)
    except Unreadable as error:
        raise EnforcerError(str(error)) from None
    return iter(found.values())


def _told(result: Element) -> Iterator[str]:
    """Everything that the cluster would do, on all nodes."""
    for action in result.iterfind("actions/*"):
        what, name = action.get("action") or action.get("task") or action.tag, action.get("resource") or ""
        where = " to ".join(filter(None, (action.get("source") or action.get("node"), action.get("dest"))))
        yield for_terminal(f"Pacemaker: {what} {name} ({where})")
