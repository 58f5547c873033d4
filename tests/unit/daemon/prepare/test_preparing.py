# SPDX-License-Identifier: GPL-2.0-or-later
"""What a rule has done before a mount, by real programs of a site. Only the kernel is made up."""

from __future__ import annotations

import asyncio
import errno
import os
from dataclasses import replace
from pathlib import Path

import pytest
from lab_court import entry, mount
from lab_node import B, run
from lab_preparing import SOURCE, VOLUME, Site, play
from lab_waiting import in_vain, until, wait_for

from enforcer.audit.failures import FailureLog
from enforcer.daemon.prepare import commands, preparation, runs, state_file
from enforcer.daemon.prepare.commands import CommandRunner
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import Request
from enforcer.linux.processes.trusted_programs import PREPARING
from enforcer.model.intent import Effect, Source
from enforcer.policy import parse


def test_the_steps_are_done_in_their_order_before_the_lease_is_taken(site: Site) -> None:
    site.rule(site.step("first"), site.step("second"))

    async def scenario() -> None:
        verdict = await site.mount()
        assert verdict.effect is Effect.PERMIT and site.court.node.store.ours()[B]
        assert "prepare" in verdict.stages_ns

    play(site, scenario)
    assert site.journal[:2] == ["first", "second"]


def test_the_device_need_not_be_there_before(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preparation, "_APPEARS_S", 5.0)
    del site.court.paths[SOURCE]
    site.rule(site.step("login"))

    async def scenario() -> None:
        mounting = asyncio.create_task(site.mount())
        await until(lambda: site.journal)
        site.court.paths[SOURCE] = VOLUME
        assert (await mounting).token

    play(site, scenario)


def test_a_step_that_fails_has_the_others_undone_and_the_caller_reads_why(site: Site) -> None:
    site.rule(site.step("first"), site.step("second", "echo no route to the portal >&2; exit 3"), site.step("third"))

    async def scenario() -> None:
        verdict = await site.mount()
        assert (verdict.effect, verdict.errno, verdict.source) == (Effect.REFUSE, errno.EBUSY, Source.PREPARE)
        assert verdict.reason.startswith("step 2 of 3 failed")
        assert "no route to the portal" in (site.where / "failures.log").read_text()
        assert verdict.rule == "db" and not site.court.node.store.ours()

    play(site, scenario)
    assert site.journal == ["first", "second", "undo second", "undo first"]


def test_callers_that_come_together_share_one_run(site: Site) -> None:
    site.rule(site.step("first", "sleep 0.2"))

    async def scenario() -> None:
        verdicts = await asyncio.gather(*(site.mount(number) for number in range(10)))
        assert {verdict.effect for verdict in verdicts} == {Effect.PERMIT}
        for number in range(10):
            site.ends(number)

    play(site, scenario)
    assert site.journal == ["first"]


def test_what_was_done_before_is_neither_done_again_nor_undone(site: Site) -> None:
    site.rule(site.step("first", done="exit 0"), site.step("second", "exit 1"))

    async def scenario() -> None:
        assert (await site.mount()).effect is Effect.REFUSE

    play(site, scenario)
    assert site.journal == ["second", "undo second"]


@pytest.mark.parametrize(
    ("more", "after_mount", "in_the_end"), [("", [], []), ("undo_after_use = true", [], ["undo first"])]
)
def test_it_is_undone_when_the_filesystem_is_gone_if_the_rule_says_so(
    site: Site, more: str, after_mount: list[str], in_the_end: list[str]
) -> None:
    site.rule(site.step("first"), more=more)

    async def scenario() -> None:
        await site.mount()
        site.ends(5)
        await asyncio.sleep(0.05)
        assert site.journal[1:] == after_mount
        site.gone()
        await until(lambda: site.journal[1:] == in_the_end)

    play(site, scenario)


def test_it_is_undone_if_the_mount_itself_fails(site: Site) -> None:
    site.rule(site.step("first"))

    async def scenario() -> None:
        assert (await site.mount()).effect is Effect.PERMIT
        site.ends(5, errno.EINVAL)
        await until(lambda: site.journal == ["first", "undo first"])

    play(site, scenario)


def test_or_if_the_mount_is_refused(site: Site) -> None:
    site.rule(site.step("first"))
    site.court.node.store.hold(B)

    async def scenario() -> None:
        assert (await site.mount()).source is Source.STORE
        await until(lambda: site.journal == ["first", "undo first"])

    play(site, scenario)


