# SPDX-License-Identifier: GPL-2.0-or-later
"""What ``enforcer umount`` prints and returns about the lease. The node, its daemon and its tools are made up."""

from __future__ import annotations

import json
import shlex
from uuid import UUID

import pytest
from lab_release import A, B, Node

from enforcer.boot.fstab import layers
from enforcer.cli.commands import umount, uses
from enforcer.cli.main import main
from enforcer.cli.release_site import LocalReleaseSite
from enforcer.frontend.control_client import ControlClient
from enforcer.umount import executor, planner, release_executor, stacks_below, target_mounts
from enforcer.umount.plan import UmountPlan, UmountStep
from enforcer.umount.users.subject import UseSubject
from enforcer.util.errors import NotListening


class Holder(Node):
    """A thin volume on an array is mounted at /srv. The leases go with the array."""

    def __init__(self, root):
        super().__init__(root)
        self.array().thin_pool("md0").mount("vg-v", "/srv")
        self.write("etc/fstab", "/dev/vg/v /srv ext4 noauto\n")
        self.ran, self.trouble, self.has_daemon = [], "", True
        self.doubt, self.outdated = "", []

    def ask(self, verb, _fields=None):
        if not self.has_daemon:
            raise NotListening("enforcerd is not running")
        me = {"node": "node-1", "boot_id": "1"}
        devices = [
            {"dev": str(x.dev), "name": x.name, "resources": [*map(str, x.resources)], "aliases": [*x.aliases]}
            for x in self.devices()
        ]
        leases = [{"resource": str(each), "holder": me} for each in self.leases]
        leases.append({"resource": f"{A}/p9", "holder": {**me, "node": "node-2"}})
        who = {**me, "devices": devices, "leases": leases, "trouble": self.trouble, "doubt": self.doubt}
        return who if verb == "who" else {"outdated": self.outdated}

    def run(self, command, _within_s):
        self.ran += [command[0]] * (command[0] != "udevadm")
        if command[0] == "umount":
            del self.mounted[0]
        elif command[0] == "mdadm":
            self.leases = {}


@pytest.fixture
def node(tmp_path, monkeypatch, capsys):
    made = Holder(tmp_path)

    def command(*words):
        code = main(["umount", *words])
        return code, "".join(capsys.readouterr())

    made.command = command
    monkeypatch.chdir("/")
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(ControlClient, "ask", lambda _, *question: made.ask(*question))
    monkeypatch.setattr(umount, "_scene", made.scene)
    monkeypatch.setattr(uses, "resolve_subject", lambda *_: UseSubject(frozenset()))
    monkeypatch.setattr(target_mounts, "find", lambda *_: (made.mounted[0],))
    monkeypatch.setattr(planner, "make", lambda *_: UmountPlan("/srv", (UmountStep(("umount", "/srv"), 1.0),)))
    monkeypatch.setattr(planner, "still_alive", lambda *_: ())
    monkeypatch.setattr(stacks_below, "DiskAccess", lambda **_: made.disks)
    monkeypatch.setattr(release_executor, "_GRACE_S", 0)
    for module in (executor, stacks_below):
        monkeypatch.setattr(module, "run_command", made.run)
    return made


def confirmed(node, *words):
    """Run the command that a script is advised to."""
    code, said = node.command(*words, "/srv")
    assert code == 2
    return shlex.split(said[said.rindex("enforcer umount") :])[2:]


def test_the_dry_run_shows_the_stops_and_the_advised_command_carries_them_out(node):
    code, said = node.command("--release", "--plan", "/srv")
    assert code == 0 and "5. mdadm --stop /dev/md0" in said and node.ran == []
    code, said = node.command(*confirmed(node, "--release", "--wait=30"))
    assert code == 0 and node.ran == ["umount", *["lvchange"] * 3, "mdadm"]
    assert said.endswith("its lease is released\nto mount it again, on any node: enforcer mount /srv\n")


