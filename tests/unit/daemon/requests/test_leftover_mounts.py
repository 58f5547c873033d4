# SPDX-License-Identifier: GPL-2.0-or-later
"""The host has unmounted a filesystem, and its lease stays. The reason names the process that keeps it."""

from __future__ import annotations

import shutil
from unittest.mock import AsyncMock

import pytest
from lab_gone import Host, without_delay
from lab_node import ME, Store, run

from enforcer.daemon.leases.release import kept_leases
from enforcer.kernel.libbpf import KernelError
from enforcer.model.kept import KeptCause
from enforcer.storage.nodes import filesystem_of
from enforcer.storage.usage import mount_points

COPY = "it is unmounted, but node_exporter (pid 77) still has a copy of the mount in its mount namespace"


@pytest.fixture
def host(tmp_path, monkeypatch):
    without_delay(monkeypatch)
    made = Host(tmp_path / "root", Store(), ME)
    made.disk("sda")
    made.start()
    run(made.use(made.device("sda"), "sda"))
    return made


def reasons(host):
    run(host.leftovers.run_once())
    return list(host.leases.kept.to_publish().values())


def test_the_process_with_a_copy_is_named_also_by_the_next_daemon(host):
    run(host.leak("sda"))
    assert reasons(host) == [COPY] and host.leases.kept.local()[0][1].cause is KeptCause.MOUNT
    host.start()
    assert reasons(host) == []
    run(host.leases.adopt_with_facts())
    assert reasons(host) == [COPY]


def test_the_next_process_is_named_when_the_first_has_ended(host):
    host.process(88, "second\x1b[2J", 3, "sda")
    run(host.leak("sda"))
    shutil.rmtree(host.root / "proc/77")
    (why,) = reasons(host)
    assert "second" in why and "(pid 88)" in why and why.isprintable()


@pytest.mark.parametrize("end", [lambda host: host.count("sda", 0), lambda host: host.process(1, "init", 1, "sda")])
def test_the_reason_ends_with_the_use_and_with_a_new_mount(host, end):
    run(host.leak("sda"))
    end(host)
    assert reasons(host) == []


def test_a_filesystem_that_only_a_container_has_had_is_in_ordinary_use(host):
    host.process(77, "container", 2, "sda")
    assert reasons(host) == []


def test_a_quiet_round_searches_for_nobody(host, monkeypatch):
    run(host.leak("sda"))
    for search in ("find_mount_users", "mount_points"):
        monkeypatch.setattr(kept_leases, search, None)
    assert reasons(host) == [COPY]


def test_a_table_of_the_kernel_that_cannot_be_read_does_not_end_the_loop(host, monkeypatch):
    monkeypatch.setattr(kept_leases, "_EVERY_S", 0.01)
    monkeypatch.setattr(
        host.leftovers, "run_once", AsyncMock(side_effect=[KernelError("no answer"), StopAsyncIteration])
    )
    with pytest.raises(StopAsyncIteration):
        run(host.leftovers.run())


@pytest.mark.parametrize("mounted", [False, True])
def test_without_a_process_only_a_filesystem_that_still_exists_is_a_reason(host, mounted):
    host.process(1, "systemd", 1, "sda")
    assert reasons(host) == []
    host.process(1, "systemd", 1)
    if mounted:
        host.filesystem("sda")
    assert ["without a process" in why for why in reasons(host)] == [True] * mounted


@pytest.mark.parametrize("link", ["cwd", "fd/3"])
def test_after_a_lazy_umount_the_process_is_found_by_its_files(host, link):
    dev = filesystem_of(host.root.stat())
    host.process(77, "tail", 1)
    (host.root / "proc/77" / link).symlink_to(host.run_dir)
    assert mount_points.find_mount_users(host.root, {dev}, {dev}) == {dev: (77, "tail", False)}
    assert mount_points.find_mount_users(host.root, {dev}, ()) == {}
