# SPDX-License-Identifier: GPL-2.0-or-later
"""The check of the next boot in each command, and setup --fstab, on a made-up machine."""

from __future__ import annotations

import cProfile
import json
from dataclasses import replace

import pytest
from lab_day import enforcer, fits
from lab_machine import C, three_luns

from enforcer.boot.fstab import essential, note
from enforcer.cli.doctor import disk_checks
from enforcer.cli.planning import boot_check
from enforcer.install import layout
from enforcer.settings import StoreKind, ViewKind
from tests.unit.cli.planning.test_promote_all import MOUNT_UNIT, Site
from tests.unit.cli.planning.test_written_by_all import rule

PLAIN = "/dev/sdc1 /srv xfs defaults 0 2\n"
BIND = "/srv/home /export none bind 0 0\n"
OVERLAY = "overlay /merged overlay lowerdir=/usr:/srv/lower"
UNITS = "systemd/system"
BIND_UNIT = {
    f"{UNITS}/export.mount": "[Mount]\nWhat=/srv/home\nWhere=/export\nOptions=bind\n",
    f"{UNITS}/local-fs.target.requires/export.mount": "",
}
SERVICE = {
    f"{UNITS}/db@.service": "[Unit]\nRequiresMountsFor=/var/x /srv/db\n",
    f"{UNITS}/multi-user.target.wants/db@main.service": "",
}


class Node(Site):
    def has(self, files):
        for name, text in ({"fstab": files} if isinstance(files, str) else files).items():
            self.write(f"etc/{name}", text)
        return self

    def findings(self):
        fits(found := json.loads(self.run("check", "--json").out), "policy-check")
        return [(each["code"], each["subject"]) for each in found["boot"] if not each["accepted"]]

    def fix(self, *words):
        return enforcer("--socket", self.socket, "setup", "--fstab", *words)

    def without_daemon(self, command):
        socket, self.socket = self.socket, self.root / "no.sock"
        try:
            return command()
        finally:
            self.socket = socket

    def noted(self, **fields):
        """Have the note of a daemon that has found no line on a leased disk so far."""
        self.write(note.FILE, note.BootNote(**{"needed": essential.data_paths(kubelet=False), **fields}).text())
        return self

    def etc(self):
        return {file.name: file.read_bytes() for file in self.root.glob("etc/*tab*")}


@pytest.fixture
def node(tmp_path, monkeypatch, daemon):
    made = three_luns(Node(tmp_path / "one", monkeypatch, daemon))
    made.policy(rule("san", "enforce", C) + rule("others", "off", "wwn-*"))
    made.write(layout.GENERATOR[1:], "")
    made.process(1, "systemd", 1)
    return made


@pytest.mark.parametrize(
    ("files", "code"),
    [
        (PLAIN, "boot-fails"),
        (f"ID={C} /srv xfs defaults", "boot-fails"),
        (f'ID="{C}-part1" /srv xfs', "boot-fails"),
        ("/dev/sdc1 /srv xfs nofail\n" + BIND, "boot-fails"),
        ("/dev/sdc1 /srv xfs noauto\n/srv/a /a none bind,noauto\ntmpfs /a/b tmpfs defaults", "boot-fails"),
        ("/dev/sdc1 /srv xfs nofail", "boot-unmounted"),
        ("/dev/sdc1 /srv xfs _netdev", "boot-unmounted"),
        ({"fstab": "/dev/sdc1 /srv xfs noauto", **SERVICE}, "boot-unmounted"),
        ("/dev/sdc1 /a btrfs noauto,x-enforcer\n/dev/sdc1 /srv btrfs defaults", "boot-unmounted"),
        ("/dev/sdd1 /a xfs x-enforcer\n/dev/sdc1 /srv xfs x-systemd.after=/a", "boot-unmounted"),
    ],
    ids=range(10),
)
def test_a_plain_line_is_a_finding_only_on_a_node_without_a_note(node, files, code):
    before = node.has(files).etc()
    assert node.findings() == [(code, "/srv")] and node.fix("--dry-run").code == 0 and node.findings()
    assert node.without_daemon(node.fix).code == 0 and node.findings() == [] and node.etc() == before
    fits(json.loads(node.fix("--json").out), "setup-fstab")
    (node.root / layout.GENERATOR[1:]).unlink()
    assert node.findings() == [(code, "/srv")]


