# SPDX-License-Identifier: GPL-2.0-or-later
"""The judges for yes, and those of each lease's promise, complain when things go wrong behind the product's back."""

import base64
from types import SimpleNamespace

import pytest
from lab_site import TTL_S, away, hold

from enforcer.kernel import abi
from enforcer.node import run_files
from enforcer.util.clock import boot_ns
from tools.simulation import plans, runs
from tools.simulation.conditions import Conditions, Fault
from tools.simulation.episodes.drills import SILENCES, Drill, hold_drill
from tools.simulation.etcd import ROOT
from tools.simulation.judges import promises as judges_promises
from tools.simulation.judges.quiet import Attempt, settle
from tools.simulation.network import FAULTS
from tools.simulation.play import READY_S, calm
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step
from tools.simulation.storage import Setup


def _judges(breaks, **setup):
    """Name the judges that complain."""

    def story(site):
        sleep(READY_S)
        breaks(site)

    result = runs.run(story, Setup(ttl_s=TTL_S, **setup))
    print(result.trace)
    return list(result.complaints)


def _steal_leases(site):
    for key in site.etcd.records("res/"):
        delete = {"request_delete_range": {"key": base64.b64encode(f"{ROOT}res/{key}".encode()).decode()}}
        site.etcd.call("/v3/kv/txn", {"success": [delete]}, "node-1 daemon 1")


def test_a_free_disk_must_work_at_the_first_try():
    def breaks(site):
        settle(site)
        site.nodes[1].boot.kill("daemon", 1)
        Attempt(site, Step("mount", 1)).must_work("stuck")

    assert _judges(breaks) == ["stuck"]


def test_a_free_disk_must_work_at_once():
    def breaks(site):
        with site.nodes[0].conditions.under(Fault("slow", 2)):
            calm(site)

    assert _judges(breaks) == ["stuck"]


def test_a_takeover_that_is_due_must_work():
    def breaks(site):
        for lun in site.luns:
            lun.array.ignored |= {"abort", "preempt"}
        hold_drill(site, Drill("power"))

    assert _judges(breaks, takeover="reserve") == ["no-takeover"]


def test_a_remedy_must_end_its_refusal():
    def breaks(site):
        site.nodes[1].boot.verb = lambda *_, **__: {"ok": True}
        hold_drill(site, Drill("power"))

    assert _judges(breaks) == ["bad-remedy"]


def test_a_new_lease_must_promise_what_the_settings_say():
    def breaks(site):
        run_dir = site.nodes[0].boot.host.root / "run"
        site.nodes[0].boot.users.spawn(
            lambda: run_files.write_heartbeat(run_dir, run_files.RevokerHeartbeat(boot_ns() + 10**12, 0, unable="no"))
        )
        site.judges.warning = lambda *_: None  # it would complain first
        hold_drill(site, Drill("move"))

    assert _judges(breaks, takeover="cut") == ["no-promise"]


def test_a_probe_must_start_no_takeover():
    def breaks(site):
        def open_as_dd(task, device, real=site.nodes[1].boot.kernel.open, **_):
            task.comm = "dd"
            return real(task, device)

        site.nodes[1].boot.kernel.open = open_as_dd
        hold_drill(site, Drill("power", probe=True))

    assert _judges(breaks, takeover="cut") == ["probe"]


def test_a_node_must_get_a_session_again():
    def breaks(site):
        site.nodes[1].boot.kill("keeper", 1000)
        with site.nodes[1].conditions.under(Fault("kill-keeper", hits=1)):
            sleep(TTL_S)
            settle(site)

    assert _judges(breaks) == ["no-session"]


def test_a_writer_with_the_promise_of_a_cut_must_be_silent_when_its_session_ends():
    def breaks(site):
        hold(site, "mount")
        next(each for each in world.processes if each.name == "node-0.1 revoker").killed = True
        with away(site.nodes[0]):
            sleep(TTL_S + 1)

    assert _judges(breaks, takeover="cut") == ["broken-cut"]


def test_a_use_that_was_cut_must_never_write_again():
    def breaks(site):
        boot = site.nodes[0].boot
        hold(site, "mount")
        (disk,) = boot.kernel.block.disks()
        with away(site.nodes[0]):
            assert until(lambda: disk.cut, TTL_S, every_s=0.01)
        boot.kernel.machine.write(boot.kernel.machine.dirs[disk.name] / "device/state", "running")
        sleep(1)

    assert _judges(breaks, stack="partitions", takeover="cut") == ["broken-cut"]


def test_a_writer_with_the_promise_of_a_reservation_must_have_one():
    def breaks(site):
        hold(site, "mount")
        site.luns[0].array.forget()
        site.judges.check()

    assert _judges(breaks, takeover="reserve") == ["broken-reservation"]


def test_the_guard_must_stop_new_uses_before_the_session_can_end():
    def breaks(site):
        gate = site.nodes[0].boot.kernel.gate
        gate.tables.deadline.put(0, abi.DeadlineEntry(deadline_ns=gate.deadline_ns() + 10**8))
        site.judges.check()

    assert _judges(breaks) == ["late-deadline"]


def test_nobody_takes_the_lease_of_a_dead_node_without_a_proof():
    def breaks(site):
        hold(site, "mount")
        site.nodes[0].power_off()
        sleep(TTL_S + 1)
        _steal_leases(site)

    assert _judges(breaks) == ["no-proof"]


@pytest.mark.parametrize(
    ("roles", "keys", "is_proof"),
    [
        (["writer", "barred", "evicted"], ["node-1,i,0x0"], True),
        (["writer", "barred", "evicted"], ["node-0,i,0x0"], False),
        (["idle", "barred", "evicted"], ["node-1,i,0x0"], False),
        (["writer", "barred", "evicted", "evicted"], ["node-1,i,0x0"], False),
    ],
)
def test_only_the_eviction_of_a_writer_frees_its_lease_that_promises_nothing(monkeypatch, roles, keys, is_proof):
    complaints = []
    monkeypatch.setattr(judges_promises, "world", SimpleNamespace(now=100, wrong=lambda *said: complaints.append(said)))
    records = {"res/": {"lun/p1/node-0": {"boot_id": "node-0.1", "guarantee": "none"}}, "node/": {}, "fenced/": {}}
    lun = SimpleNamespace(name="lun", array=SimpleNamespace(type=7, keys=keys))
    promises = judges_promises.Promises(SimpleNamespace(records=records.get), TTL_S, [lun])
    for number, role in enumerate(roles, 1):
        records["roster/"] = {"lun": {"members": [{"boot_id": "node-0.1", "role": role}]}}
        if number == len(roles):
            records["res/"] = {}
        promises.changed("node-1 daemon 1")
    assert [judge for judge, _ in complaints] == ([] if is_proof else ["no-proof"])


def test_a_use_must_not_begin_while_a_write_of_the_last_holder_can_land():
    def breaks(site):
        site.luns[0].array.write("node-1", "node-1.1", lies=True)
        hold(site, "mount")

    assert _judges(breaks) == ["two-writers"]


@pytest.mark.parametrize("noise", ["late-answers", "slow"])
def test_no_newer_fault_ends_an_outage(noise):
    conditions = Conditions()
    conditions.faults += [Fault("away"), Fault(noise, aim="session")]
    assert conditions.hit(FAULTS, "session").name == "away"


def test_each_long_seed_plans_a_takeover():
    long_seeds = (seed for seed in range(40) if seed % 10 in range(1, 6))
    assert all(any(drill.ending in SILENCES for drill in plans.make(seed).drills) for seed in long_seeds)
