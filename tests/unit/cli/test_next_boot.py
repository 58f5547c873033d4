# SPDX-License-Identifier: GPL-2.0-or-later
"""The check of the next boot in each command, and setup --fstab, on a made-up machine."""

from __future__ import annotations

import cProfile
import io
import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_day import enforcer, fits
from lab_machine import C, three_luns
from test_promote_all import MOUNT_UNIT, Site
from test_written_by_all import rule

from enforcer._next_boot import layers, tables
from enforcer._next_boot.edit import with_option
from enforcer._planning import _boot_check
from enforcer.cli import disk_checks
from enforcer.install import layout
from enforcer.linux import fstab
from enforcer.settings import StoreKind, ViewKind
from enforcer.uses import _boot_order, answer
from enforcer.uses.owners import Kind, Owner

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
def test_a_line_that_does_not_wait_is_a_finding_until_the_command_has_run(node, files, code):
    assert node.has(files).findings() == [(code, "/srv")]
    assert node.fix("--yes").code == 0 and node.findings() == []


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


@pytest.mark.parametrize(("options", "code"), [("defaults", "boot-fails"), ("nofail", "boot-unmounted")])
def test_a_line_on_a_held_stack_is_a_finding_although_it_needs_no_lease(node, options, code):
    node.has(f"/dev/sdd1 /srv xfs {options}")
    for is_plain in (True, False):
        node.write(
            layers.FILE, json.dumps({"lines": {"/dev/sdd1": [layers.Layer(layers.VOLUME, "a/b", "", is_plain)]}})
        )
        assert node.findings() == [(code, "/srv")] * (not is_plain)
    assert node.fix("--yes").code == 0 and node.findings() == []


def test_a_lone_node_has_no_finding_unless_it_asks_pacemaker_or_is_about_to_share_a_store(node):
    shared = node.has(PLAIN).settings
    node.settings = replace(shared, store=replace(shared.store, kind=StoreKind.SQLITE))
    node.policy(rule("san", "audit", C) + "multi_attached = false\n")
    assert node.promote()["promoted"] == ["san"] and node.findings() == []
    assert "/etc/fstab:1" in _boot_check.warnings_of(shared, node.root)[0]
    node.settings = replace(node.settings, cluster=replace(shared.cluster, view=ViewKind.PACEMAKER))
    for line in (PLAIN, "/dev/sdc1 /srv xfs x-enforcer", "/dev/sdc1 /srv xfs x-systemd.before=pacemaker.service"):
        assert "let a resource of Pacemaker start it" in node.has(line).run("check").out


def test_promote_check_and_doctor_name_the_line_and_keep_their_exit_codes(node):
    node.has("/dev/sdc1 /srv xfs nofail\n" + BIND).policy(rule("san", "audit", C))
    assert node.findings() == [] and node.skipped() == {"san": "fstab"}
    for said in (node.run("promote", "san"), node.run("check", "--strict"), node.run("promote", "--all")):
        assert said.code == 0 and "/etc/fstab:1 uses /srv" in said.out + said.err
    (check,) = disk_checks.check(None, node.socket)
    assert "/etc/fstab:2 requires it" in check.sentence and check.remedy.endswith("enforcer setup --fstab")
    node.settings = replace(node.settings, findings=replace(node.settings.findings, accept=("boot-fails:/srv",)))
    assert node.findings() == []


def test_the_command_shows_the_change_keeps_form_and_a_copy_and_can_be_repeated(node):
    old = b"#\xe9\r\n /dev/sdc1\t/srv   xfs\tnoatime  0 2 # db\r\n/dev/sdc /b\x1b xfs defaults\r\n/dev/sdd1 /c xfs"
    before = node.has({"fstab": old, "crypttab": "db\t/dev/sdc1\n"}).etc()
    (node.root / "etc/crypttab").chmod(0o600)
    for words, code in (((), 2), (("--dry-run",), 0)):
        said = node.fix(*words)
        assert (said.code, node.etc()) == (code, before) and "noatime,x-enforcer" in said.out and "\x1b" not in said.out
    fits(done := json.loads(node.fix("--yes", "--json").out), "setup-fstab")
    after = {
        "fstab": old.replace(b"noatime", b"noatime,x-enforcer").replace(b"defaults", b"defaults,x-enforcer"),
        "crypttab": b"db\t/dev/sdc1\tnone\tx-enforcer\n",
        **{f"{name}.before-enforcer": content for name, content in before.items()},
    }
    assert node.etc() == after and len(done["copies"]) == 2
    assert {file.stat().st_mode & 0o777 for file in node.root.glob("etc/crypttab*")} == {0o600}
    assert json.loads(node.fix("--yes", "--json").out)["files"] == [] and node.etc() == after
    node.has("/dev/sdc /later xfs").fix("--yes")
    assert node.etc()["fstab.before-enforcer"] == old and "fstab.before-enforcer.1" in node.etc()


@pytest.mark.parametrize(("typed", "edit", "changes"), [("yes", "", True), ("no", "", False), ("yes", "#\n", False)])
def test_only_a_yes_for_the_file_as_it_was_shown_changes_it(node, monkeypatch, typed, edit, changes):
    class Terminal(io.StringIO):
        def isatty(self):
            return bool(node.has(edit + PLAIN))

    monkeypatch.setattr(sys, "stdin", Terminal(typed))
    assert (node.has(PLAIN).fix().code == 0) == (b"x-enforcer" in node.etc()["fstab"]) == changes