@pytest.mark.parametrize(
    ("files", "is_skipped"),
    [
        (PLAIN, False),
        ({"crypttab": "db /dev/sdc1", "fstab": "/dev/mapper/db /srv xfs"}, False),
        ("/dev/sdc1 none swap sw", True),
        ("/dev/sdc1 /var/lib/etcd xfs defaults", True),
        ("/dev/sdc1 /var/lib/corosync xfs defaults", True),
        ("/dev/sdc1 /srv xfs defaults\n/srv/etcd /var/lib/etcd none bind", True),
        ("/dev/sdc1 /var/lib/docker xfs defaults", False),
        (PLAIN + OVERLAY, True),
    ],
    ids=range(8),
)
def test_promote_skips_a_rule_only_for_a_line_that_will_not_wait(node, files, is_skipped):
    node.has(files).noted(refuses=False, disks={"/dev/sdc1": note.LOCAL}).policy(rule("san", "audit", C))
    assert node.skipped() == ({"san": "fstab"} if is_skipped else {})


@pytest.mark.parametrize(
    "files",
    [
        "/dev/sdc1 /srv xfs x-enforcer\n" + BIND,
        f"/dev/sdc1 /srv xfs x-enforcer\n{OVERLAY},x-systemd.requires-mounts-for=/srv",
        {
            f"{UNITS}/srv.mount": MOUNT_UNIT,
            f"{UNITS}/srv.automount": "[Automount]\nWhere=/srv",
            f"{UNITS}/multi-user.target.wants/srv.automount": "",
        },
        f"/dev/sdc1 /srv xfs x-enforcer\n{BIND}{OVERLAY},x-systemd.requires-mounts-for=/export",
        {
            "fstab": "/dev/sdc1 /srv xfs x-enforcer",
            f"{UNITS}/export.mount": BIND_UNIT[f"{UNITS}/export.mount"],
            f"{UNITS}/export.automount": "[Automount]\nWhere=/export",
            f"{UNITS}/multi-user.target.wants/export.automount": "",
        },
        "/dev/sdc1 /srv xfs noauto",
        "/dev/sdc1 /srv xfs x-systemd.automount",
        "/dev/sdd1 /srv xfs defaults",
        "/dev/absent /srv xfs defaults",
    ],
)
def test_a_line_that_boots_rightly_is_no_finding_and_is_not_changed(node, files):
    before = node.has(files).etc()
    assert node.findings() == [] and node.fix("--yes").code == 0 and node.etc() == before


def test_an_fstab_that_cannot_be_read_does_not_pass_for_a_good_one(node):
    (node.root / "etc/fstab").unlink()
    (node.root / "etc/fstab").mkdir()
    assert "cannot check the next boot" in node.run("promote", "san").err


def test_a_reader_that_needs_no_lease_is_no_finding(node):
    node.policy(rule("san", "enforce", C) + "read_beside_writer = true\n")
    assert node.has("/dev/sdc1 /srv xfs ro,norecovery").findings() == []
    assert node.has(PLAIN).findings()


def test_a_lone_node_has_no_finding_unless_it_asks_pacemaker_or_is_about_to_share_a_store(node):
    shared = node.has(PLAIN).settings
    node.settings = replace(shared, store=replace(shared.store, kind=StoreKind.SQLITE))
    node.policy(rule("san", "audit", C) + "multi_attached = false\n")
    assert node.promote()["promoted"] == ["san"] and node.findings() == []
    assert boot_check.warnings_for_settings(shared, node.root) == []  # the new daemon notes the line
    assert "/etc/fstab:1" in boot_check.warnings_for_settings(shared, node.has(PLAIN + OVERLAY).root)[0]
    node.settings = replace(node.settings, cluster=replace(shared.cluster, view=ViewKind.PACEMAKER))
    for line in (PLAIN, "/dev/sdc1 /srv xfs x-enforcer", "/dev/sdc1 /srv xfs x-systemd.before=pacemaker.service"):
        assert "let a resource of Pacemaker start it" in node.has(line).run("check").out
    assert node.has(PLAIN).noted().findings() == []


