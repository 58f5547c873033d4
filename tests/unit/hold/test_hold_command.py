# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --hold`` and ``--no-hold`` with the real daemon, and the lines that need a held stack."""

from __future__ import annotations

import io
import json

import pytest
from lab_day import fits
from lab_hold import DRACUT, IMAGE, SAN, rule, wwn

from enforcer._control_client import Client
from enforcer._hold import rebuilding, switch
from enforcer._hold.listing import COMMAND, SCRIPT
from enforcer.cli import _hold
from enforcer.install import layout
from tools.rig.labels import Volume


class Terminal(io.StringIO):
    def isatty(self):
        return True


def with_stacks(node):
    node.mirror(node.disk("sda")), node.group(node.disk("sdb"))
    return node.build()


def setup(node, *words):
    said = node.run("setup", *words, "--json")
    fits(done := json.loads(said.out), "setup-hold")
    assert (said.code == 0) is done["ok"]
    return done


def is_untouched(node):
    return not switch.is_on(node.root) and not node.tools


def test_the_command_names_the_stacks_ends_the_finding_and_can_be_repeated_and_taken_back(recorded_commands, node):
    done = setup(with_stacks(node), "--hold", "--yes")
    assert done["stacks"] == ["vg/thin, vg/pool", "the md array books"] and done["disks"] == [wwn("sda"), wwn("sdb")]
    assert done["ok"] and done["changed"] and done["rebuilt"] == [str(node.root / IMAGE)] and node.found() == []
    assert not setup(node, "--hold", "--yes")["changed"] and node.tools == [["update-initramfs", "-u", "-k", "6.12"]]
    assert setup(node, "--no-hold", "--dry-run")["changed"] and switch.is_on(node.root)
    assert setup(node, "--no-hold", "--yes")["rebuilt"] and len(node.found()) == 2 and not switch.is_on(node.root)
    assert not setup(node, "--no-hold", "--yes")["changed"] and len(node.tools) == 2
    assert recorded_commands == ["enforcer setup --hold", "enforcer setup --no-hold"]


def test_nothing_changes_without_a_yes_and_the_stacks_are_named_first(node, monkeypatch):
    assert setup(with_stacks(node), "--hold", "--dry-run", "--yes")["changed"] and is_untouched(node)
    said = node.run("setup", "--hold")
    assert said.code == 2 and "add --yes" in said.err and "the md array books" in said.out and is_untouched(node)
    assert node.run("setup", "--hold", "--fstab", "--yes").code == 2 and is_untouched(node)
    for typed in ("no\n", "", "yes\n"):
        monkeypatch.setattr("sys.stdin", Terminal(typed))
        assert (node.run("setup", "--hold").code == 0) is (typed == "yes\n") is not is_untouched(node)


def test_a_tool_that_fails_or_builds_no_hold_is_reported_and_the_next_run_tries_again(node):
    with_stacks(node).tool_status = 3
    said = node.run("setup", "--hold", "--yes")
    assert said.code == 1 and "update-initramfs has failed with exit code 3" in said.err and len(node.found()) == 2
    node.tool_status, node.build = 0, lambda: None
    assert IMAGE in setup(node, "--hold", "--yes")["left"][0]["message"]
    del node.build
    assert setup(node, "--hold", "--yes")["ok"] and len(node.tools) == 3


def test_an_image_of_dracut_is_rebuilt_by_dracut_and_that_of_kdump_is_named(node):
    node.in_image |= DRACUT
    done = setup(with_stacks(node).has({"etc/kdump.conf": ""}), "--hold", "--yes")
    assert [(tool[0], tool[-1]) for tool in node.tools] == [("dracut", "6.12")] and "kdumpctl" in done["notes"][0]
    assert done["ok"] and [*(node.root / "boot").iterdir()] == [node.root / IMAGE]


def test_dracut_never_writes_to_the_image_that_a_reset_would_boot(node):
    node.in_image |= DRACUT
    before, build = (with_stacks(node).root / IMAGE).read_bytes(), node.build

    def watched(into):
        build(into=into)
        assert (node.root / IMAGE).read_bytes() == before

    node.build = watched
    assert setup(node, "--hold", "--yes")["ok"] and (node.root / IMAGE).read_bytes() != before


def removal_says(node):
    said = []
    rebuilding.remove_hold(node.root, said.append, node._tool, was_on=switch.turn_off(node.root))
    return "\n".join(said)


@pytest.mark.parametrize("in_image", [{}, DRACUT])
def test_a_removal_keeps_the_image_if_the_tool_fails_and_the_next_one_rebuilds_it(node, in_image):
    node.in_image |= in_image
    setup(with_stacks(node).has({"etc/kdump.conf": ""}), "--hold", "--yes")
    node.stop()
    before, node.tool_status = (node.root / IMAGE).read_bytes(), 3
    assert "but keeps the hold" in removal_says(node) and (node.root / IMAGE).read_bytes() == before
    node.tool_status = 0
    said = removal_says(node)
    assert "kdumpctl" in said and "keeps the hold" not in said
    assert removal_says(node) == "" and len(node.tools) == 3


