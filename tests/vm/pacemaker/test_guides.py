# SPDX-License-Identifier: GPL-2.0-or-later
"""The clusters of the vendors' guides. Each is built, is protected by docs/pacemaker.md, and goes through its steps.

After each step the service runs where it should, no action has failed, nobody else was fenced, the client finds all its
lines, and the array has seen one writer after the other. The machines serve one cluster after the other.
"""

from __future__ import annotations

import json
from contextlib import ExitStack

import lab_recording
import pytest

from tools.lab.ha import manual
from tools.lab.ha.guides import GUIDES, NVMET_ENABLED, NVMET_ON_LUN, SERVICE
from tools.lab.ha.site import site as new_site
from tools.lab.ha.steps import Steps

pytestmark = pytest.mark.timeout(0)  # each step has its own limits
SOME = (Steps.move_and_back, Steps.mount_on_the_standby, Steps.lose_power_and_return)
# The volume first grows as the gate has found it, and then as the agent has activated it.
UPKEEP = (Steps.grow_and_snapshot, Steps.move_and_back, Steps.grow_and_snapshot, Steps.use_by_hand_on_the_active_node)
BY_HAND = (Steps.add_a_lun, Steps.keep_a_mount_in_a_container, Steps.repair)
ALL = (*UPKEEP, *SOME[1:], Steps.fail_a_stop, Steps.lose_all_power, *BY_HAND)
REFUSALS = (
    *(Steps.mount_on_the_standby, Steps.use_by_hand_on_the_active_node, Steps.use_by_hand_in_maintenance),
    *(*BY_HAND, Steps.move_by_the_lease),
)
CASES = {
    ("system_id", "sqlite"): (*ALL, Steps.use_by_hand_in_maintenance),
    **{(name, guide.store): SOME for name, guide in GUIDES.items() if name != "system_id"},
    ("tagging", "sqlite"): (Steps.grow_and_snapshot, *SOME, Steps.reboot),  # ext4, and a stop that writes
    ("system_id", "etcd"): (Steps.move_by_the_lease, *ALL),
    ("system_id", "sanlock"): (Steps.move_by_the_lease, *ALL),
}


class Machines:
    def __init__(self, kernel):
        self.stack = ExitStack()
        self.good = None  # a site whose last case has passed
        self._kernel = kernel

    def with_cluster(self, guide):
        site, self.good = self.good, None
        if site:
            manual.begin_anew(site)
        else:
            self.stack.close()
            site = self.stack.enter_context(new_site(self._kernel))
        site.build(guide)
        return site


@pytest.fixture(scope="module")
def machines(request):
    made = Machines(request.config.getoption("--kernel"))
    with made.stack:
        yield made


def without_the_gate(machines, guide, taken):
    """Say whose fault a failed step is."""
    try:
        steps = Steps(machines.with_cluster(guide))
        for step in taken:
            if step not in REFUSALS:
                step(steps)
    except Exception as error:
        return f"it fails without the gate too: {error}"
    return "it works without the gate, so the fault is ours"


def test_nvmet_on_a_lun_is_named_before_it_is_enforced_and_then_does_not_start(machines):
    site = machines.with_cluster(NVMET_ON_LUN)
    one, two = site.nodes
    assert site.sh(one, f"cat {NVMET_ENABLED}") == "1"
    manual.install(site)
    manual.begin_trial(site)
    site.on_both(lambda node: site.sh(node, "systemctl start enforcerd"))
    assert "resource namespace (nvmet-namespace) would not start" in site.sh(two, "enforcer doctor --json")
    (skipped,) = json.loads(two.run("enforcer policy promote --all --json", 300).out)["skipped"]
    assert skipped["reason"] == "pacemaker"
    assert "should not enforce" in site.sh(two, f"enforcer policy promote {skipped['rule']}")
    site.sh(one, f"crm_resource -Q -r {SERVICE} --ban")
    site.settle()
    assert site.sh(two, f"cat {NVMET_ENABLED}") == "0"
    lab_recording.save(site, "nvmet-lun")
    machines.good = site


@pytest.mark.parametrize("name", ["system_id", "md"])
def test_a_cluster_boots_and_moves_under_the_hold_and_no_line_mounts_its_disk(machines, name):
    site = machines.with_cluster(GUIDES[name])
    steps = Steps(site)
    try:
        manual.install(site)
        manual.enforce(site, GUIDES[name].store)
        if name == "system_id":
            steps.grow_and_snapshot()
        steps.rely_on_the_hold()
        steps.boot_under_the_hold()
        steps.move_and_back()
    except Exception:
        print(site.diagnosis(), flush=True)
        raise
    machines.good = site


@pytest.mark.parametrize("store", ["sqlite", "etcd"])
def test_a_cluster_of_0_6_is_upgraded_while_it_runs(machines, store):
    site = machines.with_cluster(GUIDES["system_id"])
    steps = Steps(site)
    try:
        manual.install(site, manual.package_0_6())
        if store == "etcd":
            manual.enforce_0_6_on_etcd(site)
        else:
            manual.enforce(site, store)
        assert site.sh(site.nodes[0], "enforcer version").startswith("enforcer 0.6.0")
        steps.upgrade()
    except Exception:
        print(site.diagnosis(), flush=True)
        raise
    machines.good = site


@pytest.mark.parametrize(("name", "store"), CASES)
def test_a_cluster_that_is_protected_while_it_runs_goes_through_its_steps(machines, name, store):
    site = machines.with_cluster(GUIDES[name])
    steps, taken = Steps(site), []
    try:
        manual.install(site)
        lab_recording.begin(site)
        manual.enforce(site, store)
        steps.check()
        for step in CASES[name, store]:
            site.lab.say(f"===== {name} on {store}: {step.__name__}")
            taken.append(step)
            step(steps)
            if step is Steps.mount_on_the_standby and store == GUIDES[name].store:
                lab_recording.save(site, name)
    except Exception as error:
        print(site.diagnosis(), flush=True)
        if taken and taken[-1] not in REFUSALS:
            error.add_note(f"{taken[-1].__name__}: {without_the_gate(machines, GUIDES[name], taken)}")
        raise
    machines.good = site if store != "sanlock" else None
