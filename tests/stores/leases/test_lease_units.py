# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer lease run`` in a unit: the status of a lost race, and the sandboxes of the real systemd."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import lab_systemd
import pytest
from lab_lease_nodes import ROOT, Node, until

pytestmark = pytest.mark.thorough

Boot = Callable[..., Node]
SCENES = Path(__file__).with_name("lab_lease_units.py")
JOB = """[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
RemainAfterExit=yes
BindReadOnlyPaths={root}:/run/code {socket}:/run/control.sock
WorkingDirectory=/run/code
StandardOutput=file:{where}/%n.out
ExecStart=/usr/bin/python3 -m enforcer.cli.main --socket /run/control.sock lease run %N -- cat /proc/self/cgroup
{sandbox}
"""


def lease(node: Node, *words: str) -> tuple[int, str]:
    command = [sys.executable, "-m", "enforcer.cli.main", "--socket", str(node.socket), "lease", *words]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    return done.returncode, done.stderr


def test_only_a_lost_race_has_the_status_that_was_asked_for(boot: Boot) -> None:
    one, two = boot("node-1", cut="0s"), boot("node-2", cut="0s")
    one.run("job")
    until(one.times, "the first command does not run")
    code, said = lease(two, "run", "-E", "75", "job", "--", "true")
    assert code == 75 and "in use on node-1" in said
    assert lease(one, "run", "--conflict-exit-code", "0", "job", "--", "false")[0] == 0
    assert lease(two, "acquire", "-E", "75", "job")[0] == 75
    code, said = lease(two, "run", "job", "--", "true")
    assert code == 1 and "in use on node-1" in said and "--wait" in said
    assert lease(two, "run", "-E", "75", "other", "--", "false")[0] == 1
    assert lease(two, "run", "-E", "256", "other", "--", "true")[0] == 2
    one.hurt("link", signal.SIGSTOP)
    until(lambda: lease(two, "run", "-E", "75", "job", "--", "true")[0] == 1, "a stranded lease counts as a lost race")


@pytest.mark.skipif(not lab_systemd.possible(), reason="systemd cannot run here in a namespace")
def test_in_a_sandbox_it_works_or_names_the_setting(boot: Boot, tmp_path: Path) -> None:
    """Each unit is in namespaces for process ids and cgroups, as with PrivatePIDs= and ProtectControlGroups=private."""
    node, where = boot("node-1"), tmp_path / "machine"
    working = ["", "ProtectSystem=strict", "PrivateUsers=yes", "ProtectKernelTunables=yes", "ProtectProc=invisible"]
    named = {
        "ProtectControlGroups=yes": "ProtectControlGroups=",
        "ReadOnlyPaths=/sys/fs/cgroup": "ReadOnlyPaths=",
        "InaccessiblePaths=/sys/fs/cgroup": "InaccessiblePaths=",
        "DynamicUser=yes": "DynamicUser=",
    }
    sandboxes = [*working, *named]
    units = {
        f"job-{number}.service": JOB.format(root=ROOT, socket=node.socket, where=where, sandbox=sandbox)
        for number, sandbox in enumerate(sandboxes)
    }
    found = lab_systemd.play(SCENES, "each_unit", where, units)
    for number, sandbox in enumerate(sandboxes):
        status, said = found[str(number)]
        if sandbox in working:
            assert status == "0" and f"job-{number}.service/enforcer-lease-" in said, (sandbox, said)
        else:
            assert status != "0" and named[sandbox] in said and "was lost" not in said, (sandbox, said)
