# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer lease run`` on two nodes: whatever befalls one, its command is dead before that of the other begins."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from lab_lease_nodes import SETTINGS, Node, until

from enforcer.frontend.control_client import ControlClient
from enforcer.util.errors import EnforcerError

pytestmark = pytest.mark.thorough

Boot = Callable[..., Node]
Faults = list[tuple[str, signal.Signals]]
STOP, KILL = signal.SIGSTOP, signal.SIGKILL


def both(boot: Boot) -> tuple[Node, Node]:
    """The command runs on the first node, and the second one waits for it."""
    one, two = boot("node-1"), boot("node-2")
    one.run("job")
    until(one.times, "the first command does not run")
    two.run("job", wait_s=600)
    return one, two


def befalls(one: Node, two: Node, faults: Faults) -> None:
    """These faults, and what has to be true then: the second command begins, and the first one has ended for good."""
    for program, number in faults:
        one.hurt(program, number)
    until(two.times, f"after {named(faults)}, the second command does not run")
    one.go_on()  # what was stopped for so long may believe that nothing has happened
    assert not one.writes() and two.writes()
    assert one.times()[-1] < two.times()[0]
    assert not (one.where / "reset").read_bytes(), "nobody had to reset the machine"
    if faults == [("link", STOP)]:
        until(lambda: "was lost" in (one.where / "runner.err").read_text(), "the user is not told")


def named(faults: Faults) -> str:
    return "-".join(f"{program}-{number.name[3:].lower()}" for program, number in faults)


@pytest.mark.parametrize(
    "faults",
    [
        [("runner", KILL)],
        [("link", STOP)],
        [("revoker", STOP), ("runner", STOP), ("keeper", KILL)],
    ],
    ids=named,
)
def test_the_command_is_dead_before_another_node_starts(boot: Boot, faults: Faults) -> None:
    befalls(*both(boot), faults)


@pytest.mark.timeout(0)  # what hangs has limits of its own
@pytest.mark.soak
def test_and_so_it_is_every_time(boot: Boot, pytestconfig: pytest.Config) -> None:
    """Each node takes over from the one before. ``pytest --lease-runs 100`` is the long run."""
    chance = random.Random(pytestconfig.getoption("--lease-seed", 7))
    one = boot("node-0")
    one.run("job")
    until(one.times, "the first command does not run")
    for turn in range(1, pytestconfig.getoption("--lease-runs", 2) + 1):
        two = boot(f"node-{turn}")
        two.run("job", wait_s=600)
        ends = chance.choice(["runner", "keeper", "link"])
        others = chance.sample(["daemon", "runner", "revoker"], chance.choice([0, 1, 1, 2]))
        if "revoker" in others and "daemon" in others:
            others.remove("revoker")  # one of them has to end the command
        faults = [(program, chance.choice([STOP, KILL])) for program in dict.fromkeys([*others, ends])]
        if ends == "runner":
            faults = [("runner", KILL)]
        if chance.random() < 0.3:
            one.stop_command()
        time.sleep(chance.random())
        print(f"{turn}: {named(faults)}", flush=True)
        befalls(one, two, faults)
        one.end()
        one = two


def test_what_leaves_the_session_alive_ends_no_command_and_lets_nobody_else_start(boot: Boot) -> None:
    # With the short ttl of the other cases, the session would not outlive the start of a keeper on a busy machine.
    one, two = both(partial(boot, settings=SETTINGS.replace("{ttl}", "40")))
    for program in ("daemon", "revoker", "keeper"):
        one.hurt(program, KILL)
        assert one.writes(), program
        one.start(program)
        until(one.ready, f"{program} is not back")
    for program in ("runner", "daemon"):
        one.hurt(program, STOP)
        assert one.writes(), program
        one.hurt(program, signal.SIGCONT)
    assert one.writes() and not two.times()
    one.running["runner"].terminate()
    assert one.running["runner"].wait() == 128 + signal.SIGTERM
    until(two.times, "the second command does not run")
    assert one.times()[-1] < two.times()[0]


def test_a_waiting_caller_goes_on_waiting_when_the_daemon_is_restarted(boot: Boot) -> None:
    one, two = both(boot)
    two.hurt("daemon", KILL)
    two.start("daemon")
    until(two.ready, "the daemon is not back")
    assert two.running["runner"].poll() is None
    one.running["runner"].terminate()
    until(two.times, "the second command does not run")
    assert one.times()[-1] < two.times()[0]


def test_without_a_promise_the_command_goes_on_and_nobody_takes_over(boot: Boot) -> None:
    """As with a disk: a store that is away for long ends nothing, and another node needs a fencing."""
    one, two = boot("node-1", cut="0s"), boot("node-2")
    one.run("job")
    until(one.times, "the command does not run")
    one.hurt("keeper", KILL)
    until(lambda: "stranded" in refused(two), "the session does not end")
    assert "enforcer fence" in refused(two) and one.writes()


def refused(node: Node) -> str:
    with pytest.raises(EnforcerError) as error:
        ControlClient(node.socket).ask("lease-acquire", {"name": "job"})
    return f"{error.value} {error.value.hint}"


def test_a_mount_point_with_a_latin_1_name_does_not_break_it(boot: Boot, tmp_path: Path) -> None:
    if subprocess.run(["unshare", "--mount", "true"]).returncode:
        pytest.skip("this machine allows no mount namespace")
    place = tmp_path / os.fsdecode(b"caf\xe9")
    place.mkdir()
    node = boot("node-1")
    node.hurt("daemon", KILL)
    node.start("daemon", ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(place)))
    until(node.ready, "the daemon does not start beside that mount")
    assert bytes(place) in Path(f"/proc/{node.running['daemon'].pid}/mountinfo").read_bytes()

    enforcer = [sys.executable, "-m", "enforcer.cli.main", "--socket", node.socket]
    done = subprocess.run([*enforcer, "lease", "run", "job", "--", "touch", place / "ran"], capture_output=True)

    assert (done.returncode, done.stderr) == (0, b"")
    assert (place / "ran").exists()
