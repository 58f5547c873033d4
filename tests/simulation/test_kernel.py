# SPDX-License-Identifier: GPL-2.0-or-later
"""The simulated kernel gives the questions, events, errnos and counts of a real one.

``records/`` has a story for each stack, as two guests have played it in ``tests/vm/lives/test_records.py``.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import subprocess

import pytest
from lab_site import ask, check, records, works

from enforcer.kernel import abi
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.model.disks.resource import DevNum
from tools.packaging import bpf
from tools.simulation import record, runs
from tools.simulation.conditions import Conditions
from tools.simulation.machine.block import Device
from tools.simulation.machine.gate import Gate
from tools.simulation.machine.tasks import running
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep, until
from tools.simulation.storage import MIRROR_UUID, Setup, label_btrfs

AWAY_S = 5  # the calls without a daemon are over by then


class _Calls:
    """A method for each verb, as in the guests' ``lab_recorder.py``."""

    def __init__(self, kernel):
        self._kernel = kernel
        self._files = {}

    def mount(self, task, *members, fsconfig=False):
        self._kernel.mount(task, members, "btrfs" if members[1:] else "ext4", fsconfig=fsconfig)

    def fsconfig(self, task, *members):
        self.mount(task, *members, fsconfig=True)

    def umount(self, _task):
        self._kernel.umount(*self._kernel.superblocks)

    def open(self, task, device):
        self._files[device] = self._kernel.open(task, device)

    def claim(self, task, device):
        self._files[device] = self._kernel.open(task, device, exclusive=True)

    def close(self, _task, device):
        self._kernel.close(self._files.pop(device))

    remove = close

    def retry(self, task, device):
        with contextlib.suppress(OSError):
            self.open(task, device)
        self.open(task, device)

    def probe(self, task, device):
        self._kernel.close(self._kernel.open(task, device, exclusive=True, read_only=True))

    def add(self, task, device):
        self._files[device] = self._kernel.add_to_array(task, device)
        self._kernel.machine.md(0, MIRROR_UUID, *(each.name for each in self._files))

    def load(self, task, *paths):
        self._kernel.load_paths(task, self._kernel.block.devices[DevNum(253, 0)], list(paths))


class _Node:
    def __init__(self, boot):
        self._boot = boot
        self._gate = boot.kernel.gate
        self._calls = _Calls(boot.kernel)
        self._devices = dict(zip(("a", "b", "map"), boot.kernel.block.devices.values(), strict=False))

    def _ledger(self):
        get = self._gate.tables.ledger.get
        counts = {each.dev: get(each.dev.to_kernel()) or abi.LedgerEntry() for each in self._devices.values()}
        return {dev: abi.LedgerEntry.from_buffer_copy(each) for dev, each in counts.items()}

    def do(self, call):
        entry = record.Entry(call, {each.dev: name for name, each in self._devices.items()}, self._ledger())
        devices = [self._devices[word] for word in call.words if word.islower()]
        if call.verb == "await":
            state = abi.GuardState[call.words[0]]
            assert until(lambda: all(self._gate.entry(each).state == state for each in devices), 40), call
        elif call.verb == "kill":
            self._boot.node.conditions.note("kill-daemon")
            self._boot.kill("daemon", AWAY_S)
        elif call.verb == "start":
            sleep(AWAY_S + READY_S)
        else:
            self._boot.users.spawn(self._call, call.verb, devices, entry).join()
        return entry.text

    def _call(self, verb, devices, entry):
        submit = self._gate.submit
        send = self._gate.send
        with pytest.MonkeyPatch.context() as patch, running("mdadm" if verb in ("probe", "add") else "dd") as task:
            patch.setattr(self._gate, "submit", lambda ask, to: entry.ask(ask, self._ledger()) or submit(ask, to))
            patch.setattr(self._gate, "send", lambda event: entry.event(event) or send(event))
            try:
                getattr(self._calls, verb)(task, *devices)
            except OSError as error:
                entry.end(error.errno, self._ledger())
            else:
                entry.end(0, self._ledger())


