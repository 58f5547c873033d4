# SPDX-License-Identifier: GPL-2.0-or-later
"""The work for the homes of a group's stacks grows no faster than their number."""

import asyncio

import pytest
from lab_calls import calls_of
from lab_group import StillLoop
from lab_homes import GROUP, Site

from enforcer.daemon.homes.managers import StackManagers
from enforcer.daemon.homes.tracker import HomeTracker
from enforcer.daemon.wiring import homes
from tools.rig.labels import Volume


def _measure(site, pools):
    one, old, seen, scans = site.one, site.old_peer(), {}, []
    stacks_of, on_leases = homes._stacks_of, HomeTracker.on_leases
    site.patch.setattr(homes, "_stacks_of", lambda snapshot: seen.update(snapshot=snapshot) or stacks_of(snapshot))
    site.patch.setattr(HomeTracker, "on_leases", lambda *given: seen.update(round=given) or on_leases(*given))
    site.patch.setattr(StackManagers, "pod_devices", lambda _: scans.append(None) or set())
    parts = {f"p{number}": (f"p{number}_tmeta", f"p{number}_tdata") for number in range(pools)}
    hidden = [Volume(name) for names in parts.values() for name in names]
    one.group("sdc", [*(Volume(pool, "thin-pool", names) for pool, names in parts.items()), *hidden])
    one.up()
    for number in range(4 * pools):
        old.take("sdd", f"lv-{number}")
    maps = [one.activate(pool, *map(one.activate, names), target="thin-pool") for pool, names in parts.items()]
    one.announce("add", *one._stack_devices())
    for name in maps:
        site.runner.run(one.gate.open(one.number(name)))
    site.pass_s(12, 3)
    scans.clear()
    found = {
        "division": calls_of(stacks_of, seen["snapshot"]),
        "note": calls_of(site.runner.run, seen["round"][0].on_snapshot(stacks_of(seen["snapshot"]))),
    }
    assert len(scans) == 1
    one.reboot()
    assert len(one.starts()) == pools
    found["verdicts"] = calls_of(lambda: one.ask("home-stack", unit=GROUP))
    return found | {"round": calls_of(site.runner.run, on_leases(*seen["round"]))}


def test_eight_times_the_pools_take_no_more_than_nine_times_the_calls(tmp_path):
    found = []
    for pools in (3, 24):
        (where := tmp_path / str(pools)).mkdir()
        with asyncio.Runner(loop_factory=StillLoop) as runner, pytest.MonkeyPatch.context() as patch:
            site = Site(where, patch, runner)
            try:
                found.append(_measure(site, pools))
            finally:
                site.close()
    few, many = found
    assert not {work: (few[work], calls) for work, calls in many.items() if calls > 9 * few[work]}
