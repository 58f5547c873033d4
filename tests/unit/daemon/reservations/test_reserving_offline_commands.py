# SPDX-License-Identifier: GPL-2.0-or-later
"""Each way out gives up the keys that nothing needs, and names the others."""

from __future__ import annotations

import asyncio
import io
import json
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
from lab_control import Daemon
from lab_day import fits
from lab_reserving import LUN, MAP, P1, P2, TRANSPORTS, World, story

from enforcer.cli.clear_keys import KeyClearer
from enforcer.cli.main import main
from enforcer.daemon.offline.leftovers import StorageLeftovers
from enforcer.daemon.status.leftover_keys_verb import LeftoverKeysVerb
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.install import layout, package
from enforcer.model.reservations.roster import boot_of
from enforcer.settings import parse
from enforcer.storage.reservations.keys import new_key
from enforcer.storage.usage.scan import Usage
from enforcer.util.errors import EnforcerError
from tools.rig.disks import Does

every_transport = pytest.mark.parametrize("by", TRANSPORTS)


@pytest.fixture
def world(tmp_path):
    return World(tmp_path)


def leftovers(node, name=""):
    """The view of a program beside the daemon. The settings name no LUN."""
    text = (
        f'[node]\nname = "{name or node.name}"\n[paths]\nrun_dir = "{node.run_dir}"\nstate_dir = "{node.state_dir}"\n'
    )
    node.disks.scan_uses = lambda: {dev: Usage(mounted_at=["/srv"]) for dev, count in node.uses.items() if count}
    made = StorageLeftovers(parse(text), node.disks, node.multipathd)
    made.devices = tuple(node.all_devices())
    return made


def verb(node):
    leases = SimpleNamespace(
        held=lambda: [(lease, None) for lease in node.leases.values()],
        releaser=SimpleNamespace(try_release=lambda r: node.reservations.clean_up(r.lun, nullcontext(), node.leases)),
    )
    return LeftoverKeysVerb(node.reservations, leases, node.luns.keys)


def clear(node, answer="yes\n", *, force=False, socket="/nonexistent"):
    """What the command prints, and its error."""
    said = io.StringIO()
    answers = io.StringIO(answer) if isinstance(answer, str) else answer
    try:
        KeyClearer(leftovers(node), LUN.lun, ["one"], ControlClient(socket), Output(said), record=lambda *_: None).run(
            force=force, answers=answers
        )
    except EnforcerError as error:
        return said.getvalue(), f"{error}; {error.hint}"
    return said.getvalue(), ""


async def taken_over(world, by="disk"):
    """Two has evicted one, and has no use any more."""
    one, two = world.node("one", by), world.node("two", by)
    assert not await one.mount()
    one.pauses()
    assert not await two.mount()
    await two.umount()
    return one, two


# -- without the daemon ----------------------------------------------------------------------------------------------


@every_transport
@story
async def test_keys_stay_under_a_use_and_go_after_it(world, by):
    one, stranger = world.node("one", by), world.node("stranger", by)
    assert not await one.mount()
    (left,) = leftovers(one).remove_keys()
    assert left.stands and "is mounted at /srv" in left.why and left.remedy.endswith("reservation clear wwn-a")
    assert all(one.writes()) and not any(stranger.writes())
    one.uses.clear()
    assert leftovers(one).remove_keys() == []
    assert world.array.keys == {} and all(stranger.writes())


@story
async def test_a_claim_that_no_list_shows_is_a_use(world):
    one = world.node("one")
    assert not await one.mount()
    one.uses.clear()
    one.disks.fail(Does.CLAIM, one.top, 16)
    assert "sda is claimed" in leftovers(one).remove_keys()[0].why


@every_transport
@story
async def test_keys_stay_while_an_evicted_boot_may_write(world, by):
    one, two = await taken_over(world, by)
    (left,) = leftovers(two).remove_keys()
    assert left.stands and "one was evicted" in left.why
    assert not any(one.writes())


