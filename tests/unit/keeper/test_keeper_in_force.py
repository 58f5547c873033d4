# SPDX-License-Identifier: GPL-2.0-or-later
"""A keeper that goes on with a shorter session takes no times that do not fit, and its reload is confirmed."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from enforcer import settings
from enforcer.install import reloading
from enforcer.keeper.duties import Keeper
from enforcer.keeper.in_force import KeeperStatePublisher, fit_to_session, renew_s
from enforcer.model.guarantee import FencingTiers
from enforcer.node.identity import write_session
from enforcer.node.run_files import write_deadline
from enforcer.node.session import SessionFacts
from enforcer.util.clock import boot_ns

WATCHDOG = 'watchdog = "/dev/watchdog9"\nwatchdog_timeout = "60s"'


def configured(where: Path, store: str = "", lost: str = "") -> settings.Settings:
    (where / "enforcer.toml").write_text(
        f'[node]\nname = "node-1"\n[paths]\nrun_dir = "{where}"\nstate_dir = "{where}"\n[lost]\n{lost}\n'
        f'[store]\nkind = "etcd"\nendpoints = ["http://etcd.invalid:2379"]\nttl = "120s"\n{store}\n'
    )
    return settings.load(where / "enforcer.toml")


def session_of_20_s(where: Path, before: FencingTiers, left_s: int = 600) -> None:
    write_session(where, SessionFacts(1, 1, 20))
    write_deadline(where, boot_ns() + left_s * 10**9, cut_s=before.cut_s, watchdog_s=before.watchdog_s)


@pytest.mark.parametrize(
    ("before", "lost", "taken"),
    [
        (FencingTiers(3), 'cut = "30s"', FencingTiers(3)),
        (FencingTiers(3), 'cut = "4s"', FencingTiers(4)),
        (FencingTiers(), WATCHDOG, FencingTiers()),
        (FencingTiers(0, 4), WATCHDOG, FencingTiers(0, 4)),
    ],
    ids=["longer cut", "cut that fits", "first watchdog", "longer watchdog"],
)
def test_times_that_do_not_fit_wait_for_a_new_session(
    tmp_path: Path, before: FencingTiers, lost: str, taken: FencingTiers
) -> None:
    chosen = configured(tmp_path, lost=lost)
    session_of_20_s(tmp_path, before)
    assert fit_to_session(chosen).lost.max_tiers == taken


@pytest.mark.parametrize("left_s", [600, -5], ids=["short outage", "outage beyond the ttl"])
def test_the_ttl_is_known_after_a_keeper_that_has_not_reached_the_store(tmp_path: Path, left_s: int) -> None:
    chosen = configured(tmp_path, lost='cut = "30s"')
    session_of_20_s(tmp_path, FencingTiers(3), left_s)
    KeeperStatePublisher(chosen).start()
    write_session(tmp_path, None, "not renewed")
    assert fit_to_session(chosen).lost.cut_s == 3


def test_a_short_session_is_renewed_often_enough(tmp_path: Path) -> None:
    chosen = configured(tmp_path, 'renew = "30s"')
    assert (renew_s(chosen, 20), renew_s(chosen, 120)) == (6.4, 30)


def test_the_unit_s_reload_fails_if_the_keeper_cannot_use_valid_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    keeper = Keeper(configured(tmp_path))
    keeper._access, _ = keeper._make_session()
    monkeypatch.setattr(os, "kill", lambda *_: keeper.reload())
    file = tmp_path / "enforcer.toml"
    words = ["--config", str(file), "keeper", str(os.getpid())]
    assert reloading.main(words) == 0
    file.write_text(file.read_text().replace("http:", "https:") + f'ca = "{tmp_path}/missing"\n')
    assert reloading.main(words) == 1
    assert f"{tmp_path}/missing" in capsys.readouterr().err


def test_a_daemon_that_answers_too_late_may_still_reload_and_gets_no_signal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    signalled: list[int] = []
    monkeypatch.setattr(os, "kill", lambda pid, _: signalled.append(pid))
    monkeypatch.setattr(reloading, "_ANSWER_TIMEOUT_S", 0.01)
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(tmp_path / "control.sock"))
        silent.listen()
        assert reloading.main(["--config", configured(tmp_path).file, "daemon", "4711"]) == 1
    assert "may still reload" in capsys.readouterr().err and not signalled


def test_a_keeper_of_an_older_version_gets_its_signal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    signalled: list[int] = []
    monkeypatch.setattr(os, "kill", lambda pid, _: signalled.append(pid))
    monkeypatch.setattr(reloading, "_SILENT_S", 0)
    assert reloading.main(["--config", configured(tmp_path).file, "keeper", "4711"]) == 0
    assert signalled == [4711]
