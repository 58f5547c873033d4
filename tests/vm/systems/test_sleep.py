# SPDX-License-Identifier: GPL-2.0-or-later
"""systemd puts no machine to sleep while one of its leases promises a cut.

The kernel's test mode ends each real sleep after it has frozen all processes.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tools.lab import pace
from tools.lab.promise import CUT
from tools.lab.systems import packaged
from tools.lab.systems.packaged import OWN, Site

KINDS = ("suspend", "hibernate", "hybrid-sleep", "suspend-then-hibernate")
MOUNT = f"mount /dev/disk/by-id/wwn-{OWN:#x} /mnt"
HOOK = "/usr/lib/systemd/system-sleep/mount"
WHY = "this machine must not sleep: a lease promises a cut"


@pytest.fixture(scope="module", params=["bookworm", "trixie"])
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    with packaged.site(request.param, "6.12") as made:
        made.install()
        made.configure()
        made.node.put("/etc/enforcer/enforcer.toml", made.node.get("/etc/enforcer/enforcer.toml").decode() + CUT)
        made.sh("echo freezer > /sys/power/pm_test && echo 0 > /sys/module/suspend/parameters/pm_test_delay")
        made.sh("systemctl enable --now enforcerd")
        yield made


def offers_a_cut(site: Site) -> None:
    def does() -> bool:
        return bool(json.loads(site.node.run("enforcer status --json", 120).out)["lost"]["guarantee"] == "cut")

    pace.until(120, does, "no cut is promised", every_s=2)


def promised(site: Site) -> list[str]:
    assert site.lab.etcd is not None
    return [record.value["guarantee"] for record in site.lab.etcd.leases().values()]


def unmount(site: Site) -> None:
    site.sh("umount /mnt")
    pace.until(60, lambda: not promised(site), "the lease stays", every_s=1)


def slept(site: Site) -> int:
    return int(site.sh("cat /sys/power/suspend_stats/success"))


def sleeps(site: Site) -> bool:
    before = slept(site)
    started = site.node.run("systemctl start suspend.target", 120).ok
    assert started == (slept(site) > before)
    return started


def refusals(site: Site, kind: str) -> int:
    return site.sh(f"journalctl --sync; journalctl -b -o cat -u systemd-{kind}.service").count(WHY)


def test_no_kind_of_sleep_begins_until_the_lease_has_gone(site: Site) -> None:
    offers_a_cut(site)
    assert sleeps(site), "no lease promises anything yet"
    offers_a_cut(site)
    site.sh(MOUNT)
    assert promised(site) == ["cut"] and not sleeps(site)
    before = slept(site)
    for kind in KINDS:
        assert not site.node.run(f"systemctl start {kind}.target", 120).ok
    site.node.run("systemctl suspend --ignore-inhibitors", 120)
    pace.until(60, lambda: [refusals(site, kind) for kind in KINDS] == [3, 1, 1, 1], "the journal gives no reason")
    site.sh("systemctl stop enforcerd enforcer-keeper")
    assert not sleeps(site) and slept(site) == before
    site.sh("systemctl start enforcerd")
    assert not sleeps(site)
    unmount(site)
    site.sh("systemctl suspend")
    pace.until(60, lambda: slept(site) > before, "it does not sleep again", every_s=1)


def test_a_lease_promises_nothing_once_a_sleep_has_begun(site: Site) -> None:
    offers_a_cut(site)
    site.node.put(HOOK, f'#!/bin/sh\n[ "$1" = post ] || {MOUNT}\n', 0o755)
    assert sleeps(site) and promised(site) == ["none"]
    site.sh(f"rm {HOOK}")
    unmount(site)


def test_the_machine_sleeps_after_each_remedy(site: Site) -> None:
    offers_a_cut(site)
    site.sh(f"{MOUNT} && systemctl stop enforcerd && umount /mnt")
    assert promised(site) == ["cut"] and not sleeps(site)
    site.sh("enforcer off --yes")
    assert sleeps(site)
    site.sh("enforcer on")
    pace.until(120, lambda: not promised(site), "the lease stays", every_s=1)
    site.sh("dpkg -r mount-enforcer && ! ls -d /usr/lib/systemd/system/systemd-{suspend,hibernate}.service.d")
    assert sleeps(site)
