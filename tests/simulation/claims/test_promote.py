# SPDX-License-Identifier: GPL-2.0-or-later
"""Real daemons go from a generated policy to one that enforces, by ``policy promote --all``."""

import contextlib
import io
import json
from functools import partial
from unittest import mock

import pytest

from enforcer import settings
from enforcer.cli.main import main
from enforcer.cli.planning import policy_trials, this_node
from enforcer.cli.planning.survey import DiskSurvey
from enforcer.frontend.control_client import ControlClient
from enforcer.storage import disk_access
from tools.simulation import runs
from tools.simulation.machine.disks import Disks
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep
from tools.simulation.steps import Step
from tools.simulation.storage import Setup, label_btrfs


def typed(node, *words):
    """Run the command on a node: with its settings, its disks and its daemon. Returns the exit code and the output."""
    boot = node.boot
    out = io.StringIO()
    codes = []

    def run():
        with (
            mock.patch.object(settings, "load", lambda *_, **__: node.settings),
            mock.patch.object(this_node, "scan", partial(this_node.scan, root=boot.host.root)),
            mock.patch.object(ControlClient, "_exchange", lambda _, verb, fields, __: [boot.verb(verb, **fields)]),
            mock.patch.object(disk_access, "DiskAccess", lambda **_: Disks(boot.kernel, node.judges.check)),
            mock.patch.object(policy_trials, "DiskSurvey", partial(DiskSurvey, configuration=bytes)),
            contextlib.redirect_stdout(out),
        ):
            codes.append(main(["--debug", "policy", *words]))

    boot.users.spawn(run).join()
    return codes[0], out.getvalue()


def set_up(node):
    """Give the node a disk and a plain line of fstab of its own, and the policy that it generates."""
    node.boot.kernel.machine.plain("vda", "254:0", serial=f"scratch-{node.name}")
    node.boot.kernel.machine.write("etc/fstab", f"/dev/sda /srv/{node.name} ext4 defaults\n")
    (node.place / "policy.d/50-san.toml").write_text(typed(node, "generate")[1])
    assert typed(node, "reload")[0] == 0


def digests(node):
    told = {}
    node.boot.users.spawn(lambda: told.update(node.boot.verb("who")["data"])).join()
    return [each["policy_digest"] for each in told["nodes"]]


@pytest.mark.parametrize("stack", ["multipath", "btrfs"])
def test_two_nodes_end_with_one_digest_while_a_disk_stays_mounted(stack):
    def story(site):
        if stack == "btrfs":  # a mirror, whose LUNs get a rule each
            label_btrfs(site.luns)
        sleep(2 * READY_S)
        for node in site.nodes:
            set_up(node)
        mounted = Use(site, Step("mount", for_s=60))
        sleep(2 * READY_S)
        before = digests(site.nodes[0])
        answers = [json.loads(typed(node, "promote", "--all", "--json")[1]) for node in site.nodes]
        sleep(2 * READY_S)
        uses = [Use(site, Step("mount", 1)).worked(), mounted.worked()]
        sleep(READY_S)
        return before, answers, digests(site.nodes[0]), [*uses, Use(site, Step("mount", 1)).worked()]

    result = runs.run(story, Setup(stack))
    assert not result.complaints
    before, answers, after, uses = result.told
    assert all(each["ok"] and each["defaults_ended"] and len(each["removed"]) == 1 for each in answers), answers
    assert len(set(before)) == 2 and after == [answers[0]["digest"]] * 2
    assert uses == [False, True, True]  # the second writer, the first one, and the second after the first has ended
