# SPDX-License-Identifier: GPL-2.0-or-later
"""The units that guard an empty mount point, as the real systemd plans a boot. ``Node.boot`` fails on a cycle."""

from __future__ import annotations

import re

import pytest
from lab_boot import installed

from enforcer.boot.fstab import note

LINE = "/dev/sdx /srv/db ext4 defaults"
SEAL, MOUNTED, AWAIT = (f"enforcer-{kind}@srv-db.service" for kind in ("seal", "mounted", "await"))


@pytest.fixture
def node():
    with installed() as made:
        made.put("etc/enforcer/enforcer.toml", '[store]\nkind = "etcd"\n')
        prepare(made)
        yield made


def prepare(node, settings="", need=note.LEASED):
    node.put(note.FILE, note.BootNote({"/dev/sdx": need}, users={"/srv/db": ["db.service", "../no.service"]}).text())
    node.put("etc/systemd/system/db.service", f"[Unit]\n{settings}\n[Service]\nExecStart=/bin/true\n")
    node.put("etc/systemd/system/boot.target.d/db.conf", "[Unit]\nWants=db.service\n")


def started(node):
    return set(re.findall(r"Action: (\S+) -> start", node.plan))


def test_the_directory_is_sealed_before_tmpfiles_and_its_user_waits(node):
    node.boot(LINE)
    assert {SEAL, MOUNTED, AWAIT, "enforcer-unseal.service"} <= started(node) and node.said == ""
    assert "systemd-tmpfiles-setup.service" in node.of(SEAL, "Before") and "srv-db.mount" in node.of(MOUNTED, "After")
    assert AWAIT in node.of("db.service", "After") and "srv-db.mount" not in node.of("db.service", "After")


@pytest.mark.parametrize("before", ["local-fs-pre.target", "sysinit.target", "net.service", "srv-db.mount"])
def test_a_user_that_has_become_an_early_service_closes_no_cycle(node, before):
    prepare(node, f"DefaultDependencies=no\nBefore={before}")
    node.boot(LINE)
    assert {"db.service", "srv-db.mount"} <= started(node)


def test_a_service_that_the_mount_needs_does_not_wait_for_it(node):
    node.boot(f"{LINE},x-systemd.requires=db.service")
    assert AWAIT not in node.of("db.service", "After") and SEAL in started(node)


@pytest.mark.parametrize(
    ("options", "need"), [("noauto", note.LEASED), ("x-systemd.automount", note.LEASED), ("auto", note.MANAGED)]
)
def test_a_line_that_does_not_start_at_boot_is_not_sealed_even_if_a_service_starts_it(node, options, need):
    prepare(node, "Wants=srv-db.mount", need)
    node.boot(f"{LINE},{options}")
    assert "srv-db.mount" in started(node) and SEAL not in started(node)


def test_a_boot_without_the_gate_only_clears(node):
    node.boot(LINE, "enforcer=off")
    assert "enforcer-unseal.service" in started(node) and not {SEAL, AWAIT} & started(node)


def test_each_nested_line_and_each_bind_mount_is_sealed(node):
    node.boot(f"{LINE}\n/dev/sdy /srv/db/wal ext4\n/srv/db/a /a\\040%b none bind")
    sealed = {unit.partition("@")[2] for unit in started(node) if unit.startswith("enforcer-seal@")}
    assert sealed == {"srv-db.service", "srv-db-wal.service", "a\\x20\\x25b.service"}