def test_a_removal_notices_a_tool_that_succeeds_without_building(node):
    setup(with_stacks(node), "--hold", "--yes")
    node.stop()
    node.build = lambda: None
    assert "keeps the hold; if /boot has room, run: update-initramfs -u -k 6.12" in removal_says(node)


def test_a_removal_overwrites_no_image_that_it_cannot_read(node):
    setup(with_stacks(node), "--hold", "--yes")
    node.stop()
    (node.root / IMAGE).write_bytes(b"made by hand")
    assert "cannot be read" in removal_says(node) and len(node.tools) == 1
    assert removal_says(node) == "", "the hold is off now, as on a node that never had it"


def test_the_command_needs_the_script_and_a_daemon_that_enforces(node):
    with_stacks(node).start(audit_only=True)
    assert "only records" in node.run("setup", "--hold", "--yes").err
    (node.root / SCRIPT).unlink()
    assert "lacks" in node.run("setup", "--hold", "--yes").err and is_untouched(node)


def test_switching_the_hold_on_or_off_leaves_no_disk_waiting(node):
    with_stacks(node).has({"run/systemd/system/some": ""})
    setup(node, "--hold", "--yes")
    assert "WAITS" not in node.event("sda")
    node.stop()
    assert "WAITS" not in node.event("sda")
    (node.root / "run/udev/enforcer/released").unlink()  # a boot in which no daemon starts
    assert node.event("sda")["WAITS"] and switch.turn_off(node.root)
    assert (node.dirs["sda"] / "uevent").read_text() == "add"


def test_the_command_refuses_while_a_line_needs_a_stack_at_boot_and_lacks_the_option(node):
    node.set("lvm", whole_groups=("whole",))
    with_stacks(node).group(node.disk("sdc"), [Volume("a")], "whole")
    for table, line, refuses in (
        ("fstab", "/dev/md/books /srv xfs defaults", True),
        ("fstab", "/dev/vg/thin /srv xfs nofail", True),
        ("fstab", "/dev/mapper/vg-thin /srv xfs x-systemd.automount", True),
        ("fstab", "/dev/whole/a /srv xfs nofail", True),
        ("crypttab", "secret /dev/vg/thin", True),
        ("fstab", "/dev/vg/thin /srv xfs x-enforcer", False),
        ("fstab", "/dev/vg/thin /srv xfs noauto", False),
        ("fstab", "/dev/vg/plain /srv xfs nofail", False),
    ):
        with node.having({f"etc/{table}": line}):
            done = setup(node, "--hold", "--yes" if refuses else "--dry-run")
        assert [f"x-enforcer to /etc/{table}:1" in each["remedy"] for each in done["left"]] == [True] * refuses, line
    assert is_untouched(node) and "whole/a" in done["stacks"]


def test_a_later_line_on_a_held_stack_is_a_finding_without_a_lease_too_and_setup_fstab_fixes_it(node):
    node.assemble(node.disk("sda")), node.group(node.disk("sdb"))
    node.policy(rule("enforce", "/dev/md0", more="read_beside_writer = true"), SAN)
    node.has({layout.GENERATOR[1:]: "", "etc/fstab": "/dev/md0 /a xfs ro,norecovery\n"})
    assert node.run("setup", "--hold", "--yes").code == 1
    node.has({"etc/fstab": ""}).hold()
    node.has({"etc/fstab": "/dev/md0 /a xfs ro,norecovery\n/dev/vg/thin /b xfs nofail\n"})
    assert node.found() == [("boot-fails", "/a"), ("boot-unmounted", "/b")]
    assert "needs the md array /dev/md/books" in node.findings()[0]["message"]
    assert node.run("setup", "--fstab", "--yes").code == 0 and node.found() == []
    assert (node.root / "etc/fstab").read_text().count("x-enforcer") == 2


def test_a_line_whose_stack_has_never_run_here_is_a_finding(node):
    with_stacks(node).has({"etc/fstab": "UUID=1 /srv xfs x-enforcer"})
    assert "cannot tell which stack to start" in setup(node, "--hold", "--yes")["left"][0]["message"]
    assert node.found() == [("boot-unmounted", "/srv")]


def test_set_up_and_promote_offer_the_hold_and_leave_it_off(node):
    def offer(**how):
        return node.beside_daemon(_hold.offer, node.socket, **how)

    with_stacks(node).policy(rule("audit", "wwn-*"))
    assert offer() == [] and f"once their disks are enforced: {COMMAND}" in offer(in_audit=True)[0]
    said = node.run("policy", "promote", "auditwwn")
    assert said.code == 0 and "books" in said.err and COMMAND in said.err and is_untouched(node)
    node.set("findings", accept=("boot-starts-stack:books", "boot-starts-stack:vg"))
    assert offer() == []
    node.stop()
    assert _hold.offer(Client(node.socket)) == []
