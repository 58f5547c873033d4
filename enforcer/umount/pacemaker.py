# SPDX-License-Identifier: GPL-2.0-or-later
"""Has Pacemaker stop its own resources, or run them on another node.

Pacemaker itself predicts the result: the very commands are first tried on a copy of its configuration and state (CIB),
and ``crm_simulate`` shows what the cluster would do (xml/api/crm_simulate-*.rng in Pacemaker's tree).
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path
from xml.etree.ElementTree import Element
from xml.sax.saxutils import quoteattr

from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput, child, parse, required_attribute
from enforcer.umount.guests import Guest
from enforcer.umount.plan import ClusterResource, Command, ResourceStop, UmountStep
from enforcer.umount.users import managers
from enforcer.umount.users.owners import OwnerKind
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

_TIMEOUT_S = 30.0  # for each question; a plan may take longer than a mere read


class PacemakerPlanner:
    """Plans stops and moves of resources, from a snapshot of the cluster."""

    def __init__(self) -> None:
        """Read the cluster's configuration and state.

        Raises EnforcerError.
        """
        self._name = _output(("crm_node", "--name")).decode("utf-8", "surrogateescape").strip()
        self._cib = _output(("cibadmin", "--query"))
        self._now = _simulate(self._cib, ())
        self.all = tuple(_resources(self._now, "cluster_status"))
        self.here = tuple(each for each in self.all if self._name in each.nodes)

    def directory(self, resource: ClusterResource) -> str:
        """Return the directory at which a resource mounts its filesystem.

        Raises EnforcerError.
        """
        return self._parameter(resource, "directory")

    def resource_of(self, guest: Guest) -> ClusterResource | None:
        """The resource that is this guest, found as its agent finds it (resource-agents). Raises EnforcerError."""
        for each in self.here:
            agent = each.agent.rpartition(":")[2]
            if (
                guest.kind is OwnerKind.VIRTUAL_MACHINE
                and agent == "VirtualDomain"
                and self._domain(each) == guest.name
            ):
                return each
            if guest.kind is OwnerKind.CONTAINER and agent == "podman":
                name = self._parameter(each, "name") if self._may_have(each, "name") else ""
                if guest.name in ({name} if name else self._instances(each)):
                    return each
        return None

    def _instances(self, resource: ClusterResource) -> set[str]:
        """The default names of its containers. Only those of a globally unique clone have a number."""
        ids = (each.get("id", "") for each in self._now.iterfind("cluster_status/resources//resource"))
        return {each.replace(":", "-") for each in ids if each.partition(":")[0] == resource.id}

    def _configured_id(self, resource: ClusterResource) -> str:
        """The id that commands take. The container of a bundle has no entry of its own in the configuration."""
        for bundle in self._now.iterfind("cluster_status/resources/bundle"):
            if any(each.get("id") == resource.id for each in bundle.iter("resource")):
                return bundle.get("id", resource.id)
        return resource.id

    def _domain(self, resource: ClusterResource) -> str:
        """Return the name of a resource's libvirt domain.

        Raises EnforcerError.
        """
        file = self._parameter(resource, "config")
        try:
            return child(parse(Path(file).read_bytes(), "VirtualDomain"), "name").text or ""
        except (OSError, UnreadableOutput):
            what = f"{for_terminal(file)} does not report which machine cluster resource {for_terminal(resource.id)} is"
            raise EnforcerError(what) from None

    def _may_have(self, resource: ClusterResource, name: str) -> bool:
        """Return False if nothing sets the parameter.

        Then some versions of crm_resource fail, and others print nothing.
        """
        for top in parse(self._cib, "cibadmin").iterfind("configuration/resources/*"):
            for found in (each for each in top.iter("primitive") if each.get("id") == resource.id):
                around = [each for each in top.iter() if found in each.iter("primitive")]
                pairs = [
                    pair for each in around for part in each.iterfind("instance_attributes") for pair in part.iter()
                ]
                return "template" in found.attrib or any(p.get("name") == name or p.get("id-ref") for p in pairs)
        return False  # the container of a bundle

    def _parameter(self, resource: ClusterResource, name: str) -> str:
        with _CibCopy(self._cib) as copy:
            output = _output(("crm_resource", f"--resource={resource.id}", f"--get-parameter={name}"), CIB_file=copy)
        return output.decode("utf-8", "surrogateescape").removesuffix("\n")

    def stop_in_order(
        self, users: Collection[ClusterResource], mounts: Collection[ClusterResource], within_s: float, *, migrate: bool
    ) -> ResourceStop:
        """Plan the stop of the users, and then of the mounts.

        Users that no constraint takes along are gone before the mounts stop, and start again after them.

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

    def stop(self, resources: Collection[ClusterResource], within_s: float, *, migrate: bool) -> ResourceStop:
        """Plan the stop or the move of resources.

        Raises EnforcerError if Pacemaker would not do it, or would stop something on another node.
        """
        if not resources:
            return ResourceStop()
        ids = dict.fromkeys(map(self._configured_id, resources))
        changes = [self._ban_step(each) if migrate else self._stop_step(each) for each in ids]
        result = _simulate(self._cib, [step.command for step in changes])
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
        _simulate(self._cib, [*(step.command for step in changes), *(step.undo[0] for step in changes)])
        wait: Command = ("crm_resource", "--wait", f"--timeout={within_s:.0f}")
        steps = [replace(step, within_s=within_s, undo=(*step.undo, wait)) for step in changes]
        return ResourceStop(
            (*steps, UmountStep(wait, within_s + 5, tuple(_describe_actions(result)), waits=True)), left
        )

    def _stop_step(self, resource: str) -> UmountStep:
        change = ("crm_resource", f"--resource={resource}", "--meta")
        before = self._role(resource)
        undo = ("--set-parameter=target-role", f"--parameter-value={before}") if before else _NO_ROLE
        return UmountStep(
            (*change, "--set-parameter=target-role", "--parameter-value=Stopped"), 0, (), ((*change, *undo),)
        )

    def _ban_step(self, resource: str) -> UmountStep:
        """Return the step that bans a resource from this node.

        Its undo avoids ``--clear``, which would also remove what somebody else has set with ``--move``.
        """
        name = f"cli-ban-{resource}-on-{self._name}"  # cli_resource_ban in tools/crm_resource_ban.c
        back = ("cibadmin", "--delete", "--scope=constraints", f"--xml-text=<rsc_location id={quoteattr(name)}/>")
        return UmountStep(("crm_resource", f"--resource={resource}", "--ban", f"--node={self._name}"), 0, (), (back,))

    def _role(self, name: str) -> str:
        for resource in parse(self._cib, "cibadmin").iterfind("configuration/resources//*"):
            if resource.tag in ("primitive", "bundle") and resource.get("id") == name:
                pairs = resource.iterfind("meta_attributes/nvpair")
                return next((pair.get("value") or "" for pair in pairs if pair.get("name") == "target-role"), "")
        return ""