@story
async def test_a_shared_reservation_stays_because_another_node_may_have_evicted_a_third_meanwhile(world):
    one, two, three = (world.node(name) for name in ("one", "two", "three"))
    assert not await one.mount(P1) and not await two.mount(P2)
    two.pauses()
    assert not await three.mount(P2)
    await three.umount(P2)
    one.uses.clear()
    assert leftovers(one).remove_keys()[0].stands
    assert not any(two.writes())


@story
async def test_keys_of_an_earlier_boot_stay_because_nobody_knows_whom_they_hold_back(world):
    one, _ = await taken_over(world)
    (left,) = leftovers(world.node("two", boot="second")).remove_keys()
    assert left.stands and not any(one.writes())


@story
async def test_a_key_that_holds_nothing_goes_and_the_holder_writes_on(world):
    one, two = world.node("one", "map"), world.node("two")
    assert not await one.mount()
    two.luns.keys.add(LUN.lun)
    await two.luns.keys.wait_saved(LUN.lun)
    world.array.keys[two.links[0].who] = new_key("two")
    assert leftovers(two).remove_keys() == []
    assert world.registered() == {"one"} and all(one.writes())


@story
async def test_the_note_knows_the_key_if_the_settings_do_not_know_the_node(world):
    one = world.node("one")
    assert not await one.mount()
    assert leftovers(one, "hostname").remove_keys()[0].stands


@story
async def test_a_key_stays_if_it_gets_the_reservation_while_the_uses_are_scanned(world):
    one, two = world.node("one"), world.node("two")
    assert not await one.mount()
    two.luns.keys.add(LUN.lun)
    await two.luns.keys.wait_saved(LUN.lun)
    who = two.links[0].who
    world.array.keys[who] = key = new_key("two")
    way = leftovers(two)
    two.disks.scan_uses = lambda: (
        world.array.preempt(who, key, world.array.keys[one.links[0].who], 1, abort=True) and {}
    )
    assert way.remove_keys() and not any(one.writes())


@story
async def test_a_foreign_key_is_named_as_the_reason(world):
    one = world.node("one")
    assert not await one.mount()
    one.uses.clear()
    world.array.keys["fence_scsi"] = 0xABC0001
    assert "another program" in leftovers(one).remove_keys(dry_run=True)[0].why


@story
async def test_a_lun_that_was_left_and_then_unmapped_is_not_named(world):
    one = world.node("one")
    assert not await one.mount()
    await one.umount()
    one.links[0].down = True
    assert leftovers(one).remove_keys() == [] and await verb(one).give_up({}) == {"reservations_left": []}


def test_a_node_that_has_never_reserved_asks_no_disk(world):
    assert leftovers(world.node("one")).remove_keys() == [] and world.array.commands == []


@story
async def test_a_withheld_path_comes_back_only_when_the_keys_have_gone(world):
    one = world.node("one", "map")
    one.links[1].down = True
    assert not await one.mount()
    (one.run_dir / "sys/block/sdb").mkdir(parents=True)
    added = []

    async def ask(command, _within_s):
        added.append(command)
        return "ok"

    one.multipathd.ask = ask

    def way_out():
        way = leftovers(one)
        return list(way.restore_devices(way.remove_keys()))

    (said,) = await asyncio.to_thread(way_out)
    assert said.endswith("multipathd add path sdb") and added == []
    one.uses[MAP] = 0
    assert await asyncio.to_thread(way_out) == [] and added == ["add path sdb"]


def test_an_offline_command_names_the_flag_of_a_mounted_replica(world):
    one = world.node("node-1")
    (one.run_dir / "replicas").mkdir()
    (one.run_dir / "replicas/8:0").touch()
    (said,) = leftovers(one).restore_devices([])
    assert said.endswith("blockdev --setrw /dev/block/8:0")


# -- by the daemon ---------------------------------------------------------------------------------------------------


