# SPDX-License-Identifier: GPL-2.0-or-later
"""While one command activates volumes, the daemon reads their group once and puts off its looks. No use gains by it."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from lab_group import DISK, LOCAL, SAN, Host, on_a_host

from enforcer.daemon.devices.guard.new_maps import EVERY_S, QUIET_ROUNDS
from enforcer.daemon.lvm.old_maps import COMMAND_NS
from enforcer.kernel.abi import GuardState
from tools.rig.group import map_of

AT_ONCE_S = 0.1
QUIET_S = (QUIET_ROUNDS + 2) * EVERY_S
LUN = "wwn-0x6" + "a" * 31


def hosted(scenario: Callable[[Host], Awaitable[None]]) -> Callable[[Path], None]:
    """Makes a test of a scenario."""
    return lambda tmp_path: on_a_host(tmp_path, scenario)


def rule(device: str, more: str) -> str:
    return f'[[rule]]\nid = "first"\nmatch = {{ device = "{device}" }}\n{more}\n'


def exempt(device: str) -> str:
    return rule(device, 'on = ["mount", "swap", "write-open", "dm-load"]\nmode = "off"') + SAN


# -- the group that was read for a command ---------------------------------------------------------------------------


@hosted
async def test_a_volume_that_another_node_makes_in_mid_burst_is_permitted(host: Host) -> None:
    await host.activate(0)
    host.write_group({0: 0, 1: 1, 9: 9})
    await host.activate(9)
    assert await host.mount(map_of(9))


@hosted
async def test_a_volume_that_another_node_moves_in_mid_burst_is_permitted_at_its_new_place(host: Host) -> None:
    await host.activate(0)
    host.write_group({0: 0, 1: 7})
    assert await host.load_volume(1, extent=7)


@hosted
async def test_a_table_that_never_was_in_the_group_is_refused_by_what_the_disk_says_now(host: Host) -> None:
    await host.activate(0)
    host.disks.were_opened.clear()
    assert not await host.load_volume(1, extent=2)
    assert host.disks.were_opened == [DISK]


@pytest.mark.parametrize("group", [{0: 0}, {0: 0, 1: 7, 9: 1}], ids=["removed", "moved"])
@pytest.mark.parametrize("after_s", [0, QUIET_S], ids=["before its look", "after its look"])
def test_a_stale_table_that_was_let_through_is_refused_at_its_first_use(
    tmp_path: Path, group: dict[int, int], after_s: float
) -> None:
    async def scenario(host: Host) -> None:
        await host.activate(0)
        host.write_group(group)
        await host.activate(1)
        await host.pass_s(after_s)
        assert host.state(map_of(1)) in (None, GuardState.FREE), "so the kernel asks"
        assert not await host.mount(map_of(1))
        assert "vg/lv1 is older than its group" in host.refusal()
        assert host.state(map_of(1)) is not GuardState.LIVE
        assert await host.mount(map_of(0))

    on_a_host(tmp_path, scenario)


def test_a_volume_whose_use_would_not_ask_goes_by_the_disk(tmp_path: Path) -> None:
    async def scenario(host: Host) -> bool:
        await host.activate(0)
        host.write_group({0: 0, 9: 1})
        return await host.load_volume(1, extent=1)

    assert not on_a_host(tmp_path, scenario, policy=exempt("lv:vg/lv1"))


@hosted
async def test_another_command_goes_by_the_disk(host: Host) -> None:
    await host.activate(0)
    host.write_group({0: 0})
    host.command = os.getpid(), 2  # the same number, but it began at another time
    assert not await host.load_volume(1)
    assert "vg/lv1 is older than its group" in host.refusal()


@hosted
async def test_a_command_that_takes_long_goes_by_the_disk_again(host: Host) -> None:
    await host.activate(0)
    host.write_group({0: 0, 1: 1})
    await host.pass_s(0.6 * COMMAND_NS / 1e9)
    await host.activate(1)  # this does not make the read any younger
    await host.pass_s(0.6 * COMMAND_NS / 1e9)
    assert not await host.load_volume(2)


@hosted
async def test_another_table_for_an_active_volume_goes_by_the_disk(host: Host) -> None:
    await host.activate(0, 1)
    host.write_group({0: 0})
    assert not await host.load_volume(1)


# -- looks that are put off ------------------------------------------------------------------------------------------


@hosted
async def test_new_maps_are_scanned_when_their_command_has_ended(host: Host) -> None:
    with host.another_command():
        await host.activate(0, 1)
        await host.pass_s(2 * EVERY_S)
        assert (host.state(map_of(0)), host.state(map_of(1))) == (None, None)
    await host.pass_s(EVERY_S)
    assert host.state(map_of(0)) is host.state(map_of(1)) is GuardState.FREE


@hosted
async def test_a_command_that_lives_on_puts_off_the_scans_only_while_it_makes_maps(host: Host) -> None:
    for volume in range(3):
        await host.activate(volume)
        await host.pass_s((QUIET_ROUNDS - 1) * EVERY_S)
    assert host.state(map_of(0)) is None
    await host.pass_s(3 * EVERY_S)
    assert {host.state(map_of(volume)) for volume in range(3)} == {GuardState.FREE}


@hosted
async def test_the_end_of_one_command_leaves_the_maps_of_another_waiting(host: Host) -> None:
    await host.activate(0)
    with host.another_command():
        await host.activate(1)
    await host.pass_s(2 * EVERY_S)
    assert (host.state(map_of(0)), host.state(map_of(1))) == (None, GuardState.FREE)


@hosted
async def test_a_use_does_not_wait_for_the_command_and_keeps_its_lease_after_the_scan(host: Host) -> None:
    await host.activate(0, 1)
    assert await host.mount(map_of(0))
    assert (host.state(map_of(0)), host.state(map_of(1))) == (GuardState.LIVE, None)
    await host.pass_s(QUIET_S)
    assert (host.state(map_of(0)), host.state(map_of(1))) == (GuardState.LIVE, GuardState.FREE)


@hosted
async def test_the_scans_wait_for_first_uses_but_not_for_a_caller_who_tries_again(host: Host) -> None:
    with host.another_command():
        await host.activate(0, 1, 2, 3)
    host.write_group({})
    for volumes, state in (((0, 1, 2), None), ((2, 2), GuardState.FREE)):
        for volume in volumes:
            assert not await host.mount(map_of(volume))
            await host.pass_s(2 * EVERY_S)
        assert host.state(map_of(3)) is state


@hosted
async def test_a_map_that_changes_after_the_scan_for_its_use_is_scanned_again(host: Host) -> None:
    await host.activate(0)
    assert await host.mount(map_of(0))
    host.machine.write(host.machine.dirs["dm-0"] / "dm/name", "vg-renamed\n")
    host.uevents.send("change", map_of(0))
    await host.pass_s(QUIET_S)
    assert "lv:vg/renamed" in host.parts.devices.known[map_of(0)].device.aliases


@hosted
async def test_a_map_that_its_use_could_not_resolve_is_scanned_again(host: Host) -> None:
    await host.activate(0)
    size = host.machine.dirs["dm-0"] / "size"
    sectors = size.read_text()
    size.write_text("no number")
    assert not await host.mount(map_of(0))
    size.write_text(sectors)
    await host.pass_s(QUIET_S)
    assert not host.parts.devices.known[map_of(0)].device.problem


def test_a_use_before_the_scan_is_judged_by_the_rules_for_its_volume(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        await host.activate(0, 1)
        assert host.state(map_of(1)) is None
        assert not await host.mount(map_of(1))
        assert "first" in host.refusal()

    on_a_host(tmp_path, scenario, policy=rule("lv:vg/lv1", 'on = ["mount"]\nverdict = "deny"') + SAN)


@hosted
async def test_a_map_that_goes_before_its_scan_leaves_nothing(host: Host) -> None:
    await host.activate(0, 1)
    host.remove(map_of(0))
    await host.pass_s(QUIET_S)
    assert (host.state(map_of(0)), host.state(map_of(1))) == (None, GuardState.FREE)
    assert map_of(0) not in host.parts.devices.known


@hosted
async def test_a_map_that_goes_in_mid_burst_is_forgotten_before_its_number_is_given_again(host: Host) -> None:
    await host.activate(0)
    await host.pass_s(QUIET_S)
    await host.activate(1, 2)
    host.remove(map_of(0))
    await host.activate(3)  # no time passes
    assert map_of(0) not in host.parts.devices.known


@hosted
async def test_an_unguarded_map_that_gets_the_number_of_a_waiting_one_is_scanned_at_once(host: Host) -> None:
    await host.activate(0, 1)
    host.remove(map_of(0))
    assert await host.load(map_of(0), "scratch", "", f"{LOCAL} 0")
    host.make(map_of(0), below="sdc")
    await host.announce(map_of(0))
    await host.pass_s(AT_ONCE_S)
    assert (host.state(map_of(0)), host.state(map_of(1))) == (GuardState.UNGUARDED, None)


@hosted
async def test_a_disk_that_comes_in_mid_burst_does_not_wait_for_the_command(host: Host) -> None:
    await host.activate(0)
    host.machine.scsi("sdd", "8:48", serial="SERIAL-sdd")
    host.uevents.send("add", new := DISK._replace(minor=48))
    await host.pass_s(AT_ONCE_S)
    assert (host.state(new), host.state(map_of(0))) == (GuardState.UNGUARDED, None)


@hosted
async def test_a_map_that_is_replaced_while_several_are_scanned_is_left_out(host: Host) -> None:
    await host.activate(0, 1, 2)
    ask = host.disks.device_mapper

    def replace_one() -> object:
        host.machine.write(host.machine.dirs["dm-1"] / "diskseq", "9999\n")
        return ask()

    host.disks.device_mapper = replace_one
    await host.pass_s(QUIET_S)
    assert [host.state(map_of(volume)) for volume in range(3)] == [GuardState.FREE, None, GuardState.FREE]
    await host.announce(map_of(1))
    await host.pass_s(AT_ONCE_S)
    assert host.state(map_of(1)) is GuardState.FREE


# -- looks that must not be put off ----------------------------------------------------------------------------------


async def state_of_a_new_map(host: Host) -> GuardState | None:
    await host.activate(1)
    await host.pass_s(AT_ONCE_S)
    return host.state(map_of(1))


@pytest.mark.parametrize(
    ("policy", "state"),
    [
        pytest.param(SAN, None, id="put off"),
        pytest.param(SAN.replace("enforce", "audit"), GuardState.FREE, id="audit"),
        pytest.param('[defaults]\nunknown = "allow"\n' + SAN, GuardState.FREE, id="unknown devices pass"),
        pytest.param(rule("/dev/vg/lv1", 'on = ["loop"]\nverdict = "deny"') + SAN, GuardState.FREE, id="no loops"),
    ],
)
def test_a_scan_is_put_off_only_if_the_guard_does_the_same_without_it(
    tmp_path: Path, policy: str, state: GuardState | None
) -> None:
    assert on_a_host(tmp_path, state_of_a_new_map, policy=policy) is state


NAMES = (
    f"{LUN}/lv-{1:032}",
    "dm-1",
    "/dev/dm-1",
    "dm:vg-lv1",
    "/dev/mapper/vg-lv1",
    "vg:vg",
    "lv:vg/lv1",
    "/dev/vg/lv1",
)


@hosted
async def test_these_are_all_names_of_a_volume(host: Host) -> None:
    await host.activate(1)
    await host.pass_s(QUIET_S)
    assert set(host.parts.devices.known[map_of(1)].device.aliases) == set(NAMES)


@pytest.mark.parametrize("name", NAMES)
def test_a_volume_that_a_rule_exempts_by_any_of_its_names_is_scanned_at_once(tmp_path: Path, name: str) -> None:
    assert on_a_host(tmp_path, state_of_a_new_map, policy=exempt(name)) is GuardState.UNGUARDED


@hosted
async def test_a_volume_under_the_lease_of_its_whole_disk_is_scanned_at_once(host: Host) -> None:
    assert await host.mount(DISK)
    assert await state_of_a_new_map(host) is GuardState.LIVE


# -- the cache of the rules ------------------------------------------------------------------------------------------


@hosted
async def test_after_a_reload_the_new_rules_judge_names_that_were_asked_for_before(host: Host) -> None:
    await host.activate(0, 1)
    await host.pass_s(QUIET_S)
    for name, states in (
        ("lv:vg/lv0", (GuardState.UNGUARDED, GuardState.FREE)),
        ("lv:*1", (GuardState.FREE, GuardState.UNGUARDED)),
    ):
        host.policy.write_text(exempt(name))
        await host.parts.reload.reload()
        assert (host.state(map_of(0)), host.state(map_of(1))) == states