def test_what_takes_longer_than_the_caller_may_wait_goes_on_and_the_next_try_joins_it(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.rule(site.step("first", f"while [ ! -e {site.where}/go ]; do sleep 0.01; done"))
    monkeypatch.setattr(preparation, "_ANSWER_S", 15.0)  # the caller has no time at all

    async def scenario() -> None:
        verdict = await site.mount(1)
        assert verdict.errno == errno.EAGAIN and "step 1 of 1" in verdict.reason and "try again" in verdict.reason
        monkeypatch.setattr(preparation, "_ANSWER_S", 1.0)
        (site.where / "go").touch()
        assert (await site.mount(2)).effect is Effect.PERMIT
        site.ends(2)

    play(site, scenario)
    assert site.journal == ["first"]


@pytest.mark.parametrize("there", [True, False])
def test_a_late_daemon_lets_no_mount_past_a_step_that_still_runs(site: Site, there: bool) -> None:
    """The step may have brought the device and its lease."""
    assert site.court.judge(entry(dev=VOLUME))[1].token
    if not there:
        del site.court.paths[SOURCE]
    site.rule(site.step("check", "exec sleep 60"))

    async def scenario() -> None:
        verdict = await in_vain(site.mount(), lambda: site.journal)
        assert (verdict.effect, verdict.errno, verdict.source) == (Effect.REFUSE, errno.EAGAIN, Source.DEADLINE)

    play(site, scenario)


def test_steps_stay_done_under_a_mount_that_was_left_to_the_kernel(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if the kernel's event is lost, or has the number of a restarted call."""
    monkeypatch.setattr(runs, "_MOUNT_S", 0.0)
    assert site.court.judge(entry(dev=VOLUME))[1].token
    site.rule(site.step("first"), more="undo_after_use = true")
    site.in_use()

    async def late(*_: object, **__: object) -> None:
        raise TimeoutError

    monkeypatch.setattr(site.court.node.leases, "acquire", late)

    async def scenario() -> None:
        assert (await site.mount()).left_to_kernel
        await asyncio.sleep(0.2)
        assert site.journal == ["first"]
        site.in_use(False)
        site.gone()
        await until(lambda: site.journal == ["first", "undo first"])

    play(site, scenario)


def test_a_process_that_works_for_a_run_never_waits_for_one(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """It would wait for itself."""
    site.rule(site.step("first"))
    monkeypatch.setattr(callers, "is_preparation_process", lambda _unit, _tid: True)

    async def scenario() -> None:
        assert (await site.mount()).effect is Effect.PERMIT

    play(site, scenario)
    assert site.journal == []


def test_a_caller_without_privilege_makes_no_step_run(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.rule(site.step("first"))
    monkeypatch.setattr(callers, "may_mount", lambda _tid: False)
    play(site, lambda: site.mount())
    assert site.journal == []


@pytest.mark.parametrize("mode", ["audit", "off"])
def test_a_rule_that_refuses_nobody_does_not_refuse_for_a_step_either(site: Site, mode: str) -> None:
    site.rule(site.step("first", "exit 1"), more=f'mode = "{mode}"')

    async def scenario() -> None:
        assert (await site.mount()).effect is Effect.PERMIT

    play(site, scenario)
    assert site.journal == ["first", "undo first"] and "could not be prepared" in site.notices[0]


HOSTILE = ["a\nb", "$(reboot)", "'; reboot; '", "%s%n", "../../etc", "x" * 900, "\udcff", "{source}", "*"]


@pytest.mark.thorough
@pytest.mark.parametrize("name", HOSTILE)
def test_names_stay_data(site: Site, name: str) -> None:
    program = site.where / "program"
    program.write_text(
        "#!/usr/bin/python3 -I\nimport os, sys\nopen(os.path.dirname(sys.argv[0]) + '/told', 'wb')"
        ".write(b'\\0'.join(map(os.fsencode, sys.argv[1:])))\n"
    )
    program.chmod(0o755)
    site.rule(f"{{ run = ['{program}', 'to={{target}}', '{{source}}'] }}")
    target = b"/srv/" + os.fsencode(name)
    play(site, lambda: site.mount(target=target))
    assert (site.where / "told").read_bytes() == b"to=" + target + b"\0" + SOURCE


def test_a_name_that_looks_like_an_option_is_passed_to_no_program(site: Site) -> None:
    site.rule(site.step("first"), more='mode = "enforce"')
    policy = parse.parse(f'[[rule]]\nid = "n"\non = "mount"\nmatch = {{ fstype = "nfs" }}\nprepare = {site.step("x")}')
    site.court.rules(*policy.rules)

    async def scenario() -> None:
        _, verdict = await site.court.judging(mount(None, fstype=b"nfs", source=b"--force"))
        assert verdict.effect is Effect.REFUSE and "cannot be passed to a program" in verdict.reason

    play(site, scenario)
    assert site.journal == []


def test_the_volume_that_is_mounted_is_known_by_whichever_name(site: Site) -> None:
    """As by ``/dev/dm-3``. The volume of this name is there on every machine, so nothing is activated."""
    node = site.court.node
    node.add(replace(node.there[VOLUME], aliases=("lv:fd/0",)))
    site.court.paths[b"/dev/dm-3"] = VOLUME
    site.rule("{ lvm = 'activate' }")

    async def scenario() -> None:
        assert (await site.mount(source=b"/dev/dm-3")).effect is Effect.PERMIT

    play(site, scenario)


def test_a_step_that_needs_the_mount_point_says_which_command_provides_it(site: Site) -> None:
    """fsconfig(2) does not."""
    site.rule(site.step("first"))

    async def scenario() -> None:
        assert "does not provide its target; enforcer mount does" in (await site.mount(target=b"")).reason

    play(site, scenario)
    assert site.journal == []


def test_a_step_that_lasts_too_long_fails(site: Site) -> None:
    site.rule(site.step("first"), "{ run = ['/bin/sleep', '1000'], timeout = '100ms' }")

    async def scenario() -> None:
        assert "did not end within 0.1 s" in (await site.mount()).reason

    play(site, scenario)


def test_a_step_that_is_ended_leaves_nothing_running(site: Site) -> None:
    program, child = site.where / "program", site.where / "child"
    program.write_text(f"#!/bin/sh\nsleep 1000 & echo $! >{child}.new; mv {child}.new {child}\nwait\n")
    program.chmod(0o755)

    async def scenario() -> None:
        running = asyncio.create_task(
            CommandRunner(scopes=False, failures=FailureLog(site.where)).run((str(program),), 60)
        )
        await until(child.exists)
        running.cancel()
        await asyncio.wait({running})

    run(scenario())
    stat = Path(f"/proc/{child.read_text().strip()}/stat")
    wait_for(lambda: not stat.exists() or stat.read_text().split()[2] == "Z")


def test_a_program_that_others_may_change_is_not_run(site: Site) -> None:
    site.rule(site.step("first"))
    (site.where / "first.run").chmod(0o777)

    async def scenario() -> None:
        assert "can be changed by users other than root" in (await site.mount()).reason

    play(site, scenario)
    assert site.journal == []


def test_the_next_daemon_undoes_what_the_last_one_has_left(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.rule(site.step("first"), more="undo_after_use = true")
    monkeypatch.setattr(runs, "_CLOSE_S", 0.0)

    async def killed() -> None:
        await site.mount()
        site.ends(5)

    async def next_one(*, mounted: bool) -> None:
        site.in_use(mounted)
        site.start()
        site.runs.restore()
        await asyncio.sleep(0.05)
        if mounted:
            assert site.journal == ["first"]
            site.gone()
        await until(lambda: site.journal == ["first", "undo first"])
        await until(lambda: '"prepared": []' in (site.where / state_file.FILE).read_text())

    run(killed())
    run(next_one(mounted=True))
    (site.where / "journal").unlink()
    run(killed())
    run(next_one(mounted=False))


def test_a_caller_that_wants_it_no_more_ends_it_if_nobody_else_waits(site: Site) -> None:
    site.rule(site.step("first"), site.step("second", "sleep 1000"))

    async def scenario() -> None:
        mounting = asyncio.create_task(site.mount(1))
        await until(lambda: "second" in site.journal)
        site.runs.stop(1)
        assert "it was stopped" in (await mounting).reason

    play(site, scenario)
    assert site.journal == ["first", "second", "undo second", "undo first"]


def test_only_a_caller_with_the_privilege_to_mount_a_disk_counts(tmp_path: Path) -> None:
    task = tmp_path / "7"
    (task / "ns").mkdir(parents=True)
    (task / "ns/user").symlink_to("/proc/self/ns/user")
    for capabilities, may in (("000001ffffffffff", True), ("0000000000000000", False), ("ffffffffffdfffff", False)):
        (task / "status").write_text(f"Name:\tx\nCapEff:\t{capabilities}\n")
        assert callers.may_mount(7, tmp_path) is may
    (task / "ns/user").unlink()
    (task / "ns/user").touch()
    (task / "status").write_text("CapEff:\t000001ffffffffff\n")
    assert not callers.may_mount(7, tmp_path), "of another user namespace"


def test_a_child_of_a_step_is_known_by_its_environment(tmp_path: Path) -> None:
    async def scenario() -> None:
        said = await CommandRunner(scopes=False, failures=FailureLog(tmp_path)).run(
            ("/bin/sh", "-c", "echo $$; exec sleep 0.1"), 10
        )
        assert said.code == 0

    run(scenario())
    assert PREPARING in commands._ENVIRONMENT and not callers.read_env(os.getpid(), PREPARING)


def test_a_mount_without_steps_is_not_examined(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Most mounts."""
    site.court.rules()
    looked: list[Request] = []

    async def find(request: Request) -> None:
        looked.append(request)

    prepares = preparation.MountPreparation(site.court.node.current, site.runs, find, site.court.clearing)
    assert run(prepares.before(Request.from_entry(mount()))) is None and not looked