_NO_ROLE = ("--delete-parameter=target-role",)


class _CibCopy:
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
    """Run a command, and return its output.

    Raises EnforcerError.
    """
    return managers.output(words, _TIMEOUT_S, **variables)


def _simulate(cib: bytes, commands: Collection[Command]) -> Element:
    """Simulate what the cluster would do after these commands.

    Raises EnforcerError.
    """
    with _CibCopy(cib) as copy:
        for command in commands:
            _output(command, CIB_file=copy)
        output = _output(("crm_simulate", f"--xml-file={copy}", "--simulate", "--output-as=xml"))
    try:
        return parse(output, "crm_simulate")
    except UnreadableOutput as error:
        raise EnforcerError(str(error)) from None


def _resources(result: Element, status: str) -> Iterator[ClusterResource]:
    """List the resources in a status, and merge the instances of each clone into one."""
    found: dict[str, ClusterResource] = {}
    try:
        for each in child(child(result, status), "resources").iter("resource"):
            name, nodes = (
                required_attribute(each, "id").partition(":")[0],
                {node.get("name") or "" for node in each.iterfind("node")},
            )
            before = found[name].nodes if name in found else frozenset()
            found[name] = ClusterResource(name, required_attribute(each, "resource_agent"), before | nodes)
    except UnreadableOutput as error:
        raise EnforcerError(str(error)) from None
    return iter(found.values())


def _describe_actions(result: Element) -> Iterator[str]:
    """Describe everything that the cluster would do, on all nodes."""
    for action in result.iterfind("actions/*"):
        what, name = action.get("action") or action.get("task") or action.tag, action.get("resource") or ""
        where = " to ".join(filter(None, (action.get("source") or action.get("node"), action.get("dest"))))
        yield for_terminal(f"Pacemaker: {what} {name} ({where})")
