# SPDX-License-Identifier: GPL-2.0-or-later
"""Which resource a guest is, and how it is stopped. Pacemaker's real tools work on a file; no cluster runs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from enforcer.storage.mounts import parse
from enforcer.umount import pacemaker, planner
from enforcer.umount.guests import Guest
from enforcer.umount.pacemaker import PacemakerPlanner
from enforcer.umount.plan import Command, UmountStep
from enforcer.umount.users import managers
from enforcer.umount.users.owners import OwnerKind
from enforcer.umount.users.subject import NamespaceMounts
from enforcer.util.errors import EnforcerError

CIB = """<cib validate-with="pacemaker-3.7" epoch="1" num_updates="0" admin_epoch="0" have-quorum="1"><configuration>
<crm_config><cluster_property_set id="o"><nvpair id="s" name="stonith-enabled" value="false"/></cluster_property_set>
</crm_config><nodes><node id="1" uname="a"/></nodes><resources>{}</resources><constraints/></configuration><status/>
</cib>"""
META = '<meta_attributes id="m"><nvpair id="m-1" name="{}" value="{}"/></meta_attributes>'
BUNDLE = f'<bundle id="b"><podman image="x"/>{META.format("target-role", "Started")}</bundle>'
Start = Callable[[str], None]


def primitive(id: str, agent: str = "podman", **parameters: object) -> str:
    pairs = "".join(f'<nvpair id="{id}-{key}" name="{key}" value="{value}"/>' for key, value in parameters.items())
    inner = f'<instance_attributes id="{id}-i">{pairs}</instance_attributes>'
    return f'<primitive id="{id}" class="ocf" provider="heartbeat" type="{agent}">{inner}</primitive>'


FILESYSTEM = primitive("fs", "Filesystem", directory="/srv/db")


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Has resources run on this node."""
    file = tmp_path / "cib.xml"

    def output(words: Command, **variables: str) -> bytes:
        return b"a\n" if words[0] == "crm_node" else managers.output(words, 60, **{"CIB_file": str(file), **variables})

    def started(resources: str) -> None:
        file.write_text(CIB.format(resources))
        output(("crm_simulate", f"--xml-file={file}", "--node-up=a", "--simulate", f"--save-output={file}"))

    monkeypatch.setattr(pacemaker, "_output", output)
    monkeypatch.setattr(managers, "programs", lambda *_: managers.CIB_SERVERS)
    return started


def running(name: str, kind: OwnerKind = OwnerKind.CONTAINER) -> str | None:
    found = PacemakerPlanner().resource_of(Guest(kind, name, (), ()))
    return found.id if found else None


def steps(container: str, *, migrate: bool = False) -> tuple[UmountStep, ...]:
    cluster = planner._ClusterResources(
        planner.MountSnapshot(NamespaceMounts(()), ()), parse(b"9 1 8:16 / /srv/db rw - ext4 /dev/sdb rw\n")
    )
    assert cluster.take([Guest(OwnerKind.CONTAINER, container, (), ())]) == []
    return cluster.stop((), planner.UmountOptions(60, migrate)).steps


def test_a_container_has_the_name_that_is_set_or_else_the_id(start: Start) -> None:
    start(primitive("web") + primitive("db", name="pg") + primitive("other", "Dummy"))
    assert [running(name) for name in ("web", "pg", "db", "other")] == ["web", "db", None, None]
    assert running("web", OwnerKind.VIRTUAL_MACHINE) is None


def test_a_similar_name_is_another_container(start: Start) -> None:
    start(primitive("web") + primitive("web-2"))
    assert (running("web-2"), running("web-3")) == ("web-2", None)


@pytest.mark.parametrize(("unique", "name"), [("true", "web-0"), ("false", "web")])
def test_the_container_of_a_clone(start: Start, unique: str, name: str) -> None:
    start(f'<clone id="c">{META.format("globally-unique", unique)}{primitive("web")}</clone>')
    assert running(name) == "web"


def test_a_machine_has_the_name_in_its_file(start: Start, tmp_path: Path) -> None:
    file = tmp_path / "vm.xml"
    file.write_text("<domain><name>mail</name></domain>")
    start(primitive("vm", "VirtualDomain", config=file))
    assert [running(name, OwnerKind.VIRTUAL_MACHINE) for name in ("mail", "vm")] == ["vm", None]
    file.unlink()
    with pytest.raises(EnforcerError, match="does not report which machine"):
        running("mail", OwnerKind.VIRTUAL_MACHINE)


@pytest.mark.parametrize("migrate", [False, True])
def test_the_container_of_a_bundle_leaves_with_the_bundle(start: Start, migrate: bool) -> None:
    start(BUNDLE)
    change, _ = steps("b-podman-0", migrate=migrate)
    assert change.command[1] == "--resource=b"
    assert migrate or change.undo[0][-1] == "--parameter-value=Started"


def test_a_guest_without_a_constraint_is_gone_before_its_filesystem_stops(start: Start) -> None:
    start(FILESYSTEM + primitive("web"))
    found = [(step.command[1], step.waits) for step in steps("web")]
    assert found == [("--resource=web", False), ("--wait", False), ("--resource=fs", False), ("--wait", True)]


def test_a_guest_in_the_group_of_its_filesystem_needs_no_step(start: Start) -> None:
    start(f'<group id="g">{FILESYSTEM}{primitive("web")}</group>')
    assert [step.command[1] for step in steps("web")] == ["--resource=fs", "--wait"]