@every_transport
@story
async def test_status_and_drain_name_a_reservation_until_the_evicted_boot_is_over(world, by):
    one, two = await taken_over(world, by)
    (left,) = verb(two).status()["reservations_left"]
    assert left["stands"] and "one was evicted" in left["why"] and "fence confirm one --boot-id" in left["remedy"]
    two.start()
    assert await verb(two).give_up({}) == {"reservations_left": [left]}
    assert not any(one.writes())
    world.fenced.add(boot_of(one.me))
    assert await verb(two).give_up({}) == {"reservations_left": []}
    assert world.array.keys == {} and two.luns.keys.luns == set()


@story
async def test_neither_a_writer_nor_an_evicted_node_is_notified_of_a_reservation_that_stays(world):
    one, two = world.node("one"), world.node("two")
    assert not await one.mount()
    assert verb(one).status() == {}
    one.pauses()
    assert not await two.mount()
    one.leases.clear()
    await one.round()
    assert verb(one).status() == {} == verb(two).status()


@every_transport
@pytest.mark.parametrize("boot", ["", "second"])
@story
async def test_a_node_without_the_setting_gives_its_keys_up_when_nothing_needs_them(world, by, boot):
    one, _ = await taken_over(world, by)
    two = world.node("two", by, boot=boot, named="")
    await two.round()
    assert not any(one.writes()) and verb(two).status()["reservations_left"][0]["stands"]
    world.fenced.add(boot_of(one.me))
    await two.round()
    assert world.array.keys == {} and verb(two).status() == {}
    assert not world.node("two", by, boot="third", named="").reservations.is_enabled


# -- the removal of the package --------------------------------------------------------------------------------------


@pytest.fixture
def removal(tmp_path, monkeypatch, capsys):
    """Remove the package of a node. Returns the exit status, what it has said, and what it has told systemctl."""
    (tmp_path / "systemctl").write_text('#!/bin/sh\necho "$*" >> "$0.log"\n')
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(package, "has_systemd", lambda: True)
    monkeypatch.setattr(package, "LockSpaces", lambda _: SimpleNamespace(leave=lambda: None))
    monkeypatch.setattr(package, "_ENABLED", tmp_path)
    for name in ("EARLY", "ON_ZFS"):
        monkeypatch.setattr(layout, name, str(tmp_path / "drop-ins/file"))
    monkeypatch.setattr(package.os, "umask", int)

    def remove(node):
        paths = parse(f'[paths]\nrun_dir = "{node.run_dir}"\nbpffs = "{tmp_path}/pins"\n')
        monkeypatch.setattr(package.settings, "load_for_repair", lambda: paths)
        monkeypatch.setattr(package, "StorageLeftovers", lambda _: leftovers(node))
        (log := tmp_path / "systemctl.log").write_text("")
        return package.main(["remove"]), capsys.readouterr().err, log.read_text()

    return remove


@story
async def test_removal_refuses_while_a_reservation_stands_unless_it_is_overridden(world, removal, monkeypatch):
    one, two = await taken_over(world)
    code, said, told = removal(two)
    assert code == 1 and "one was evicted" in said and "ENFORCER_KEEP_RESERVATIONS=1" in said and "stop" not in told
    monkeypatch.setenv("ENFORCER_KEEP_RESERVATIONS", "1")
    code, said, _ = removal(two)
    assert code == 0 and "sg_persist" in said and not any(one.writes())


@story
async def test_removal_only_warns_of_a_silent_array(world, removal):
    _, two = await taken_over(world)
    two.links[0].down = True
    code, said, _ = removal(two)
    assert code == 0 and "the storage does not answer" in said


@story
async def test_removal_changes_no_key_before_the_daemon_has_stopped(world, removal, tmp_path):
    one = world.node("one")
    assert not await one.mount()
    one.uses.clear()
    stopped = []
    world.array.first["register"] = lambda: stopped.append("stop" in (tmp_path / "systemctl.log").read_text())
    code, said, _ = removal(one)
    assert code == 0 and "wwn-a" not in said and stopped == [True] and world.array.keys == {}


