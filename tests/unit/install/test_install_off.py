# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer off`` and ``on`` on a made-up node, and their effects on the generator and the keeper."""

from __future__ import annotations

import cProfile
import errno
import io
import json
from dataclasses import replace

import pytest

from enforcer import settings
from enforcer.boot.fstab import tables
from enforcer.boot.generator import generator
from enforcer.boot.hold import udev
from enforcer.cli.arguments import parser
from enforcer.cli.commands.switch import switch
from enforcer.frontend.output import Output
from enforcer.keeper import watchdog_control
from enforcer.keeper.gate_report import MissingGateReporter
from enforcer.kernel import program
from enforcer.linux.files import atomic_file
from enforcer.linux.switch import is_off
from enforcer.node import no_gate, run_files
from enforcer.node.named_lease_file import NamedLeaseEntry, write_named
from enforcer.util.errors import EnforcerError
from tools.rig import many_luns
from tools.rig.disks import Disks

USED, UNUSED = many_luns.name(0), many_luns.name(1)
FSTAB = b"/dev/a /a xfs _netdev,x-enforcer 0 2\n/dev/b /b xfs nofail"
PROMISES = {
    "cut": lambda run, lun: run_files.write_promises(run, (run_files.Promise("8:0", "sd", (lun,), ("sd",)),)),
    "watchdog": lambda run, lun: run_files.write_promises(run, (), (lun,)),
}


class Node:
    """Its systemd runs the real generator, and has a waiting job for each line."""

    def __init__(self, root):
        self.root, self.run, self.pins = root, root / "run/enforcer", root / "pins"
        self.machine = many_luns.make(root, 2, mounted=0)
        self.machine.process(1, "init", 1, "sd0")
        self.early, self.config = root / "run/systemd/generator.early", root / "node.toml"
        for each in (self.run, self.pins, self.early, root / "log", root / "policy.d"):
            each.mkdir(parents=True)
        places = {"run_dir": self.run, "bpffs": self.pins, "log_dir": root / "log", "state_dir": root / "state"}
        paths = "".join(f'{key} = "{path}"\n' for key, path in places.items())
        self.config.write_text(f'[paths]\npolicy_dirs = ["{root}/policy.d"]\n{paths}')
        self.machine.write("policy.d/10-a.toml", '[[rule]]\nid = "a"\non = ["mount"]\nmatch = { device = "wwn-*" }\n')
        self.under_gate, self.at_stop = [], lambda: None

    def systemctl(self, command):
        self.under_gate += [" ".join(command[1:])] * self.pins.exists()
        if command[1] == "daemon-reload":
            list(generator.generate([*tables.parse(FSTAB)], self.early, self.early, "/usr", (), self.root / "etc"))
        elif command[1] == "stop":
            self.at_stop()
        return 0, {"list-jobs": "7 a.mount start waiting\n8 b.mount start waiting"}.get(command[1], "active")

    def type(self, *words):
        options, said = parser().parse_args([*words, "--config", str(self.config)]), io.StringIO()
        switch(options, Output(said), Disks(self.root), self.systemctl)
        return said.getvalue()

    def is_refused(self, *words):
        with pytest.raises(EnforcerError) as refusal:
            self.type(*words)
        assert self.pins.exists() and not is_off(self.root)
        return f"{refusal.value}; {refusal.value.hint}"


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(program, "_switch_off", lambda _: None)
    return Node(tmp_path)


def test_off_names_the_disks_and_bars_and_cancels_only_our_lines_before_it_detaches(node):
    node.machine.write("run/udev/control", "")
    assert "--yes" in node.is_refused("off") and not node.under_gate
    said = node.type("off", "--yes")
    assert USED in said and "the kubelet" in said
    assert is_off(node.root) and not node.pins.exists() and "cancel 7" in node.under_gate
    assert (node.root / udev.RUN / "released").exists()
    assert json.loads(node.type("on", "--json"))["state"] == "on" and not is_off(node.root)
    assert [json.loads(x)["kind"] for x in (node.root / "log/audit.jsonl").read_text().splitlines()] == ["detach", "on"]


@pytest.mark.parametrize("promise", PROMISES.values(), ids=PROMISES)
def test_off_refuses_under_a_use_that_is_promised_and_disarms_an_unused_disk(node, promise):
    promise(node.run, USED)
    assert "sd0 is mounted" in node.is_refused("off", "--yes")
    promise(node.run, "wwn-0xunknown")
    assert "may be in use" in node.is_refused("off", "--yes")
    promise(node.run, UNUSED)
    assert f"they can take {UNUSED}" in node.type("off", "--yes")
    assert not run_files.read_promises(node.run) and not run_files.read_resets(node.run)