@pytest.mark.parametrize(
    ("files", "remedy"),
    [
        (PLAIN + OVERLAY, "x-systemd.requires-mounts-for=/srv, then"),
        ({"fstab": PLAIN, **BIND_UNIT, f"{UNITS}/export.mount": "Where=/export\nOptions=lowerdir=/srv/a"}, "export"),
        (PLAIN + "/srv/file none swap sw", "line 2 needs it, and swap starts before the network"),
        ({"fstab": "/dev/sdc1 /srv xfs nofail", **BIND_UNIT}, "export.mount needs /etc/fstab:1 before the network"),
    ],
)
def test_a_line_that_cannot_wait_is_left_as_it_is(node, files, remedy):
    before = node.has(files).etc()
    said = node.fix("--yes")
    assert said.code == 1 and remedy in said.out and node.etc() == before
    assert node.findings() == [("boot-fails", "/srv")]


def test_an_encrypted_disk_is_left_if_a_filesystem_that_may_lie_on_it_stays_early(node):
    node.dm(0, "db", "CRYPT-LUKS2-1-db", "sdc1")
    for line in ("/dev/dm-0 /tmp xfs", "UUID=absent /data xfs"):
        before = node.has({"crypttab": "db /dev/sdc1", "fstab": line}).etc()
        assert node.fix("--yes").code == 1 and node.etc() == before


@pytest.mark.parametrize(
    ("files", "code", "remedy"),
    [
        ({"fstab": BIND, f"{UNITS}/srv.mount": MOUNT_UNIT}, "boot-fails", "replace /etc/systemd/system/srv.mount"),
        ({"fstab": "/dev/sdc1 /srv xfs x-enforcer", **BIND_UNIT}, "boot-fails", "export.mount: replace it"),
        (f"/dev/sdc1 /srv xfs x-enforcer\n{OVERLAY}", "boot-fails", "/etc/fstab:2: give it the option"),
        ("/dev/sdc1 /link xfs\n/link/a /a none bind", "boot-fails", "x-systemd.requires-mounts-for=/srv"),
        ("/dev/sdc1 /link xfs nofail\n" + BIND, "boot-fails", "setup --fstab"),
        ("/dev/sdc1 /srv xfs noauto\n/srv/a none swap sw", "boot-unmounted", "give /etc/fstab:2 the option noauto"),
    ],
    ids=range(6),
)
def test_a_use_by_way_of_another_line_or_a_link_is_found_with_a_remedy_that_fits(node, files, code, remedy):
    (node.root / "link").symlink_to("srv")
    assert node.has(files).findings() == [(code, "/srv")] and remedy in node.run("check").out


def test_in_mode_audit_the_command_changes_the_lines_of_shared_disks_only(node):
    node.plain("vdb", "254:16", serial="scratch")
    said = node.has(PLAIN + "/dev/vdb /scratch xfs defaults\n").set_up().fix("--yes")
    assert node.etc()["fstab"].count(b"x-enforcer") == 1 and "/etc/fstab:2 stays" in said.out
    assert node.promote()["ok"]


@pytest.mark.parametrize(("keys", "named"), [((), True), (("After",), True), (("After", "Requires"), False)])
def test_a_service_that_uses_a_mount_is_named_unless_it_requires_and_follows_it(monkeypatch, keys, named):
    monkeypatch.setattr(answer, "owner", lambda *_: Owner(Kind.UNIT, "db.service"))
    manager = SimpleNamespace(get=lambda _, key: ["a.mount"] if key in keys else [])
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd="/proc") as process:
        monkeypatch.setattr(_boot_order, "pids_of", lambda _: (process.pid,))
        found = _boot_order.not_waiting({"/proc": "a.mount", "/sys": "b.mount"}, manager, Path("/proc"))
        assert [(each.owner.name, each.targets) for each in found] == [("db.service", ["/proc"])] * named


@given(
    st.lists(st.sampled_from([" ", "\t", " \t "]), min_size=6, max_size=6),
    st.integers(3, 6),
    st.sampled_from(["defaults", "ro,", 'context="a,b"', "a\\040b"]),
    st.sampled_from(["", "\r", " ", " \r"]),
)
def test_mount_and_the_generator_read_a_changed_line_as_the_old_one_with_the_option(gaps, fields, options, end):
    words = ["LABEL=a", "/my\\040disk", "xfs", options, "0", "2"][:fields]
    old = os.fsencode("".join(gap + word for gap, word in zip(gaps, words, strict=False)) + end)
    new = with_option(old, crypttab=False)
    (before,), (after,) = fstab.parse(old).entries, fstab.parse(new).entries
    assert after == before._replace(options=f"{before.options.rstrip(',')},x-enforcer".lstrip(","))
    assert next(tables.parse(new)).ours and new.endswith(end.encode())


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
        node.policy(rule("san", "audit", C))
        with cProfile.Profile() as profile:
            node.run("promote", "--all")
        return sum(each.callcount for each in profile.getstats())

    _, few, more, most = map(calls, (10, 10, 60, 110))
    assert most - more < 1.2 * (more - few)
