# SPDX-License-Identifier: GPL-2.0-or-later
"""The step ``iscsi`` with the real open-iscsi, and a target that has several portals."""

from __future__ import annotations

import pytest
from lab_paths import works

from tools.lab import pace
from tools.lab.san import fabric
from tools.lab.san.fabric import ISCSI
from tools.lab.uses import ways

TARGET, ODD = fabric.name(ISCSI), "iqn.2026-11.lab:Array_B"
ONE, TWO, THREE = (fabric.portal_address(ISCSI, portal) for portal in fabric.PORTALS[ISCSI])
HERE = "/run/prepared"
RULE = """
[[rule]]
id = "login"
on = ["mount"]
match = {{ device = "nvme-uuid.5a4d45c1*" }}
undo_after_use = true
prepare = [{steps}]
"""
ODD_TARGET = f"""set -e; group=/sys/kernel/config/target/iscsi/{ODD}/tpgt_1; mkdir -p $group/np/{ONE}:3261
echo 0 >$group/attrib/authentication; echo 1 >$group/attrib/generate_node_acls; echo 1 >$group/enable"""


class Site:
    """The first node, logged out of all portals."""

    def __init__(self, san):
        self.san, self.node = san, san.nodes[0]
        self.initiator = san.initiators[self.node]
        self.initiator.logout(ISCSI)
        self.disk = self.initiator.device(san.namespace)  # on NVMe, so it is there whatever the steps do
        works(san, self.node, f"mkdir -p {HERE} && mkfs.ext4 -qF {self.disk} && echo {TWO} portal-two >>/etc/hosts")

    def sessions(self):
        return sorted(line.split()[2].split(",")[0] for line in self.node.run("iscsiadm -m session").out.splitlines())

    def mount(self, *portals, target=TARGET, timeout="30s"):
        """Mount with one step for each portal. Return the result, and the records of the steps."""
        keys = [f', portal = "{portal}"' for portal in portals] or [""]
        steps = ", ".join(f'{{ iscsi = "{target}", timeout = "{timeout}"{key} }}' for key in keys)
        policy = self.san.policy.replace("[[rule]]", RULE.format(steps=steps) + "[[rule]]", 1)
        self.node.put("/run/policy.d/10-san.toml", policy)
        assert "generation" in self.san.ask(self.node, "policy-reload")
        before = len(self.told())
        result = self.node.run(f"{ways.BY_MOUNT2} -t ext4 {self.disk} {HERE}")
        pace.until(10, lambda: self.told()[before:], f"no step has left a record: {result}")
        print([each["reason"] for each in self.san.records(self.node)[-5:]])  # why a mount was refused
        return result, self.told()[before:]

    def told(self):
        return [each["reason"] for each in self.san.records(self.node) if each["kind"] == "prepare"]

    def umount(self):
        before = len(self.told())
        works(self.san, self.node, f"umount {HERE}")
        pace.until(60, lambda: "taken back" in str(self.told()[before:]), "nothing is taken back", every_s=0.5)
        assert self.told()[-1].endswith("was taken back"), self.told()


@pytest.fixture
def site(san):
    return Site(san)


def at(*addresses):
    return [f"{address}:3260" for address in addresses]


def test_a_step_logs_in_to_its_own_portal_and_logs_out_of_no_other(site):
    site.initiator.login(ISCSI, 1)
    site.initiator.wait_for(site.san.lun, (1,))
    for portals, wanted in (
        ([TWO], at(ONE, TWO)),
        ([f"{ONE}:3260,1", f"{THREE}:3260,3"], at(ONE, THREE)),
        (["portal-two"], at(ONE, TWO)),
        ([], at(ONE, TWO, THREE)),
    ):
        result, told = site.mount(*portals)
        assert result.ok and site.sessions() == wanted and "warning" not in str(told), (portals, result, told)
        site.umount()
        assert site.sessions() == at(ONE), portals


def test_a_name_with_capitals_is_found_however_the_rule_spells_it(site):
    site.san.array.machine.run(ODD_TARGET, check=True)
    works(site.san, site.node, f"iscsiadm -m node -T {ODD} -p {ONE}:3261,1 -o new")
    for target in (ODD, ODD.lower()):
        result, told = site.mount(target=target)
        assert result.ok and site.sessions() == [f"{ONE}:3261"], (result, told)
        site.umount()
        assert site.sessions() == []


def test_the_mount_goes_on_with_a_warning_while_any_portal_answers(site):
    site.san.array.portal(ISCSI, 1, on=False)
    for portals, wanted in (([], at(TWO, THREE)), ([ONE, TWO], at(TWO)), ([TWO, ONE], at(TWO))):
        result, told = site.mount(*portals)
        assert result.ok and site.sessions() == wanted, (portals, result, told)
        assert [each for each in told if each.startswith("warning") and f"{ONE}:3260" in each], told
        site.umount()
        assert site.sessions() == []
    result, told = site.mount(ONE, timeout="3s")
    assert not result.ok and f"no session with {TARGET} at {ONE}:3260" in told[-1], (result, told)


def test_a_session_that_has_failed_does_not_count_and_is_not_logged_out(site):
    site.initiator.login(ISCSI, 1)
    site.san.array.portal(ISCSI, 1, on=False)
    failed = "grep -q FAILED /sys/class/iscsi_session/*/state"
    pace.until(60, lambda: site.node.run(failed).ok, "the session does not fail", every_s=1)
    result, told = site.mount(ONE, timeout="3s")
    assert not result.ok and "no session" in told[-1], (result, told)
    assert site.sessions() == at(ONE)