def test_a_promised_use_that_begins_before_the_daemon_has_ended_brings_the_daemon_back(node):
    node.at_stop = lambda: PROMISES["cut"](node.run, USED)
    node.is_refused("off", "--yes")
    assert run_files.read_promises(node.run) and node.under_gate[-1].startswith("start")


def test_off_refuses_while_a_command_runs_under_a_promise(node):
    write_named(node.run, (NamedLeaseEntry("backup", 1, group=str(node.root), promised=True),))
    assert "lease backup" in node.is_refused("off", "--yes")


def test_off_advises_a_boot_for_a_disk_that_is_cut_already(node):
    run_files.write_heartbeat(node.run, run_files.RevokerHeartbeat(0, 1, cut=("sd1",)))
    assert "cut off sd1. To use that, boot with enforcer=off" in node.type("off", "--yes")


def test_the_watchdog_counts_a_missing_gate_as_a_use_unless_off_has_checked(node, monkeypatch):
    monkeypatch.setattr(watchdog_control, "open_pinned", lambda _: "tables")
    node.machine.write("pins/maps/guard", "")
    sight = watchdog_control.UseProbe(node.pins, node.run)
    assert sight.tables()
    for words in (("off", "--yes"), ("on",)):
        node.type(*words)
        assert not sight.in_use()
    no_gate.clear_flags(node.run)  # a daemon has loaded the gate, and a detach has followed
    assert sight.in_use()


def test_the_keeper_publishes_a_missing_gate_until_that_succeeds_and_again_after_each_outage(node):
    chosen = settings.load(node.config)
    answers = ["", "", "no answer"]
    report = MissingGateReporter(
        replace(chosen, store=replace(chosen.store, kind=settings.StoreKind.ETCD)), lambda _: answers.pop()
    )

    def tries(seconds, *, session=True, has_gate=False):
        run_files.write_deadline(node.run, session * 10**15, cut_s=0, watchdog_s=0)
        before = len(answers)
        for second in seconds:
            report.tick(second * 10**9, has_gate=has_gate)
        return before - len(answers)

    assert tries([1]) == tries([2], has_gate=True) == tries([3], session=False) == 0
    assert tries(range(4, 100)) == 2
    assert tries([100], session=False) == 0 and tries(range(101, 200)) == 1


@pytest.mark.parametrize(
    "lines",
    ["/dev/a{0} /a{0} xfs {1}", "/dev/a{0} /a{0} xfs {1}\n/dev/b{0} /a{0}/b xfs {1},x-systemd.automount"],
    ids=["flat", "nested"],
)
def test_the_work_of_a_boot_without_the_gate_is_linear_in_the_lines_of_fstab(tmp_path, lines):
    def calls(count):
        (units := tmp_path / str(count)).mkdir()
        fstab = "\n".join(lines.format(1000 + number, "_netdev,x-enforcer") for number in range(count)).encode()
        with cProfile.Profile() as profile:
            list(generator.generate([*tables.parse(fstab)], units, units, "/usr", ["enforcer=off"], tmp_path))
        return sum(each.callcount for each in profile.getstats())

    _, few, more, most = map(calls, (1, 10, 40, 70))
    assert most - more < 1.02 * (more - few)


def test_off_keeps_the_gate_if_no_line_is_barred_and_names_another_remedy(node, monkeypatch):
    monkeypatch.setattr(generator, "generate", lambda *_: ())
    assert "enforcerd --detach" in node.is_refused("off", "--yes")


@pytest.mark.parametrize("word", ["enforcer=off", "enforcer=audit"])
def test_on_does_not_claim_a_gate_in_a_boot_that_enforces_nothing(node, word):
    node.machine.write("proc/cmdline", f"ro {word}\n")
    assert f"reboot without {word}" in node.is_refused("on")


def test_off_keeps_the_gate_if_systemd_has_not_loaded_the_bars(node):
    working = node.systemctl
    node.systemctl = lambda command: ("daemon-reload" in command, working(command)[1])
    assert "enforcerd --detach" in node.is_refused("off", "--yes")


def test_off_disarms_although_no_file_can_be_replaced(node, monkeypatch):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    PROMISES["cut"](node.run, UNUSED)
    monkeypatch.setattr(atomic_file, "write", full)
    assert "The gate is off" in node.type("off", "--yes") and not run_files.read_promises(node.run)
    assert "The gate is on" in node.type("on")
