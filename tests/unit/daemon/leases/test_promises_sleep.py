# SPDX-License-Identifier: GPL-2.0-or-later
"""A sleep and a promise of self-fencing never both begin. The shipped script meets the daemon's own files."""

import asyncio
import subprocess
from pathlib import Path

import pytest
from lab_node import A1, ME, run
from lab_waiting import pass_s, until

from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.install import layout
from enforcer.model.disks.resource import Mode
from enforcer.model.guarantee import CutReadiness, FencingTiers
from enforcer.model.lease import SELF_FENCING, Guarantee, Lease
from enforcer.model.lifecycle import LeaseState, Phase
from enforcer.node import run_files
from enforcer.node.guarantee_offer import current_offer, record_allowed
from enforcer.node.identity import write_session
from enforcer.node.named_lease_file import NamedLeaseEntry, write_named
from enforcer.node.session import SessionFacts
from enforcer.settings import Settings
from enforcer.settings.lost import HypervisorPauses, LostSettings
from tools.rig.leases import lab_promises

SHIPPED = layout.shipped(Path("/usr"))


class Machine:
    def __init__(self, node, place):
        self.node, self.place, self.run_dir = node, place, place / "run"
        self.run_dir.mkdir()
        write_session(self.run_dir, SessionFacts(1, 1, 20), tiers=FencingTiers(3.0, 10.0))
        self.said = ""

    def daemon(self, *, adopted=True):
        return lab_promises(
            self.node.devices.catalogue, self.run_dir, store=StoreHealth(adopted=adopted), root=self.node.sysfs
        )

    def script(self, when, usual="run"):
        text = SHIPPED["/usr/lib/enforcer/sleep"].text.replace("/run/enforcer", str(self.place / usual))
        command = ["sh", "-c", text.replace("/etc/enforcer", str(self.place)), "sleep", when, "systemd-suspend"]
        done = subprocess.run(command, capture_output=True, text=True)
        self.said = done.stdout
        return done.returncode == 0

    def sleeps(self, usual="run"):
        slept, said = self.script("before", usual), self.said
        assert self.script("after", usual) and slept != ("must not sleep" in said)
        return slept

    def offers(self):
        return current_offer(self.run_dir, CutReadiness("")).guarantee


@pytest.fixture
def machine(node, tmp_path):
    return Machine(node, tmp_path)


def held(guarantee, phase=Phase.LIVE):
    return {A1: OwnLease(Lease(A1, Mode.EX, ME, 7, "", guarantee), LeaseState(phase, 7))}


@pytest.mark.parametrize("kind", ["suspend", "hibernate", "hybrid-sleep", "suspend-then-hibernate"])
def test_each_kind_of_sleep_runs_the_script(kind):
    assert "/usr/lib/enforcer/sleep before" in SHIPPED[f"{layout.UNITS}/systemd-{kind}.service.d/10-enforcer.conf"].text


@pytest.mark.parametrize("guarantee", Guarantee)
def test_only_self_fencing_keeps_the_machine_awake_and_only_until_the_release_has_ended(machine, guarantee):
    daemon = machine.daemon()
    assert machine.sleeps()
    for phase in (Phase.LIVE, Phase.CLOSING):
        daemon.publish(held(guarantee, phase), [A1])
        assert machine.sleeps() == (guarantee not in SELF_FENCING)
    daemon.publish({}, [A1])
    assert machine.sleeps()


def test_a_new_daemon_keeps_it_awake_until_the_store_has_answered(machine):
    machine.daemon().publish(held(Guarantee.WATCHDOG, Phase.CLOSING))
    machine.daemon(adopted=False).publish({})
    assert not machine.sleeps()
    machine.daemon().publish({})
    assert machine.sleeps()


def test_a_grant_in_flight_keeps_it_awake_but_not_for_ever(machine):
    async def scenario():
        pass_s(0)
        daemon = machine.daemon()
        assert daemon.arm([A1], Guarantee.CUT) is Guarantee.CUT and not machine.sleeps()
        running = asyncio.create_task(daemon.run())
        await asyncio.sleep(0)
        pass_s(11)
        await until(machine.sleeps)
        running.cancel()

    run(scenario())


def test_nothing_is_promised_or_becomes_usable_during_a_sleep(machine):
    daemon = machine.daemon()
    assert machine.script("before") and machine.offers() is Guarantee.NONE
    assert daemon.arm([A1], Guarantee.CUT) is Guarantee.NONE
    daemon.publish(held(Guarantee.NONE), [A1])
    with pytest.raises(OSError, match="going to sleep"):
        daemon.publish(held(Guarantee.CUT), [A1])
    assert machine.script("after") and machine.offers() is Guarantee.CUT
    daemon.publish(held(Guarantee.CUT), [A1])


def test_a_refused_sleep_costs_no_promise(machine):
    machine.daemon().publish(held(Guarantee.CUT))
    assert not machine.script("before") and machine.offers() is Guarantee.CUT


def test_a_command_under_a_cut_keeps_it_awake_until_the_gate_is_off(machine):
    write_named(machine.run_dir, (NamedLeaseEntry("job", 7),))
    assert machine.sleeps()
    write_named(machine.run_dir, (NamedLeaseEntry("job", 7, promised=True),))
    (machine.run_dir / "off").touch()
    assert not machine.sleeps(), "enforcer off has not looked for uses yet"
    (machine.run_dir / "disarmed").touch()
    assert machine.sleeps()


def test_a_file_of_promises_that_cannot_be_read_keeps_it_awake(machine):
    (machine.run_dir / "promised.json").mkdir()
    assert not machine.sleeps()


@pytest.mark.parametrize(
    "text", ['[paths]\nrun_dir = "{}" # moved\n', "paths = {{ 'run_dir' = '{}' }}", '[paths]\nrun_dir = """{}"""']
)
def test_another_run_directory_counts_too(machine, text):
    (machine.place / "enforcer.toml").write_text(text.format(machine.run_dir))
    assert machine.script("before", "usual") and machine.offers() is Guarantee.NONE
    assert machine.script("after", "usual") and machine.offers() is Guarantee.CUT
    machine.daemon().publish(held(Guarantee.CUT))
    assert not machine.sleeps("usual")


@pytest.mark.parametrize("cut_s", [0.0, 0.5])
def test_a_sleep_that_cannot_be_noted_is_refused_only_where_a_promise_could_follow(machine, cut_s):
    run_files.write_deadline(machine.run_dir, 1, cut_s=cut_s, watchdog_s=0.0)
    (machine.run_dir / "sleeping").touch()
    assert machine.sleeps() == (not cut_s)


def test_a_pool_gets_no_withdrawn_reset_from_its_older_members(machine):
    record_allowed(machine.run_dir, Settings(lost=LostSettings(cut_s=3.0, hypervisor_pauses=HypervisorPauses.NO)))
    assert machine.daemon().arm([A1], Guarantee.WATCHDOG) is Guarantee.NONE