@pytest.mark.parametrize("stack", ["disks", "btrfs", "md", "multipath"])
def test_the_simulated_kernel_gives_the_record_of_a_real_one(stack):
    real = (record.SAMPLES / f"{stack}.txt").read_text()

    def story(site):
        if stack == "btrfs":
            label_btrfs(site.luns)
        sleep(READY_S)
        nodes = [_Node(node.boot) for node in site.nodes]
        return "".join(nodes[call.node].do(call) for call in record.calls(real))

    result = runs.run(story, Setup(stack))
    assert not result.complaints
    assert result.told == real


# verdict.h as it is, with a guard table of one entry. All other tables are empty.
VERDICT = """
#include <errno.h>
#include <stdbool.h>
#include <linux/types.h>
#include "enforcer.h"
#define ASK_H
#define DRIVERS_H
#define BPF_CORE_READ(...) 0
#define barrier_var(x)
#define NSEC_PER_TICK 1
#define bpf_map_lookup_elem(table, key) ((void *)*(table))
#define bpf_map_update_elem(...)
enum { ANSWERED, INTERRUPTED };
struct task_struct;
struct enf_guard *guard;
void *selves, *readers, *refused;
struct enf_config config;
__u64 deadline_ns;
#define the_config() &config
#define node_deadline_ns() deadline_ns
#define bpf_ktime_get_boot_ns() 1
#define has_writer(...) 0
#include "verdict.h"
void set(struct enf_guard *g, int allows, __u64 ns) { guard = g; config.unknown_allow = allows; deadline_ns = ns; }
int usable_(int cluster) { return usable(0, cluster); }
int needs_no_lease_(void) { return needs_no_lease(guard); }
int unanswered_(void) { return -unanswered(guard); }
"""


def test_the_simulated_gate_gives_the_verdicts_of_the_c_code(tmp_path):
    command = ["gcc", "-std=gnu99", "-w", "-O1", "-shared", "-fPIC", "-I", bpf.ROOT / "bpf", "-x", "c", "-"]
    subprocess.run([*command, "-o", tmp_path / "verdict.so"], input=VERDICT, text=True, check=True)
    real = ctypes.CDLL(str(tmp_path / "verdict.so"))
    device = Device("sda", DevNum(8, 0), None)
    some = [(0, flag) for flag in (GuardFlag.AUDIT, GuardFlag.DEADLINE, GuardFlag.CLUSTER, GuardFlag.WAIVER)]
    fields = itertools.product(GuardState, map(sum, itertools.product(*some)), (0, -30))
    entries = [None, *(abi.GuardTableEntry(state=state, flags=flags, error=error) for state, flags, error in fields)]
    for entry, allows, deadline_ns in itertools.product(entries, (0, 1), (0, 1 << 62)):
        gate = Gate([], Conditions(), lambda: None)
        gate.enforces = True
        gate.tables.configure(unknown_allow=allows)
        gate.tables.deadline.put(0, abi.DeadlineEntry(deadline_ns=deadline_ns))
        if entry:
            gate.tables.guard.put(device.dev.to_kernel(), entry)
        real.set(entry and ctypes.byref(entry), allows, ctypes.c_uint64(deadline_ns))
        ours = gate.usable(device), gate.usable(device, cluster=True), gate.needs_no_lease(device)
        assert ours == (real.usable_(0), real.usable_(1), real.needs_no_lease_()), entry and (entry.state, entry.flags)
        assert gate.unanswered(device) == real.unanswered_(), entry and (entry.state, entry.flags)


@pytest.mark.parametrize(
    ("stack", "use"), [("disks", "open"), ("disks", "mount"), ("btrfs", "fsconfig"), ("md", "mount")]
)
def test_a_rule_in_mode_audit_refuses_nothing_without_a_daemon(stack, use):
    def story(site):
        node = site.nodes[0]
        site.judges.check = lambda: None  # such a use has no lease
        policy = node.place / "policy.d/50-san.toml"
        policy.write_text('[defaults]\nmode = "audit"\n' + policy.read_text())
        ask(node, "policy-reload")
        sleep(READY_S)
        node.boot.kill("daemon", 1)
        assert works(site, use)
        sleep(READY_S)
        assert not node.refusals
        if use == "mount":  # the guard has seen it
            assert "would-refuse" in {record.get("effect") for record in records(node)}

    check(story, stack=stack)