def test_promote_check_and_doctor_name_the_line_and_keep_their_exit_codes(node):
    node.has("/dev/sdc1 /srv xfs nofail\n" + BIND).policy(rule("san", "audit", C))
    assert node.findings() == [] and node.skipped() == {"san": "fstab"}
    for said in (node.run("promote", "san"), node.run("check", "--strict"), node.run("promote", "--all")):
        assert said.code == 0 and "/etc/fstab:1 uses /srv" in said.out + said.err
    (check,) = disk_checks.check(None, node.socket)
    assert "/etc/fstab:2 requires it" in check.sentence and "x-enforcer" in check.remedy
    node.settings = replace(node.settings, findings=replace(node.settings.findings, accept=("boot-fails:/srv",)))
    assert node.findings() == []


@pytest.mark.parametrize(
    ("files", "remedy"),
    [
        (PLAIN + OVERLAY, "x-systemd.requires-mounts-for=/srv"),
        ({"fstab": PLAIN, **BIND_UNIT, f"{UNITS}/export.mount": "Where=/export\nOptions=lowerdir=/srv/a"}, "export"),
        (PLAIN + "/srv/file none swap sw", "line 2 needs it, and swap starts before the network"),
        ({"fstab": "/dev/sdc1 /srv xfs nofail", **BIND_UNIT}, "export.mount needs /etc/fstab:1 before the network"),
    ],
)
def test_a_line_that_cannot_wait_is_left_as_it_is(node, files, remedy):
    before = node.has(files).noted().etc()
    said = node.fix("--yes")
    assert said.code == 1 and remedy in said.out and node.etc() == before
    assert node.findings() == [("boot-fails", "/srv")]


@pytest.mark.parametrize(
    ("files", "code", "remedy"),
    [
        ({"fstab": BIND, f"{UNITS}/srv.mount": MOUNT_UNIT}, "boot-fails", "replace /etc/systemd/system/srv.mount"),
        ({"fstab": "/dev/sdc1 /srv xfs x-enforcer", **BIND_UNIT}, "boot-fails", "export.mount: replace it"),
        (f"/dev/sdc1 /srv xfs x-enforcer\n{OVERLAY}", "boot-fails", "/etc/fstab:2: give it the option"),
        ("/dev/sdc1 /link xfs\n/link/a /a none bind", "boot-fails", "x-systemd.requires-mounts-for=/srv"),
        ("/dev/sdc1 /link xfs nofail\n" + BIND, "boot-fails", "x-enforcer"),
        ("/dev/sdc1 /srv xfs noauto\n/srv/a none swap sw", "boot-unmounted", "give /etc/fstab:2 the option noauto"),
    ],
    ids=range(6),
)
def test_a_use_through_another_line_or_a_link_is_found_with_a_remedy_that_fits(node, files, code, remedy):
    (node.root / "link").symlink_to("srv")
    assert node.has(files).findings() == [(code, "/srv")] and remedy in node.run("check").out


def test_in_mode_audit_the_command_fails_only_for_a_shared_disk(node):
    node.plain("vdb", "254:16", serial="scratch")
    said = node.has(PLAIN + "/dev/vdb /var/lib/etcd xfs defaults\n").set_up().noted().fix("--yes")
    assert said.code == 0 and "/etc/fstab:2 cannot wait" in said.out and node.promote()["ok"]


@pytest.mark.parametrize(
    "line",
    [
        "/dev/sdc1 /m{0} btrfs defaults",
        "/dev/sdc1 /m{0} btrfs x-enforcer",
        "UUID={0} /m{0} xfs",
        "/m{0}/a /m{1} - bind",
    ],
)
def test_the_work_of_promote_all_is_linear_in_the_lines_of_fstab(node, line):
    def calls(lines):
        node.has("\n".join(["/dev/sdc /m0 xfs nofail", *(line.format(n, n + 1) for n in range(lines))]))
        node.noted().policy(rule("san", "audit", C))
        with cProfile.Profile() as profile:
            node.run("promote", "--all")
        return sum(each.callcount for each in profile.getstats())

    _, few, more, most = map(calls, (10, 10, 60, 110))
    assert most - more < 1.2 * (more - few)