def test_a_second_volume_in_use_is_named_in_the_plan_and_in_the_outcome(node):
    node.mount("vg-idle", "/second")
    keeps = ["the thin pool vg/pool is not stopped: vg/idle is mounted at /second"]
    assert f"its lease will stay here:\n  {keeps[0]}" in node.command("--release", "--plan", "/srv")[1]
    code, said = node.command("--json", *confirmed(node, "--release"))
    outcome = json.loads(said)["outcome"]
    assert code == 1 and node.ran == ["umount"] and json.loads(said)["keeps_lease"] == outcome["keeps_lease"] == keeps
    assert (outcome["unmounted"], outcome["released"], outcome["leases_left"]) == (True, False, [str(A), str(B)])


def test_without_the_option_the_stack_is_only_mentioned_and_a_later_release_finds_it_by_fstab(node, monkeypatch):
    code, said = node.command(*confirmed(node))
    assert code == 0 and node.ran == ["umount"]
    assert "the md array /dev/md0 still runs" in said and "to release it: enforcer umount --release /srv" in said
    node.write("dev/vg/v", "")
    monkeypatch.setattr("enforcer.umount.users.subject.NamespaceMounts.locate", lambda *_: (None, node.dev("vg-v")))
    assert node.command(*confirmed(node, "--release"))[0] == 0 and node.ran[1:] == [*["lvchange"] * 3, "mdadm"]


@pytest.mark.parametrize(("fault", "code"), [({"has_daemon": False}, 7), ({"trouble": "no leader"}, 1)])
def test_a_release_does_not_start_without_daemon_or_store_but_an_umount_does(node, fault, code):
    vars(node).update(fault)
    assert node.command("--release", "/srv")[0] == code and node.ran == []
    assert node.command(*confirmed(node)) == (0, "umount /srv\n/srv is unmounted\n")


def test_an_outdated_array_is_not_stopped_whatever_state_its_devices_show(node):
    node.outdated = [{"stack": "/dev/md0"}]  # as 0.6.0 tells it
    code, said = node.command(*confirmed(node, "--release"))
    assert code == 1 and "/dev/md0 is outdated" in said and "mdadm" not in node.ran


def test_an_outdated_pool_is_not_stopped_although_another_layer_names_its_stack(node):
    node.outdated = [{"stack": "vg/other", "layers": ["/dev/md0", "vg/other", "vg/pool"]}]
    code, said = node.command(*confirmed(node, "--release"))
    assert code == 1 and "vg/pool is outdated" in said and node.ran == ["umount"]


def test_a_store_that_may_have_lost_leases_does_not_prove_a_release(node):
    node.doubt, node.leases = "the store may have lost leases: it was restored", {}
    code, said = node.command("--release", "--plan", "/srv")
    assert code == 1 and node.doubt in said and "holds no lease" not in said


def test_a_line_whose_directory_leads_through_a_link_is_unmounted_and_found_again(node):
    node.write("etc/fstab", "/dev/vg/v /data ext4 noauto\n")
    (node.root / "data").symlink_to("srv")
    digest = json.loads(node.command("--release", "--plan", "--json", "/srv")[1])["digest"]
    code, said = node.command("--release", f"--confirm={digest}", "/data")
    assert code == 0 and node.ran[0] == "umount" and said.endswith("on any node: enforcer mount /srv\n")


@pytest.mark.parametrize(("uuid", "paths"), [(bytes(range(16)), ["/dev/md0"]), (b"\1" * 16, [])])
@pytest.mark.parametrize("name", ["/dev/md0", "/dev/md127"])
def test_the_array_below_a_stopped_volume_is_found_by_its_uuid_and_not_by_its_old_number(node, name, uuid, paths):
    node.write("dev/md0", "")
    node.write(layers.FILE, json.dumps({"lines": {"/dev/vg/v": [[layers.MD, name, str(UUID(bytes=uuid)), False]]}}))
    site = LocalReleaseSite(None, node.root)
    assert [*site.devices_of(site.line_of("/srv"))] == paths
