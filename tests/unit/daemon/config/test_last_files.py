# SPDX-License-Identifier: GPL-2.0-or-later
"""After a mistake in a file, the programs start with the files that loaded last."""

from __future__ import annotations

import errno
import shutil

import pytest
from lab_node import run
from test_daemon_reload import ONE, TWO, endpoint, write

from enforcer import settings
from enforcer.daemon.config import last_policy
from enforcer.daemon.config.reload import DaemonConfiguration
from enforcer.linux.files import atomic_file
from enforcer.util.errors import BadConfiguration


def start(place, *, audit_only=False, given=False):
    return DaemonConfiguration(
        settings.load_for_start(place / "enforcer.toml"), audit_only=audit_only, policy_given=given
    )


def in_force(files):
    return endpoint(files), str(files.first_policy.defaults.implicit)


@pytest.mark.parametrize(
    ("url", "implicit", "wanted"),
    [("htp://x", "allow", (ONE, "allow")), (TWO, "alow", (TWO, "deny")), ("htp://x", "alow", (ONE, "deny"))],
)
def test_the_copy_stands_in_for_the_file_with_the_error_at_each_start(tmp_path, caplog, url, implicit, wanted):
    write(tmp_path, ONE, "deny")
    start(tmp_path)
    write(tmp_path, url, implicit)
    assert in_force(start(tmp_path)) == in_force(start(tmp_path)) == wanted
    assert ("enforcer.toml:5" in caplog.text, "90-default.toml:2" in caplog.text) == (url != TWO, implicit == "alow")


@pytest.mark.parametrize(("url", "implicit"), [("htp://x", "deny"), (ONE, "alow")])
def test_without_a_copy_the_error_ends_the_start(tmp_path, url, implicit):
    write(tmp_path, url, implicit)
    with pytest.raises(BadConfiguration, match=r"\.toml:\d+: "):
        start(tmp_path)


def test_only_a_reload_that_succeeds_renews_the_copies(tmp_path):
    write(tmp_path, ONE, "allow")
    files = start(tmp_path)
    write(tmp_path, TWO, "deny")
    run(files.reload(2))
    write(tmp_path, ONE, "alow")
    with pytest.raises(BadConfiguration):
        run(files.reload(3))
    write(tmp_path, "htp://x", "alow")
    assert in_force(start(tmp_path)) == (TWO, "deny")


def test_a_directory_of_the_policy_that_has_gone_is_an_error_too(tmp_path):
    write(tmp_path, ONE, "deny")
    start(tmp_path)
    shutil.rmtree(tmp_path / "policy.d")
    assert in_force(start(tmp_path)) == (ONE, "deny")


def test_a_trial_neither_leaves_its_policy_to_the_service_nor_gets_that_of_the_service(tmp_path):
    write(tmp_path, ONE, "deny")
    start(tmp_path, audit_only=True)
    write(tmp_path, ONE, "allow")
    start(tmp_path, given=True)
    write(tmp_path, ONE, "alow")
    assert in_force(start(tmp_path)) == (ONE, "deny")
    with pytest.raises(BadConfiguration):
        start(tmp_path, given=True)


@pytest.mark.parametrize("damage", [b"", b"[]", b'{"files": [["a", "[[rule"]]}', b'{"files": [["a", 1]]}', b"\xff"])
def test_a_damaged_copy_leaves_the_message_of_the_real_file(tmp_path, damage):
    write(tmp_path, ONE, "deny")
    last_policy.file_for(start(tmp_path).loaded.settings).write_bytes(damage)
    write(tmp_path, ONE, "alow")
    with pytest.raises(BadConfiguration, match=r"90-default\.toml:2"):
        start(tmp_path)


def test_only_root_reads_the_copies_and_keeper_and_offline_commands_use_them(tmp_path):
    file = write(tmp_path, ONE, "deny")
    copies = settings.last_copy_path(str(file)), last_policy.file_for(start(tmp_path).loaded.settings)
    assert [each.stat().st_mode & 0o777 for each in copies] == [0o600] * 2
    file.write_text("[stor")
    assert settings.load_for_start(file, fencing=False).store.endpoints == (ONE,)
    assert settings.load_for_repair(file).paths.run_dir == f"{tmp_path}/run"


def test_a_full_disk_keeps_no_daemon_from_starting(tmp_path, monkeypatch, caplog):
    def full(path, *_, **__):
        raise OSError(errno.ENOSPC, "No space left on device", str(path))

    write(tmp_path, ONE, "deny")
    monkeypatch.setattr(atomic_file, "write", full)
    assert in_force(start(tmp_path)) == (ONE, "deny") and caplog.text.count("cannot keep a copy") == 2


def test_a_trial_with_other_settings_leaves_the_copy_of_the_service(tmp_path):
    file = write(tmp_path, ONE, "deny")
    start(tmp_path)
    other = shutil.copy(write(tmp_path, ONE, "allow"), tmp_path / "other.toml")
    DaemonConfiguration(settings.load_for_start(other), audit_only=False, policy_given=False)
    assert file == write(tmp_path, ONE, "alow") and in_force(start(tmp_path)) == (ONE, "deny")


@pytest.mark.parametrize("fencing", [True, False], ids=["daemon", "keeper"])
def test_all_programs_choose_the_same_content_also_if_only_the_daemon_reads_the_error(tmp_path, fencing):
    file = write(tmp_path, ONE, "deny")
    start(tmp_path)
    text = write(tmp_path, TWO, "deny").read_text()
    assert settings.load_for_start(file, fencing=fencing).store.endpoints == (TWO,)
    file.write_text(text + "[findings]\nacept = []\n")
    assert settings.load_for_start(file, fencing=fencing).store.endpoints == (ONE,)


@pytest.mark.parametrize("exists", [False, True])
def test_a_mistyped_file_of_the_store_is_an_error_too(tmp_path, exists):
    def name(ca):
        file = write(tmp_path, ONE.replace("http", "https"), "deny")
        file.write_text(file.read_text().replace("[paths]", f'ca = "{tmp_path / ca}"\n[paths]'))

    for ca in ("ca.pem", "ca.pme")[: 1 + exists]:
        (tmp_path / ca).touch()
    name("ca.pem")
    start(tmp_path)
    name("ca.pme")
    for _ in range(2):
        assert start(tmp_path).loaded.settings.store.ca == str(tmp_path / ("ca.pme" if exists else "ca.pem"))