@story
async def test_a_key_that_the_array_does_not_give_up_keeps_the_package_and_its_daemon(world, removal):
    one = world.node("one")
    assert not await one.mount()
    one.uses.clear()
    world.array.unknown |= {"register", "rekey"}
    code, said, told = removal(one)
    assert code == 1 and "reservation stays" in said and "evicted" not in said and told.endswith("start enforcerd\n")


# -- enforcer reservation clear --------------------------------------------------------------------------------------


@every_transport
@story
async def test_clear_lists_warns_asks_and_removes(world, by):
    one, two = await taken_over(world, by)
    for answer in ("no\n", ""):
        said, error = clear(two, answer)
        assert "this node, holds the reservation" in said and "evicted" in said and "[yes/no]" in said
        assert error.startswith("no key was removed") and not any(one.writes())
    said, error = clear(two)
    assert not error and said.endswith("wwn-a is not reserved\n") and world.array.keys == {}
    assert clear(two) == ("wwn-a has no key\n", "")


@story
async def test_the_command_finds_the_lun_and_prints_json(recorded_commands, world, monkeypatch, capsys):
    _, two = await taken_over(world)
    (key,) = world.array.keys.values()
    made = leftovers(two)
    made.devices = (replace(two.paths[0], aliases=(LUN.lun,)),)
    monkeypatch.setattr("enforcer.daemon.offline.leftovers.StorageLeftovers", lambda _: made)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert main(["reservation", "clear", LUN.lun, "--yes", "--json", "--socket", "/nonexistent"]) == 0
    assert recorded_commands == ["enforcer reservation clear"]
    said = capsys.readouterr()
    fits(json.loads(said.out), "reservation-clear")
    assert json.loads(said.out)["removed"] == [hex(key)] and "evicted" in said.err and world.array.keys == {}


@every_transport
@story
async def test_the_keys_of_other_nodes_need_force(world, by):
    one, two, three = (world.node(name, by) for name in ("one", "two", "three"))
    assert not await one.mount(P1) and not await two.mount(P2)
    said, error = clear(three)
    assert "  one, holds" in said and "  another node, holds" in said and "--force" in error
    two.uses.clear()
    assert "--force" in clear(two)[1] and world.registered() == {"one"} and all(one.writes())
    said, error = clear(three, None, force=True)
    assert not error and "can get write errors" in said and (world.array.keys, world.array.type) == ({}, 0)


@story
async def test_clear_refuses_beside_a_foreign_key_and_under_a_use(world):
    one = world.node("one")
    assert not await one.mount()
    before = len(world.array.changes())
    assert "in use here: sda is mounted at /srv" in clear(one, force=True)[1]
    one.uses.clear()
    world.array.keys["fence_scsi"] = 0xABC0001
    said, error = clear(one, force=True)
    assert "0x000000000abc0001  another program" in said and "another program" in error
    assert len(world.array.changes()) == before


@story
async def test_clear_removes_nothing_if_the_keys_change_while_it_asks(world):
    _, two = await taken_over(world)

    def readline():
        world.array.keys["late"] = new_key("late")
        return "yes"

    assert "have changed" in clear(two, SimpleNamespace(readline=readline), force=True)[1]
    assert world.registered() == {"two", "late"}


@story
async def test_force_spares_a_writer_that_a_running_daemon_knows(world, tmp_path):
    one, two = world.node("one"), world.node("two")
    assert not await one.mount()
    daemon = Daemon(tmp_path / "socket")
    daemon.replies["reservations"] = {"reservations": [{"keys": [{"node": "one", "boot_id": "b", "role": "writer"}]}]}
    assert "fence confirm one" in clear(two, force=True, socket=daemon.path)[1] and all(one.writes())
    one.uses.clear()
    assert "enforcer drain" in clear(one, socket=daemon.path)[1] and all(one.writes())
    daemon.close()


@story
async def test_clear_warns_that_a_key_of_another_boot_may_be_a_clones(world):
    assert not await world.node("one").mount()
    said, _ = clear(world.node("one", boot="of-the-clone"), "no\n")
    assert "or a clone" in said and "can get write errors" in said
