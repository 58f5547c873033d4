# SPDX-License-Identifier: GPL-2.0-or-later
"""The life of the Debian package on a Debian 13 with systemd. The cases run in their order on one machine."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator

import pytest

from tools.lab import pace
from tools.lab.systems import packaged, server
from tools.lab.systems.packaged import FSTAB, UNITS, Site

WRITE = "mountpoint /srv/db && echo x > /srv/db/f && sync /srv/db/f"


@pytest.fixture(scope="module")
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    with packaged.site("trixie", request.config.getoption("--kernel")) as made:
        yield made


def shown(site: Site, unit: str, what: str) -> str:
    return site.sh(f"systemctl show --value -p {what} {unit}")


def test_installing_starts_nothing_and_refuses_nothing(site: Site) -> None:
    assert "nothing is enforced yet" in site.install()
    assert not site.refuses() and shown(site, "enforcerd", "ActiveState") == "inactive"
    site.configure()
    site.sh("getent group enforcer && enforcer doctor --strict")


def test_after_a_reboot_fstab_is_mounted_under_a_lease_and_the_other_lun_is_refused(site: Site) -> None:
    site.node.put("/etc/fstab", FSTAB)
    site.sh(f"systemctl --no-reload enable {UNITS}")
    site.node.reboot(600)
    site.sh(WRITE)
    assert len(site.leases()) == 1 and site.refuses()
    gate, local = (int(shown(site, unit, "ActiveEnterTimestampMonotonic")) for unit in ("enforcerd", "local-fs.target"))
    assert 0 < gate <= local and "ordering cycle" not in site.sh("journalctl -b _PID=1")
    print(site.sh("COLUMNS=80 enforcer selftest"))


def test_a_stop_and_a_crash_leave_the_mount_and_the_refusals(site: Site) -> None:
    before = site.leases()
    site.sh(f"systemctl stop enforcerd && {WRITE}")
    assert site.refuses()
    site.sh("systemctl start enforcerd && systemctl kill --kill-whom=main -s KILL enforcerd")
    assert site.refuses()
    pace.until(
        180,
        lambda: shown(site, "enforcerd", "ActiveState,NRestarts").split() in (["active", "1"], ["1", "active"]),
        "it stays down",
        every_s=3,
    )
    site.sh(WRITE)
    assert site.leases() == before


def test_a_reload_with_an_error_fails_and_the_daemons_go_on(site: Site) -> None:
    pids = shown(site, UNITS, "MainPID")
    site.node.put("/etc/enforcer/policy.d/20-wrong.toml", "[[rule]\n")
    assert "20-wrong.toml:1" in site.sh("! systemctl reload enforcerd && COLUMNS=200 enforcer status")
    site.sh("rm /etc/enforcer/policy.d/20-wrong.toml && echo [wrong >> /etc/enforcer/enforcer.toml")
    site.sh("! systemctl reload enforcer-keeper && ! systemctl reload enforcerd")
    site.configure()
    site.sh("systemctl reload enforcer-keeper && systemctl reload enforcerd")
    assert "files-differ" not in site.sh("enforcer status --json")
    site.sh(f"systemctl is-active enforcerd enforcer-keeper && {WRITE}")
    assert shown(site, UNITS, "MainPID") == pids


def test_a_new_ttl_is_pending_until_the_named_command_is_typed(site: Site) -> None:
    def ttl_s() -> float:
        return float(json.loads(site.sh("enforcer status --json"))["store"]["ttl_s"])

    site.sh("""sed -i 's/^ttl = .*/ttl = "70s"/' /etc/enforcer/enforcer.toml""")
    site.sh("systemctl restart enforcer-keeper enforcerd")
    assert ttl_s() == 60 and "enforcer store new-session" in site.sh("COLUMNS=200 enforcer status")
    assert "enforcer drain && enforcer store new-session" in site.sh(f"! enforcer store new-session && {WRITE}")
    site.sh("enforcer drain && enforcer store new-session")
    assert ttl_s() == 70 and "-pending" not in site.sh("enforcer status --json")
    site.sh(f"systemctl start /srv/db && {WRITE}")


def test_an_upgrade_replaces_daemons_and_programs_and_keeps_the_lease(site: Site) -> None:
    before, pids = site.leases(), set(shown(site, UNITS, "MainPID").split())
    assert "did not start" not in site.install(later=1)
    assert pids & set(shown(site, UNITS, "MainPID").split()) == {"0"}
    assert "have taken over" in site.sh("journalctl -b -u enforcerd")
    site.sh(WRITE)
    assert site.leases() == before and site.refuses()


def test_it_is_not_removed_while_a_lease_is_in_use(site: Site) -> None:
    assert "enforcer drain" in site.sh("! dpkg -r mount-enforcer")
    site.sh(f"systemctl is-active enforcerd && {WRITE}")


def test_a_planned_reboot_releases_the_lease_and_enforcer_off_loads_nothing(site: Site) -> None:
    site.node.spawn("systemctl reboot")
    site.node.wait_gone(300)
    assert site.leases() == []
    site.node.append = "enforcer=off"
    site.node.start(timeout_s=600)
    assert "/etc/fstab:1 relies on the gate" in site.sh("! mountpoint /srv/db && journalctl -b")
    site.sh(f"mount /srv/db && {WRITE} && test ! -e /sys/fs/bpf/enforcer && ! pgrep -f '[e]nforcer[.]'")
    assert site.leases() == [] and not site.refuses()
    assert "timed out" not in site.sh("journalctl -b -1 _PID=1")


def test_with_errors_in_both_files_the_node_boots_with_those_that_loaded_last(site: Site) -> None:
    site.node.put("/etc/enforcer/policy.d/20-wrong.toml", "[[rule]\n")
    site.sh("echo [wrong >> /etc/enforcer/enforcer.toml")
    site.node.append = ""
    site.node.reboot(600)
    assert site.sh("journalctl -b -u enforcerd").count("20-wrong.toml:1") == 1
    site.sh(f"systemctl start /srv/db && {WRITE}")
    assert site.leases() and site.refuses()
    status = site.sh("enforcer status --json")
    assert "files-differ" in status and "20-wrong.toml:1" in status and "enforcer.toml:" in status
    site.configure()
    site.sh("rm /etc/enforcer/policy.d/20-wrong.toml && enforcer drain && systemctl stop enforcerd")


def test_without_its_modules_it_says_so_once_and_stays_down(site: Site) -> None:
    modules = "/usr/lib/python3/dist-packages/enforcer"
    site.sh(f"mv {modules} {modules}-away && ! systemctl start enforcerd")
    time.sleep(5)
    assert shown(site, "enforcerd", "ActiveState") == "failed"
    assert site.sh("journalctl -b -u enforcerd").count("No module named") == 1
    site.sh(f"mv {modules}-away {modules} && systemctl start enforcerd")


def test_removing_ends_enforcement_and_purging_leaves_only_the_policy(site: Site) -> None:
    assert site.refuses()
    assert "/etc/fstab:1 requires" in site.sh("dpkg -r mount-enforcer")
    assert not site.refuses()
    site.sh(
        "! pgrep -f '[e]nforcer[.][a-z]*[.]main' && test -s /var/log/enforcer/audit.jsonl && dpkg -P mount-enforcer"
    )
    left = site.sh("find /etc /usr /var /sys/fs/bpf -xdev -path '*enforcer*' ! -type d ! -name lab.conf")
    assert left == "/etc/enforcer/policy.d/10-site.toml"


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_an_installation_by_pip_enforces_after_setup(site: Site, source: str) -> None:
    wheel = {"wheel": server.bring_own_wheel, "git": server.bring_wheel_from_git}[source](site.node)
    venv = f"/opt/{source}"
    pip = f"{venv}/bin/python $(ls /usr/share/python-wheels/pip-*)/pip"
    site.sh(f"python3 -m venv --without-pip {venv} && {pip} install --no-compile {wheel} && {venv}/bin/enforcer setup")
    site.configure()
    site.sh(f"systemctl restart enforcer-keeper enforcerd && systemctl start /srv/db && {WRITE}")
    assert venv in site.sh("cat /proc/$(systemctl show -P MainPID enforcerd)/cmdline")
    assert site.refuses() and len(site.leases()) == 1
